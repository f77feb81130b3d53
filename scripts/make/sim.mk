# The simulations of `make sim`. `make NAME` does the same as `make sim T=NAME`.

# Each stage ends after MINUTES, or after SEEDS if that is sooner. With only SEEDS given, all of them run.
# `make release-check` sets STAGE_MINUTES to a share of its budget.
SEEDS ?= 100000
TIME_LIMIT := $(if $(filter file,$(origin SEEDS))$(filter-out file,$(origin MINUTES)),--minutes $(or $(STAGE_MINUTES),$(MINUTES)))
# The first seed. By default it is new in each run, and dense.
FIRST ?= $(shell echo $$((10000000 + SRANDOM % 900000000)))
FIRST := $(FIRST)
FRESH_SEEDS = $(FIRST)..$$(($(FIRST) + $(SEEDS)))
FEWER_SEEDS = $(FIRST)..$$(($(FIRST) + $(SEEDS) / 10))
# How many cases each test of `fuzz` runs.
CASES ?= 100000

RESULTS := docs/internals/results
RUN_OPTIMIZED := cargo run --locked --profile sim
SIMULATOR := $(RUN_OPTIMIZED) --package leasehold-sim --

cluster: tools ## Nodes and engines under faults, with tenants, unlimited autonomy, and neither (MINUTES=30 or SEEDS=N; FIRST=SEED)
	$(STAGE) "tenants" $(SIMULATOR) --tenants $(FRESH_SEEDS) $(TIME_LIMIT) $(if $(STAGE_MINUTES),--results $(RESULTS)/tenants.json)
	$(STAGE) "two sites" $(SIMULATOR) --two-sites $(FRESH_SEEDS) $(TIME_LIMIT)
	$(STAGE) "simulator" $(SIMULATOR) --seeds $(FRESH_SEEDS) $(TIME_LIMIT) $(if $(STAGE_MINUTES),--results $(RESULTS)/simulation.json,$(ARGS))

policies: tools ## Only the seeds with tenants; note the results (MINUTES=30 or SEEDS=N)
	$(STAGE) "tenants" $(SIMULATOR) --tenants $(FRESH_SEEDS) $(TIME_LIMIT) --results $(RESULTS)/tenants.json

mutations: tools ## The same with one rule removed at a time, in 100 seeds each; note the results
	$(STAGE) "removed rules" $(SIMULATOR) --mutations $(FIRST) --results $(RESULTS)/mutations.json

metering: tools ## The counted usage; note the results (MINUTES=30 or SEEDS=N)
	$(STAGE) "what is used" $(SIMULATOR) --metering $(FRESH_SEEDS) $(TIME_LIMIT) --results $(RESULTS)/metering.json

vendor: tools ## Days with a vendor that can't always be reached; note the results (MINUTES=30 or SEEDS=N)
	$(STAGE) "vendor" $(SIMULATOR) --vendor $(FRESH_SEEDS) $(TIME_LIMIT) --results $(RESULTS)/vendor.json

witness: tools ## The cluster's numbers against what engines saw; note the results (MINUTES=30 or SEEDS=N)
	$(STAGE) "witness" $(SIMULATOR) --witness $(FRESH_SEEDS) $(TIME_LIMIT) --results $(RESULTS)/witness.json
	$(STAGE) "burst sets" $(SIMULATOR) --witness $$((1000000000 + $(FIRST)))..$$((1000000000 + $(FIRST) + $(SEEDS) / 10)) $(TIME_LIMIT)

callers: tools ## The callers that each fault costs, in a tenth of the seeds; note the results (MINUTES=30 or SEEDS=N)
	$(STAGE) "service" $(SIMULATOR) --service $(FEWER_SEEDS) $(TIME_LIMIT) --results $(RESULTS)/service.json

life: tools ## Two data centers through renewals and maintenance, in a tenth of the seeds; note the results (MINUTES=30 or SEEDS=N)
	$(STAGE) "life" $(SIMULATOR) --life $(FEWER_SEEDS) $(TIME_LIMIT) --results $(RESULTS)/life.json

members: release-tools ## Consensus and membership; note the results (MINUTES=30 or SEEDS=N)
	$(STAGE) "members" $(RUN_OPTIMIZED) --bin leasehold-members-sim -- --seeds $(FRESH_SEEDS) $(TIME_LIMIT) \
		--results $(RESULTS)/members.json

model: tools ## Every state of the small model; note the results (ARGS=--large: wider bounds)
	$(STAGE) "exhaustive model" $(RUN_OPTIMIZED) --package leasehold-model -- $(ARGS) --results $(RESULTS)/model.json

traces: tools ## Print a digest of all that the machines do in 100 seeds of each mode: a pure move does not change it
	$(STAGE) "simulator" cargo build --locked --workspace --bin leasehold-sim
	$(STAGE) "traces" target/debug/leasehold-sim --digest 10000000..10000100
	$(STAGE) "traces with tenants" target/debug/leasehold-sim --digest 1010000000..1010000100
	$(STAGE) "traces of two sites" target/debug/leasehold-sim --digest 2010000000..2010000100

cuts: tools ## 10,000 power cuts: each keeps another part of what was not synced
	$(STAGE) "power cuts" env LEASEHOLD_POWER_CUTS=10000 scripts/tools/nextest --profile slow \
		--run-ignored only --package leasehold-storage after_a_power_cut

# proptest limits the values that filters reject in a whole run, so that limit grows with the cases.
fuzz: release-tools ## Send the machines anything that a peer may send, in a release build (CASES=100000)
	$(STAGE) "fuzzing, $(CASES) cases each" env LEASEHOLD_FUZZ_CASES=$(CASES) PROPTEST_CASES=$(CASES) \
		PROPTEST_RNG_SEED=$${PROPTEST_RNG_SEED:-$$SRANDOM} PROPTEST_MAX_LOCAL_REJECTS=$$((100 * $(CASES))) \
		$(RELEASE_CARGO) test --locked --release --package leasehold-machines --package leasehold-types --tests fuzz
