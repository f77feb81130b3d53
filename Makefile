# `make help` lists the targets. Each does its own set-up; nothing has to be run before.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.PHONY: help demo build sbom test cold cuts stops alerts fuzz sim metering vendor exchange attacks upgrade record scale dashboard packages sdk ivr traces members model chaos \
	takeover clients homecoming killed-vendor restored-vendor bench proof lint

# Where rustup puts cargo; the shells of services and containers often lack it.
export PATH := $(PATH):$(HOME)/.cargo/bin

# Passed to `leasehold demo` and the model: make demo ARGS=--keep
ARGS ?=
# Seeds of the simulator: `make test` runs TEST_SEEDS, `make sim` SEEDS.
TEST_SEEDS ?= 2000
# How many tests run at the same time. The tests on real processes take the longest, but mostly wait.
# Each of them has a cluster with engines, whose calls last only seconds. With more tests at a time,
# these calls would lose their licenses for lack of processor time.
TEST_THREADS ?= 3
SEEDS ?= 100000
# How many cases each fuzzing test runs.
CASES ?= 100000
# How many minutes `make chaos` runs, and the seed of its faults.
MINUTES ?= 30
SEED ?= 1
# How many seconds `make attacks` runs for each build.
SECONDS ?= 600
# How often `make upgrade` upgrades a cluster and takes it back.
UPGRADES ?= 10
# How often `make stops` stops the leader.
STOPS ?= 50
# The commit that `make record` records.
COMMIT ?= HEAD

STAGE := @scripts/stage
# A shell in which cargo links the cached RocksDB.
CARGO := bash -c 'set -euo pipefail; . scripts/env; exec cargo "$$@"' cargo
# The same for `cargo build`. It also shows how much time is left.
BUILD := bash -c 'set -euo pipefail; . scripts/env; exec scripts/build "$$@"' build

MEMBERS := $(CARGO) run --locked --quiet --package leasehold-members-sim --

help: ## List the targets
	@sed -nE 's/^([a-z]+):.*## (.*)/  make \1\t\2/p' Makefile | expand -t 16

demo: ## See it work: three sites, 300 engines, two kills (ARGS=--keep leaves it running)
	@scripts/demo $(ARGS)

build: ## Build the programs as users run them, into target/release
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "build" $(BUILD) --release --package leasehold --package leasehold-license-node --bins

packages: ## Build the SDKs for C, Python, Java and Node.js, into target/packages
	$(STAGE) "tools" scripts/setup sdk
	$(STAGE) "packages" sdk/package

ivr: ## Hear it work: a phone menu with real speech engines, while a node is killed
	$(STAGE) "tools" scripts/setup ivr
	$(STAGE) "programs" $(BUILD) --package leasehold --package leasehold-license-node --package leasehold-python
	@examples/ivr/run

sbom: ## List what each program of a release is made of, as CycloneDX, in target/release
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "parts of the programs" scripts/sbom

test: ## Run every test, as CI does
	@echo "Tests: warm, some minutes; on a new machine RocksDB and all crates are built first (see README.md)"
	$(STAGE) "tools" scripts/setup test
	$(STAGE) "programs and libraries" $(BUILD) --workspace
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "SDKs in all languages" tests/conformance/run
	$(STAGE) "clients in Python and JavaScript, Prometheus" scripts/test-tools
	$(STAGE) "manual" scripts/check-manual
	$(STAGE) "alert rules" scripts/test-tools promtool test rules deploy/prometheus/rules.test.yml
	$(STAGE) "dashboard in Chromium" tests/dashboard/run
	$(STAGE) "tests, with $(TEST_SEEDS) seeds of the simulator" \
		env LEASEHOLD_SIM_SEEDS=$(TEST_SEEDS) RUST_TEST_THREADS=$(TEST_THREADS) scripts/test-tools scripts/tests

sdk: packages ## Install each SDK, try it through faults and under memory checkers, and measure it
	$(STAGE) "tools" scripts/setup sdk-test
	$(STAGE) "programs and libraries" $(BUILD) --workspace
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "installed packages" tests/conformance/all
	$(STAGE) "AddressSanitizer and valgrind" tests/conformance/run --memory
	$(STAGE) "phone menu" examples/ivr/run

cold: ## Measure a cold start, before and now, in an empty HOME (forty minutes of two cores)
	@scripts/cold

fuzz: ## Send the machines anything that a peer may send, in a release build (CASES=100000)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "fuzzing, $(CASES) cases each" env LEASEHOLD_FUZZ_CASES=$(CASES) \
		PROPTEST_CASES=$(CASES) \
		cargo test --locked --release --package leasehold-core --package leasehold-terms fuzz

sim: ## Run the simulator alone, on all cores (SEEDS=100000)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "simulator, $(SEEDS) seeds" $(CARGO) run --locked --profile sim --package leasehold-sim -- \
		--seeds 0..$(SEEDS)

metering: ## Check the counted usage under simulation, and note the results (SEEDS=100000)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "what is used, $(SEEDS) seeds" $(CARGO) run --locked --profile sim --package leasehold-sim -- \
		--metering 0..$(SEEDS) --results docs/testing/results/metering.json

vendor: ## Simulate days with a vendor that can't always be reached, and note the results (SEEDS=100000)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "vendor, $(SEEDS) seeds" $(CARGO) run --locked --profile sim --package leasehold-sim -- \
		--vendor 0..$(SEEDS) --results docs/testing/results/vendor.json

cuts: ## Simulate 10,000 power cuts: each keeps another part of what was not synced
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "power cuts" env LEASEHOLD_POWER_CUTS=10000 \
		$(CARGO) test --locked --package leasehold-storage --lib after_a_power_cut

stops: ## Stop the leader 50 times, also while another node is frozen or stopped (STOPS=50)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "stops" env LEASEHOLD_STOPS=$(STOPS) \
		$(CARGO) test --locked --workspace --test real planned_stops -- --nocapture

alerts: ## Each alert fires from the metrics of real nodes, and none in an ordinary week
	$(STAGE) "tools" scripts/setup test
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "alerts" env RUST_TEST_THREADS=$(TEST_THREADS) scripts/test-tools \
		$(CARGO) test --locked --workspace --test real alerts:: -- --include-ignored

scale: ## Measure history and dashboard with 1,000 features on 100 simulated nodes
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "a large cluster" $(CARGO) test --locked --release --package leasehold-node --lib \
		scale:: -- --ignored --nocapture

dashboard: ## All pages and twelve incidents in Chromium, as root; screenshots in target/dashboard
	$(STAGE) "tools" scripts/setup test
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "dashboard" tests/dashboard/run --all

exchange: ## The leader dies 20 times at each moment of an exchange; note the results
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "exchanges" scripts/exchange

attacks: ## Attack both builds for ten minutes each, as a client without rights could; note the results (SECONDS=600)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "programs" $(BUILD) --release --package leasehold --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "attacks" scripts/attacks $(SECONDS)

upgrade: ## From the newest release to this version and back, ten times, while engines of both call (UPGRADES=10)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "programs of the release" scripts/released-programs
	$(STAGE) "upgrades" scripts/upgrade $(UPGRADES)

record: ## Record a commit as a release whose data and programs every later version must serve (COMMIT=HEAD)
	$(STAGE) "tools" scripts/setup lint
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "release" scripts/record-release $(COMMIT)

traces: ## Print a digest of all that the machines do in 1,000 seeds: a pure move does not change it
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "traces" $(CARGO) run --locked --quiet --package leasehold-sim -- --digest 0..1000

members: ## Consensus and membership under simulation, and note the results (SEEDS=10000)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "members, $(SEEDS) seeds" $(MEMBERS) --seeds 0..$(SEEDS) \
		--results docs/testing/results/members.json

model: ## Check every state of the small model, and note the results (ARGS=--large: wider bounds)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "exhaustive model" $(CARGO) run --locked --package leasehold-model -- \
		$(ARGS) --results docs/testing/results/model.json

chaos: ## Faults on real processes under load, as root on disks and around the nodes too (MINUTES=30 SEED=1)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --test real --no-run --quiet
	$(STAGE) "a failover during each breakdown" env RUST_TEST_THREADS=$(TEST_THREADS) \
		$(CARGO) test --locked --workspace --test real surroundings:: -- --include-ignored --show-output
	$(STAGE) "chaos, $(MINUTES) minutes" target/debug/leasehold-chaos --minutes $(MINUTES) --seed $(SEED) \
		--results docs/testing/results/chaos.json

takeover: ## A node with tens of thousands of calls ends, on the release build; note the results
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "programs" $(BUILD) --release --package leasehold --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "takeovers" scripts/takeover

clients: ## The engines in examples call for ten minutes, while their nodes have faults (MINUTES=10)
	$(STAGE) "tools" scripts/setup test
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "engines in three languages" env LEASEHOLD_MINUTES=$(if $(filter command line,$(origin MINUTES)),$(MINUTES),10) \
		scripts/test-tools $(CARGO) test --locked --workspace --test real examples:: -- --ignored --nocapture

restored-vendor: ## Restore a License Node from last week's backup, while 100 clusters have newer data
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "a vendor is restored" $(CARGO) test --locked --workspace --test real restored_vendor -- --ignored

killed-vendor: ## Kill license-node at each step of an exchange, an order, a backup and a restore
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "license-node is killed" $(CARGO) test --locked --workspace --test real killed_vendor -- --ignored

homecoming: ## A site of 100 running calls dies and returns, and the calls go home (three minutes)
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "programs" $(BUILD) --workspace --bins
	$(STAGE) "test programs" $(CARGO) test --locked --workspace --no-run --quiet
	$(STAGE) "a site returns" $(CARGO) test --locked --workspace --test real returning_site -- \
		--ignored --nocapture

bench: ## Measure the release build, and write docs/performance.md
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "programs" $(BUILD) --release --package leasehold --bins
	$(STAGE) "measurements" scripts/bench

proof: ## Write docs/testing.md from docs/testing
	$(STAGE) "tools" scripts/setup build
	$(STAGE) "docs/testing.md" $(CARGO) run --locked --quiet --package leasehold-proof

lint: ## Formatting, clippy, crate arrows, shape, docs, dependencies: all without a warning
	$(STAGE) "tools" scripts/setup lint
	$(STAGE) "formatting" cargo fmt --all --check
	$(STAGE) "crate arrows" scripts/check-layering
	$(STAGE) "files and functions" scripts/check-shape
	$(STAGE) "links in Markdown" scripts/check-links
	$(STAGE) "hints about wording" scripts/check-wording
	$(STAGE) "dependencies" scripts/check-dependencies
	$(STAGE) "parts of the programs" scripts/sbom
	$(STAGE) "shell scripts" scripts/check-shell
	$(STAGE) "C" cc -fsyntax-only -Wall -Wextra -Werror $$(git ls-files "tests/cluster/*.c")
	$(STAGE) "examples, and the script and tests of the dashboard" scripts/check-examples
	$(STAGE) "SDKs" sdk/check
	$(STAGE) "gRPC API" scripts/check-api
	$(STAGE) "deploy" deploy/check
	$(STAGE) "clippy" $(CARGO) clippy --locked --workspace --all-targets -- --deny warnings
	$(STAGE) "documentation" env RUSTDOCFLAGS="--deny warnings" \
		$(CARGO) doc --locked --workspace --no-deps
