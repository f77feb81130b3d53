# The simulations of `make sim`. `make NAME` does the same as `make sim T=NAME`.

SEEDS ?= 100000
# How many cases each test of `fuzz` runs.
CASES ?= 100000

RESULTS := docs/internals/results
SIMULATOR := cargo run --locked --profile sim --package leasehold-sim --

cluster: tools ## Nodes and engines under faults, with tenants, unlimited autonomy, and neither (SEEDS=100000)
	$(STAGE) "tenants, $(SEEDS) seeds" $(SIMULATOR) --tenants 0..$(SEEDS)
	$(STAGE) "two sites, $(SEEDS) seeds" $(SIMULATOR) --two-sites 0..$(SEEDS)
	$(STAGE) "simulator, $(SEEDS) seeds" $(SIMULATOR) --seeds 0..$(SEEDS) $(ARGS)

policies: tools ## Only the seeds with tenants; note the results (SEEDS=100000)
	$(STAGE) "tenants, $(SEEDS) seeds" $(SIMULATOR) --tenants 0..$(SEEDS) --results $(RESULTS)/tenants.json

mutations: tools ## The same with one rule removed at a time; note the results
	$(STAGE) "removed rules" $(SIMULATOR) --mutations --results $(RESULTS)/mutations.json

metering: tools ## The counted usage; note the results (SEEDS=100000)
	$(STAGE) "what is used, $(SEEDS) seeds" $(SIMULATOR) --metering 0..$(SEEDS) --results $(RESULTS)/metering.json

vendor: tools ## Days with a vendor that can't always be reached; note the results (SEEDS=100000)
	$(STAGE) "vendor, $(SEEDS) seeds" $(SIMULATOR) --vendor 0..$(SEEDS) --results $(RESULTS)/vendor.json

witness: tools ## The cluster's numbers against what engines saw; note the results (SEEDS=100000)
	$(STAGE) "witness, $(SEEDS) seeds" $(SIMULATOR) --witness 0..$(SEEDS) --results $(RESULTS)/witness.json
	$(STAGE) "burst sets" $(SIMULATOR) --witness 1000000000..$$((1000000000 + $(SEEDS) / 10))

callers: tools ## The callers that each fault costs, in a tenth of the seeds; note the results (SEEDS=100000)
	$(STAGE) "service" $(SIMULATOR) --service 0..$$(($(SEEDS) / 10)) --results $(RESULTS)/service.json

members: programs ## Consensus and membership; note the results (SEEDS=100000)
	$(STAGE) "members, $(SEEDS) seeds" target/debug/leasehold-members-sim --seeds 0..$(SEEDS) \
		--results $(RESULTS)/members.json

model: programs ## Every state of the small model; note the results (ARGS=--large: wider bounds)
	$(STAGE) "exhaustive model" target/debug/leasehold-model $(ARGS) --results $(RESULTS)/model.json

traces: tools ## Print a digest of all that the machines do in 1,000 seeds: a pure move does not change it
	$(STAGE) "simulator" cargo build --locked --workspace --bin leasehold-sim
	$(STAGE) "traces" target/debug/leasehold-sim --digest 0..1000

cuts: tools ## 10,000 power cuts: each keeps another part of what was not synced
	$(STAGE) "power cuts" env LEASEHOLD_POWER_CUTS=10000 scripts/tools/nextest --profile slow \
		--package leasehold-storage after_a_power_cut

# proptest limits the values that filters reject in a whole run, so that limit grows with the cases.
fuzz: tools ## Send the machines anything that a peer may send, in a release build (CASES=100000)
	$(STAGE) "fuzzing, $(CASES) cases each" env LEASEHOLD_FUZZ_CASES=$(CASES) PROPTEST_CASES=$(CASES) \
		PROPTEST_MAX_LOCAL_REJECTS=$$((100 * $(CASES))) \
		$(RELEASE_CARGO) test --locked --release --package leasehold-machines --package leasehold-types --tests fuzz
