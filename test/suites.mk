# The Makefile includes this file, which has the targets that run tests. See docs/development/testing.md.

# TIER is short or full. The full tier runs more random rounds, and includes the tests in test/full-only.txt.
TIER := $(or $(TIER),$(ZT_TIER),short)
ifeq ($(filter short full,$(TIER)),)
$(error TIER is "$(TIER)"; set it to short or full)
endif
# SEED is the seed of the randomized tests. The default is 1, except that the long-running targets pick a new one.
SEED := $(or $(SEED),$(ZT_SEED))
export ZT_TIER = $(TIER)
export ZT_SEED = $(SEED)

# OMIT is not empty if the suites omit the tests in test/full-only.txt. Selecting tests with TESTFLAGS turns that off.
OMIT = $(if $(filter -run -run=%,$(TESTFLAGS)),,$(filter short,$(TIER)))
# full_only returns the flag that omits a suite's entries.
full_only = $(if $(OMIT),-skip '$(shell \
  awk '$$1 == "$(1)" {for (i = 3; i <= NF; i++) print "^" $$i "$$"}' test/full-only.txt | sed 's|/|$$/^|g' | paste -sd'|')')

# The tests skip go vet, which `make check` runs, and omit debug information (-w), which is slow to link.
GO_TEST = $(GO) test $(if $(race),$(RACE)) -vet=off -ldflags=-w -timeout $(TEST_TIMEOUT)
# go test prints packages in order, so one slow package hides all progress. SUITE prints each package when it ends.
FORMAT = $(if $(filter -json,$(TESTFLAGS)),json --hide-summary all,$(if $(filter -v,$(TESTFLAGS)),verbose,quiet))
SUITE = $(if $(race),CGO_ENABLED=1) gotestsum --format standard-$(FORMAT) --jsonfile .bin/$@.json --raw-command -- $(GO_TEST) -json
test test-race test-quick test-system test-components test-kubernetes test-nodes test-networks test-times: $(GOTESTSUM)
test-race test-components: private race = yes

##@ Tests
.PHONY: test test-race build-race test-times
# Packages start in this order. The longest ones must not start last, and small ones beside them show progress.
PACKAGES ?= ./internal/util/phrase ./agent ./cmd/ztctl ./test/xds ./xds ./internal/... ./controlplane ./test/... ./deploy/... ./cmd/... ./store/... ./...
# Many tests wait for elections, expirations, and drains, so more tests run at once than there are cores.
test: envoy ## Run the tests against a real Envoy; TIER=full runs more random rounds, and SEED picks other cases
	@echo 'building and running the tests ($(TIER) tier, seed $(or $(SEED),1)); each package is listed when it finishes'
	@$(FAST_GC) $(SUITE) -p 4 -parallel 4 $(TESTFLAGS) $(PACKAGES)

test-times: ## List the 30 slowest tests in the last run of each suite
	@shopt -s nullglob; set -- .bin/test*.json; [ $$# -gt 0 ] || { echo 'no suite has run yet; run make test first' >&2; exit 1; }; \
	for run; do echo "== $$(basename "$$run" .json)"; gotestsum tool slowest --num 30 --jsonfile "$$run"; done

# RACE_PACKAGES selects the packages that use concurrency. Before a release, run make test-race RACE_PACKAGES=./...
# SEQUENTIAL excludes the pure packages, in which the import test forbids goroutines, and the suites that check them.
RACE_PACKAGES ?= $$($(GO) list ./{agent,client,cmd/internal,controlplane,identity,internal,store,xds}/... \
  ./cmd/ztctl/internal/{clusterread,console,gatewayclient,onboard,shell}/... | grep -vE '$(SEQUENTIAL)')
SEQUENTIAL := /(identity/names|internal/(mdd|sockets|util/phrase|util/typo)|store/state|xds|controlplane/(compile|explain|findings|importer|learn|plan|policy|spec|traffic|why)|internal/zttest/(envoyoracle|rapidtest|rbactest|reqgen|script|specgen))$$
# By default, every test binary that has the race detector sleeps for one second before it exits.
test-race: export GORACE ?= atexit_sleep_ms=0
# ZT_OPS is the number of operations in TestLinearizable.
test-race: export ZT_OPS ?= $(if $(filter full,$(TIER)),5000,1000)
test-race: envoy ## Run the tests of concurrent code with the race detector; requires a C compiler
	@$(FAST_GC) $(SUITE) -p 3 -parallel 4 $(call full_only,race) $(TESTFLAGS) $(RACE_PACKAGES)

# build-race compiles the packages for test-race without running them. CI runs it while other suites are waiting.
build-race:
	@$(FAST_GC) CGO_ENABLED=1 $(GO) list $(RACE) -test -export -f '{{with .Error}}{{.}}{{end}}' $(RACE_PACKAGES)

# QUICK lists the packages whose tests link neither a server nor the Envoy harness. It also excludes rbactest,
# which simulates Envoy and is slow.
QUICK = $(GO) list -test -f '{{.ImportPath}}:{{range .Deps}} {{.}}{{end}} ' ./... | \
  awk -F '[.]test: ' 'NF == 2 && $$1 !~ /rbactest$$/ && $$2 !~ /ztmesh\/(store|internal\/zttest\/envoy) / {print $$1}'
.PHONY: test-quick
test-quick: ## Run only the tests that start neither a server nor an Envoy
	@packages=$$($(QUICK)); $(FAST_GC) $(SUITE) -p 4 $(TESTFLAGS) $$packages

# test_files lists the test files that contain a line matching a pattern, and test_dirs lists their directories.
test_files = grep -rlE --include='*_test.go' --exclude-dir='.?*' --exclude-dir=node_modules '$(1)' .
test_dirs = $(call test_files,$(1)) | xargs -n1 dirname | sort -u

# A suite consists of the tests in the files that have the suite's build tag. The tests are selected by name, so
# that untagged tests in the same package do not run a second time. Results are never cached (-count 1), because Go
# cannot see the programs, images, and charts that subprocesses use.
.PHONY: test-system test-components test-kubernetes kubernetes packaging-tools system-tools component-tools
test-system: system-tools ## Run the suite that starts the real binaries as processes; requires root
test-components: component-tools test-kubernetes ## Run the suites for OPA, an OpenID provider, SPIRE, Vault, the edge gateway, and Kubernetes
test-kubernetes: envoy build kubernetes ## Run only the Kubernetes suite, with real pods; requires root
test-system test-components test-kubernetes: test-%:
	@tag='^//go:build .*\b$*\b'; \
	tests=$$($(call test_files,'"$$tag"') | xargs sed -n 's/^func \(Test[^(]*\)(t .*/\1/p' | sort -u | paste -sd'|'); \
	$(SUITE) -tags $* -count 1 -p 3 -run "^($$tests)\$$" $(call full_only,$*) $(TESTFLAGS) $$($(call test_dirs,'"$$tag"'))

# Only the full tier of CI runs these suites.
.PHONY: test-nodes test-networks
test-networks: envoy build kubernetes ## Test calls between a cluster and two sites with overlapping ranges; requires root
	@$(SUITE) -tags kubernetes,networks -count 1 -run '^TestNetworks$$' $(TESTFLAGS) ./test/kubernetes
test-nodes: build kubernetes $(RELEASED) ## Test Services, node failures, and a chart upgrade on two dual-stack nodes; requires root
	@$(SUITE) -tags kubernetes,nodes -count 1 -run '^TestNodes$$' $(TESTFLAGS) ./test/kubernetes

# Only the full tier of CI runs this suite. A run that selects tests with RUN writes no report.
CONFORMANCE_REPORT ?= docs/reference/gateway-api-conformance.yaml
.PHONY: conformance conformance-tools
conformance: kubernetes conformance-tools ## Run the Gateway API conformance suite; RUN selects tests, and KEEP=1 keeps the cluster; requires root
	@KEEP='$(KEEP)' REPORT='$(CONFORMANCE_REPORT)' tools/conformance/run.sh start '$(value RUN)'
conformance-tools: $(KUBERNETES) $(OCIIMAGE)
	@$(FAST_GC) tools/conformance/build.sh

# CI does not run this suite, because Keycloak is large and slow to start.
.PHONY: test-keycloak
test-keycloak: envoy $(KEYCLOAK) ## Test the gateway's login against Keycloak; requires Maven and Java 17 or newer
	$(GO_TEST) -tags keycloak -count 1 $(TESTFLAGS) ./test/system/keycloak

# make test-system, test-components and test-kubernetes include these tests.
.PHONY: test-egress
test-egress: envoy build kubernetes $(NODE) $(PYCLIENTS) $(MINIO) $(OIDC) $(VAULT) ## Test egress control and credentials with third-party software and pods; requires root
	$(GO_TEST) -tags components -count 1 $(TESTFLAGS) ./test/system/egress
	$(GO_TEST) -tags system -count 1 -run '^Test(RealNames|ForwardProxy)$$' $(TESTFLAGS) ./test/system/hosts
	$(GO_TEST) -tags kubernetes -count 1 -run '^TestChart$$/^egress$$' $(TESTFLAGS) ./test/kubernetes

# make test-components and test-system include these tests.
.PHONY: test-edge
test-edge: envoy $(NODE_MODULES) $(MINIO) ## Test the edge gateway with Chromium, OpenSSH, psql, Pebble, MinIO, WordPress, and Jupyter; requires root
	$(GO_TEST) -tags components -count 1 $(TESTFLAGS) ./test/system/edge
	$(GO_TEST) -tags system -count 1 -run '^TestBehindLogin$$' $(TESTFLAGS) ./test/system/software

# make test-system includes this test in the full tier.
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

# These targets are longer versions of suites in make test-system. N limits their length. MINUTES, if set, also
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
