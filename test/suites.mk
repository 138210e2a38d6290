# The Makefile includes this file, which has the targets that run tests. See docs/development/testing.md.

# TIER is short or full. The full tier runs more random rounds.
TIER := $(or $(TIER),$(ZT_TIER),short)
ifeq ($(filter short full,$(TIER)),)
$(error TIER is "$(TIER)"; set it to short or full)
endif
# SEED is the seed of the randomized tests. The default is 1, except that the long-running targets pick a new one.
SEED := $(or $(SEED),$(ZT_SEED))
export ZT_TIER = $(TIER)
export ZT_SEED = $(SEED)

# The tests skip go vet, which `make check` runs, and omit debug information (-w), which is slow to link.
GO_TEST = $(GO) test $(if $(race),$(RACE)) -vet=off -ldflags=-w -timeout $(TEST_TIMEOUT)
# go test prints packages in order, so one slow package hides all progress. REPORT prints each package when it ends.
FORMAT = $(if $(filter -json,$(TESTFLAGS)),json --hide-summary all,$(if $(filter -v,$(TESTFLAGS)),verbose,quiet))
REPORT = $(FAST_GC) $(if $(race),CGO_ENABLED=1) gotestsum --format standard-$(FORMAT) --jsonfile .bin/$(1).json --raw-command --
# Many tests wait for elections, expirations, and drains, so more tests run at once than there are cores.
SUITE = $(GO_TEST) -json -p 4 -parallel 4 $(TESTFLAGS)
# run_parts runs the parts $(2) of the list $(1). If PACKAGES is set, it runs all untagged tests of those packages instead.
PACKAGES ?=
define run_parts
	@echo 'running $(or $(PACKAGES),$(2)) ($(TIER) tier, seed $(or $(SEED),1)); each package is listed when it finishes'
	@$(call REPORT,$(subst test-test,test,test-$(firstword $(2)))) $(if $(PACKAGES),,.bin/parts test $(1) '$(2)') $(SUITE) $(PACKAGES)
endef
.bin/parts: $(wildcard internal/zttest/parts/*.go internal/zttest/parts/run/*.go)
	@$(GO) build -ldflags=-w -o $@ ./internal/zttest/parts/run
test test-unit test-scenarios test-part test-race: $(GOTESTSUM) .bin/parts envoy

##@ Tests
.PHONY: test test-unit test-quick test-scenarios test-part test-race test-times
test: ## Run the unit tests, and each feature's main scenario with real servers and Envoys; PACKAGES runs whole packages
	$(call run_parts,test/ci.txt,test)
	@$(if $(PACKAGES)$(filter -run -run=% -skip -skip=%,$(TESTFLAGS)),,.bin/parts omitted test/ci.txt test)

test-quick: test-unit
test-unit: ## Run only the unit tests
	$(call run_parts,test/parts.txt,unit)

test-scenarios: ## Run all scenarios that need neither root nor third-party software
	$(call run_parts,test/parts.txt,agent server proxy cli)

# The variables needs.PART list what a part needs, and also.PART the targets that belong to it besides its Go tests.
# With LIST=test/ci.txt, a part has only the tests that .ci/run runs.
PART ?=
LIST ?= test/parts.txt
whole = $(if $(filter test/parts.txt,$(LIST)),$(1))
needs.hosts = $(SPIFFE)
needs.software = $(DJANGO) $(MINIO) $(KEEPALIVED) $(FIREWALLS)
needs.packages = $(call whole,$(NFPM) $(SBOM) $(OCIIMAGE))
needs.ansible = $(NFPM) $(ANSIBLE)
needs.components = $(NODE_MODULES) $(PYCLIENTS) $(MINIO) $(OIDC) $(VAULT) $(call whole,$(OTLP) $(OPA) $(SPIRE))
needs.kernels = $(KERNELS)
needs.kubernetes = build kubernetes
needs.controllers = build kubernetes $(CONTROLLERS)
needs.networks = build kubernetes
needs.nodes = build kubernetes $(RELEASED)
also.cli = $(call whole,test-console)
also.conformance = conformance CONFORMANCE_REPORT=.bin/conformance/report.yaml
also.checks = check check-clients fuzz-plan N=200000
also.manual = test-keycloak lin-bugs soak MINUTES=$(or $(MINUTES),10) test-fixtures
go_parts = $(filter-out conformance checks manual,$(PART))
also = $(strip $(foreach part,$(PART),$(also.$(part))))

.PHONY: part-tools
part-tools: envoy $(GOTESTSUM) .bin/parts $(foreach part,$(PART),$(needs.$(part)))
test-part: part-tools ## Run the part PART of test/parts.txt; TIER=full runs more random rounds, and SEED picks other cases
	$(if $(PART),,$(error set PART to one of: $(shell awk '/^[a-z]/ && !seen[$$1]++ {print $$1}' $(LIST)) conformance checks))
	$(if $(go_parts),$(call run_parts,$(LIST),$(go_parts)))
	$(if $(also),@$(MAKE) --no-print-directory -k $(also))

test-part: private race = $(filter race-% $(call whole,components),$(PART))
# Clients that pause between their requests save most of the CPU time of the crash and partition tests.
test-part: export ZT_PAUSE_MS ?= $(if $(filter storage,$(PART)),100)
# The short gameday runs half of the operations, so each commit selects another half.
ifeq ($(PART),gameday)
test-part: SEED := $(or $(SEED),$(shell echo $$((16#$$(git rev-parse HEAD 2>/dev/null | cut -c1-7 | grep . || echo 1)))))
endif

test-race: private race = yes
test-race: ## Run the parts race-agent and race-server, or PACKAGES with the race detector; requires a C compiler
	$(call run_parts,test/parts.txt,race-agent race-server)
# By default, every test binary that has the race detector sleeps for one second before it exits.
export GORACE ?= atexit_sleep_ms=0
# ZT_OPS is the number of operations in TestLinearizable.
test-part test-race: private export ZT_OPS ?= $(if $(race),$(if $(filter full,$(TIER)),5000,1000))

# These targets are shorter names for parts.
.PHONY: test-system test-ansible test-components test-kubernetes test-controllers test-nodes test-networks test-kernels
test-ansible test-components test-kubernetes test-controllers test-nodes test-networks test-kernels: test-%:
	@$(MAKE) --no-print-directory test-part PART=$*
test-system:
	@$(MAKE) --no-print-directory test-part PART='storage hosts software packages gameday diagnosis'

test-times: $(GOTESTSUM) ## List the 30 slowest tests in the last run of each part
	@shopt -s nullglob; set -- .bin/test*.json; [ $$# -gt 0 ] || { echo 'no suite has run yet; run make test first' >&2; exit 1; }; \
	for run; do echo "== $$(basename "$$run" .json)"; gotestsum tool slowest --num 30 --jsonfile "$$run"; done

# test_dirs lists the directories of the test files that contain a line matching a pattern.
test_dirs = grep -rlE --include='*_test.go' --exclude-dir='.?*' --exclude-dir=node_modules '$(1)' . | xargs -n1 dirname | sort -u

# A run that selects tests with RUN writes no report.
CONFORMANCE_REPORT ?= docs/reference/gateway-api-conformance.yaml
.PHONY: conformance conformance-tools
conformance: kubernetes conformance-tools ## Run the Gateway API conformance suite; RUN selects tests, and KEEP=1 keeps the cluster; requires root
	@KEEP='$(KEEP)' REPORT='$(CONFORMANCE_REPORT)' tools/conformance/run.sh start '$(value RUN)'
conformance-tools: $(KUBERNETES) $(OCIIMAGE)
	@$(FAST_GC) tools/conformance/build.sh

.PHONY: test-keycloak
test-keycloak: envoy $(KEYCLOAK) ## Test the gateway's login against Keycloak; requires Maven and Java 17 or newer
	$(GO_TEST) -tags keycloak -count 1 $(TESTFLAGS) ./test/system/keycloak

# The scenario writes into the checkout that it runs in, so this target runs it in a copy.
.PHONY: test-fixtures
test-fixtures: envoy build ## Check that the scenario which writes a release's fixtures still works; requires root and Pebble
	@copy=$$(mktemp -d); trap 'rm -rf "$$copy"' EXIT; git archive HEAD | tar -x -C "$$copy"; "$$copy/test/fixtures/write.sh" trial bin

# The parts hosts, components, and kubernetes include these tests.
.PHONY: test-egress
test-egress: envoy build kubernetes $(NODE) $(PYCLIENTS) $(MINIO) $(OIDC) $(VAULT) ## Test egress control and credentials with third-party software and pods; requires root
	$(GO_TEST) -tags components -count 1 $(TESTFLAGS) ./test/system/egress
	$(GO_TEST) -tags system -count 1 -run '^Test(RealNames|ForwardProxy)$$' $(TESTFLAGS) ./test/system/hosts
	$(GO_TEST) -tags kubernetes -count 1 -run '^TestChart$$/^egress$$' $(TESTFLAGS) ./test/kubernetes

# The parts components and software include these tests.
.PHONY: test-edge
test-edge: envoy $(NODE_MODULES) $(MINIO) ## Test the edge gateway with Chromium, OpenSSH, psql, Pebble, MinIO, WordPress, and Jupyter; requires root
	$(GO_TEST) -tags components -count 1 $(TESTFLAGS) ./test/system/edge
	$(GO_TEST) -tags system -count 1 -run '^TestBehindLogin$$' $(TESTFLAGS) ./test/system/software

# The part software includes this test.
.PHONY: test-failover
test-failover: envoy $(KEEPALIVED) ## Compare the failover of PostgreSQL without the mesh and with it; requires root
	$(GO_TEST) -tags system -count 1 -v -run '^TestFailover$$' $(TESTFLAGS) ./test/system/clustered

.PHONY: test-console
test-console: build-demo $(NODE_MODULES) ## Test the web console in a browser against the demo; requires Chromium
	@$(E2E) tests

##@ Long-running tests
LONG := gameday fuzz-authz fuzz-certs fuzz-plan crash netsplit kill-leader rotate disk lin lin-bugs isolation
NEW_SEED := $(shell echo $$((RANDOM << 15 | RANDOM)))
$(LONG): TIER := full
$(LONG): SEED := $(or $(SEED),$(NEW_SEED))

.PHONY: mutation-check
mutation-check: ## Check that the tests detect mutations of the policy compiler (slow)
	$(GO) run ./internal/zttest/mutants $(MUTANTS)

# N sets the length of a long-running target. For fuzz-authz, it is the number of requests.
N ?= 1000000
.PHONY: fuzz-authz
fuzz-authz: envoy ## Check that the evaluator and Envoy agree on N random requests; SEED replays a run
	ZT_PAIRS='$(N)' $(GO) test -count 1 -timeout 0 -v $(TESTFLAGS) -run '^TestRandom$$' ./internal/zttest/envoyoracle

MUTATIONS = $(if $(filter file,$(origin N)),100000,$(N))
.PHONY: fuzz-certs
fuzz-certs: envoy ## Check that Envoy accepts every mutated certificate and key set that ztmesh accepts; SEED replays a run
	ZT_MUTATIONS='$(MUTATIONS)' $(GO) test -count 1 -timeout 0 -v $(TESTFLAGS) -run '^TestEnvoyAcceptsCheckedInputs$$' ./xds/serve

# Each iteration of TestDiff evaluates up to 200 requests. A few iterations generate a spec with no port to call.
REQUESTS = $(if $(filter file,$(origin N)),10000000,$(N))
.PHONY: fuzz-plan
fuzz-plan: ## Check the plans for random changes against N random requests; SEED replays a run
	@$(GO_TEST) -count 1 -timeout 0 -v $(TESTFLAGS) -run '^TestDiff$$' ./controlplane/policy \
	  -rapid.checks=$$(( $(REQUESTS) / 190 + 1 ))

# These targets are longer versions of tests in the part storage. N limits their length. MINUTES, if set, also
# limits crash and disk.
CYCLES = $(if $(filter file,$(origin N)),10000,$(N))
DISKS = $(if $(filter file,$(origin N)),2000,$(N))
ROUNDS = $(if $(filter file,$(origin N)),20,$(N))
MINUTES ?=
# PAUSE_MS makes the clients of crash and netsplit pause between operations, so that the runs need less CPU time.
PAUSE_MS ?=
.PHONY: crash netsplit
crash: ## Kill real servers at every failpoint, N times; SEED replays a run
	ZT_CYCLES='$(CYCLES)' ZT_PAUSE_MS='$(PAUSE_MS)' ZT_MINUTES='$(MINUTES)' $(GO) test -tags system -count 1 -timeout 0 -v $(TESTFLAGS) ./test/system/crash

netsplit: ## Partition the network between real servers, with N rounds of each fault; SEED replays a run
	ZT_ROUNDS='$(ROUNDS)' ZT_PAUSE_MS='$(PAUSE_MS)' $(GO) test -tags system -count 1 -timeout 0 -v $(TESTFLAGS) ./test/system/netsplit

# Without N, the test runs the number of steps of its tier.
STEPS = $(if $(filter file,$(origin N)),,$(N))
.PHONY: gameday
gameday: envoy ## Check that N random changes, restarts, and pauses do exactly what ztctl says; SEED replays a run
	ZT_STEPS='$(STEPS)' $(GO) test -tags system -count 1 -timeout 0 -v $(TESTFLAGS) ./test/system/gameday

.PHONY: soak
soak: envoy ## Check for MINUTES (default 60) that memory, goroutines, descriptors, series, and disk use level off
	ZT_MINUTES='$(or $(MINUTES),60)' $(GO) test -tags soak -count 1 -timeout 0 -v $(TESTFLAGS) -run '^TestSoak$$' ./test/system/soak

KILLS = $(if $(filter file,$(origin N)),100,$(N))
.PHONY: kill-leader
kill-leader: envoy ## Kill the leader N times while requests flow through real Envoys
	ZT_KILLS='$(KILLS)' $(GO) test -tags system -count 1 -timeout 0 -v $(TESTFLAGS) ./test/system/killleader

CONNECTIONS = $(if $(filter file,$(origin N)),20000,$(N))
.PHONY: rotate
rotate: envoy ## Rotate leaf, intermediate, and root certificates while Envoys make N connections
	ZT_CONNECTIONS='$(CONNECTIONS)' $(GO) test -tags system -count 1 -timeout 0 -v $(TESTFLAGS) ./test/system/rotate

# make disk injects N faults into simulated disks, and then up to N faults into real servers for at most MINUTES.
.PHONY: disk
disk: ## Inject N power failures, corruptions, and full disks; SEED replays a run
	ZT_DISK_CYCLES='$(DISKS)' $(GO) test -count 1 -timeout 0 -v $(TESTFLAGS) -run '^TestDisk(Power|Damage)$$' ./store/disk
	ZT_DISK_CYCLES='$(DISKS)' ZT_MINUTES='$(or $(MINUTES),20)' $(GO) test -tags system -count 1 -timeout 0 -v $(TESTFLAGS) ./test/system/disk

# OPS is the number of operations that make lin runs.
OPS ?= 5000000
.PHONY: lin lin-bugs
lin: lin-bugs ## Check that OPS operations under faults are linearizable; SEED replays a run
	ZT_OPS='$(OPS)' ZT_MINUTES='$(MINUTES)' $(GO) test -count 1 -timeout 0 -v $(TESTFLAGS) -run '^TestLinearizable$$' ./store

lin-bugs: ## Check that the short linearizability test finds each seeded bug
	$(GO) test -tags seededbugs -count 1 -timeout $(TEST_TIMEOUT) -v $(TESTFLAGS) -run '^TestSeededBugs$$' ./internal/zttest/bugs

INTERLEAVINGS = $(if $(filter file,$(origin N)),10000,$(N))
.PHONY: isolation revoke
isolation: ## Check N times that a proxy cannot subscribe to another proxy's secrets
	ZT_INTERLEAVINGS='$(INTERLEAVINGS)' $(GO) test -count 1 -timeout 0 -v $(TESTFLAGS) -run '^TestForeignSecrets$$' ./controlplane

revoke: envoy ## Measure how quickly real Envoys disconnect expired, removed, and blocked identities
	$(GO) test -count 1 -timeout $(TEST_TIMEOUT) -v $(TESTFLAGS) -run '^Test(RevocationTimes|DeregisteredIdentity)$$' ./test/e2e | \
	  sed -n 's/^ *revoke_times_test.go:[0-9]*: //p; /^figure/p; /^--- /p; /^FAIL/p'
