# This Makefile builds, checks, and tests ztmesh. It requires Go, Python 3 with venv, bash, and make. The
# recipes build or download pinned versions of everything else. Run `make` to list the targets.
SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-builtin-rules

GO ?= go
# TESTFLAGS passes additional arguments to go test, for example TESTFLAGS='-run TestDecide -v'.
TESTFLAGS ?=
# The timeout of a package includes the time that its tests wait for the clusters of other packages.
TEST_TIMEOUT ?= 60m
# MUTANTS passes flags to the mutation check, for example MUTANTS='-every 10'.
MUTANTS ?=
# DEBUG=1 builds the programs with the information that a debugger needs.
DEBUG ?=
# KEEP=1 keeps the demo running until you interrupt it.
KEEP ?=
# VERSION overrides the version that tools/version.sh derives from the commit.
VERSION ?=
# VULNDB is the URL of the database for make vuln, for example file:///srv/vulndb. The default is https://vuln.go.dev.
VULNDB ?=
# MICROMAMBA installs prebuilt programs from conda-forge. If it is empty, buf and actionlint are built from source.
MICROMAMBA ?= $(shell command -v micromamba)

# Go recompiles every dependency for each new set of flags, which takes minutes. Every go command that a recipe
# or a test runs therefore inherits these flags. Only the race detector needs a second set and a C compiler.
export CGO_ENABLED := 0
# Debug information takes a fifth of the compiler's time, and stack traces and profiles do not need it.
DWARF := $(if $(DEBUG),,-dwarf=false)
BUILD_FLAGS := -trimpath $(DWARF:%=-gcflags=all=%)
export GOFLAGS := $(strip $(BUILD_FLAGS) $(filter-out -trimpath -gcflags=all=-dwarf=false,$(shell $(GO) env GOFLAGS)))
# A higher garbage collection target speeds up the compiler, the linters, and the tests, at the cost of memory.
FAST_GC = GOGC=$(or $(GOGC),400)

# ZT_ENVOY is the Envoy binary that the tests and the demo run.
export ZT_ENVOY := $(CURDIR)/.tools/envoy/bin/envoy
# ZT_KEYCLOAK is the directory in which make keycloak installs Keycloak.
export ZT_KEYCLOAK := $(CURDIR)/.bin/keycloak
# The buf plugins and the programs that the test suites run are installed in .bin.
export PATH := $(CURDIR)/.bin:$(PATH)

# The linter caches findings with their paths. Paths from another checkout would not match the exclusions.
export GOLANGCI_LINT_CACHE := $(CURDIR)/.bin/lint-cache

# Each tool has a stamp file whose name includes a checksum of the tool's pinned version and the Go version.
# A change to either one reinstalls the tool.
key = $(shell { cat $(1)/go.mod $(1)/go.sum $(wildcard $(1)/*.go); $(GO) env GOVERSION; } | cksum | cut -d' ' -f1)
TOOLS := .bin/.tools-$(call key,tools)
BUF := .bin/.buf-$(call key,tools/buf)
LINT := .bin/.lint-$(call key,tools/lint)
ACTIONLINT := .bin/.actionlint-$(call key,tools/actionlint)
VULN := .bin/.vuln-$(call key,tools/vuln)
# The system tests run this software through the mesh, in addition to Debian packages.
DJANGO := .bin/.django-$(shell cksum tools/django.txt | cut -d' ' -f1)
SPIFFE := .bin/.spiffe-$(shell cksum tools/spiffe.txt | cut -d' ' -f1)
PYCLIENTS := .bin/.pyclients-$(shell cksum tools/pyclients.txt | cut -d' ' -f1)
MINIO := .bin/.minio-2025.01.20.14.49.07
ANSIBLE := .bin/.ansible-$(shell cksum tools/ansible.txt | cut -d' ' -f1)
# make docs renders the manual with Sphinx.
SPHINX := .bin/.sphinx-$(shell cksum tools/docs/requirements.txt | cut -d' ' -f1)
# make web and make check run Node, which comes from conda-forge, or from the PATH if micromamba is missing.
NODE := $(if $(MICROMAMBA),.bin/.node-26.10.0)
NODE_MODULES := web/node_modules/.installed-$(shell cksum web/package-lock.json | cut -d' ' -f1)
NPM = PATH="$(CURDIR)/.bin/node/bin:$$PATH" npm --prefix web
# E2E runs a program in web/e2e. RUN selects browser tests by name, for example RUN=keyboard.
RUN ?=
E2E = cd web && PATH="$(CURDIR)/.bin/node/bin:$$PATH" exec node --enable-source-maps --test-reporter=spec \
  $(if $(RUN),--test-name-pattern='$(RUN)') scripts/e2e.js
# The test suites print their progress with gotestsum.
GOTESTSUM := .bin/.gotestsum-$(call key,tools/gotestsum)
# make test-components runs these third-party components.
OPA := .bin/.opa-$(call key,tools/opa)
OIDC := .bin/.oidc-$(call key,tools/oidc)
OTLP := .bin/.otlp-$(call key,tools/otlp)
SPIRE := .bin/.spire-$(shell { cat tools/spire/*; $(GO) env GOVERSION; } | cksum | cut -d' ' -f1)
VAULT := .bin/.vault-1.21.4
KUBERNETES := .bin/.kubernetes-$(shell cksum tools/kubernetes/install.sh | cut -d' ' -f1)
# make test-controllers runs cert-manager, ExternalDNS, and Flagger.
CONTROLLERS := .bin/.controllers-$(shell { cat tools/kubernetes/controllers.sh tools/{certmanager,externaldns,flagger}/go.* tools/certmanager/*/*.go; \
  $(GO) env GOVERSION; } | cksum | cut -d' ' -f1)
# make test-kernels boots Debian's kernels with QEMU.
KERNELS := .tools/kernels/.installed-$(shell cksum tools/kernels.sh | cut -d' ' -f1)
# make test-nodes upgrades from the chart and the images of these commits, which test/kubernetes/twonodes_test.go also names.
UPGRADE_FROM := c678d4a8 624cc9fd
RELEASED := $(UPGRADE_FROM:%=.bin/kubernetes/released/%/.built-$(shell cksum tools/kubernetes/released.sh | cut -d' ' -f1))
# Keycloak is large and slow to start, so neither make downloads nor CI installs it.
KEYCLOAK := .bin/.keycloak-$(shell cksum tools/keycloak.sh | cut -d' ' -f1)
# make test-failover runs keepalived.
KEEPALIVED := .bin/.keepalived-$(shell cksum tools/debian.sh | cut -d' ' -f1)
# TestFirewalls runs these Debian packages.
FIREWALL_PACKAGES := netavark containernetworking-plugins firewalld ufw iptables
FIREWALLS := .bin/.firewalls-$(shell { cat tools/debian.sh; echo $(FIREWALL_PACKAGES); } | cksum | cut -d' ' -f1)
# make packages and make images use these tools.
NFPM := .bin/.nfpm-$(call key,tools/packages)
SBOM := .bin/.sbom-$(call key,tools/sbom)
OCIIMAGE := .bin/.ociimage-$(call key,tools/ociimage)

# Unoptimized code compiles about 40% faster, which suits large programs and libraries that the tests use lightly.
UNOPTIMIZED := -N -l -dwarf=false
# Every package must be instrumented. A package that is compiled with -race=false allocates memory without telling
# the race detector, which then reports races between the new object and earlier uses of the same memory.
# -race enables checkptr, which validates uses of unsafe. It is turned off because only generated code uses unsafe.
RACE := -race -gcflags='all=-d=checkptr=0 -dwarf=false' \
  $(foreach large,github.com/envoyproxy k8s.io sigs.k8s.io,-gcflags='$(large)/...=-d=checkptr=0 $(UNOPTIMIZED)')

##@ Everyday
.PHONY: help
help: ## Show this list
	@awk -F':.*## ' '/^##@/ {print "\n" substr($$0, 5)} /^[a-z-]+:.*## / {printf "  make %-16s %s\n", $$1, $$2}' Makefile test/suites.mk

# LINK_VERSION is empty if GOFLAGS has linker flags, because it would replace them.
LINK_VERSION = $(if $(findstring -ldflags,$(GOFLAGS)),,-ldflags "$(if $(DEBUG),,-w) -X github.com/ztmesh/ztmesh/internal/version.linked=$$version")
.PHONY: build
build: ## Build the static binaries into bin/
	mkdir -p bin
	version=$$(tools/version.sh); $(FAST_GC) $(GO) build $(LINK_VERSION) -o bin/ ./cmd/...

.PHONY: version
version: ## Print the version that the programs and all other artifacts get
	@tools/version.sh

# Override these to build a subset, for example: make packages ARCHES=amd64 FORMATS='deb rpm'.
export ARCHES ?= amd64 arm64
export FORMATS ?= deb rpm tar.gz cdx.json oci macos windows chart sample ansible
# tools/shipped-envoy.sh describes the parameters that select Envoy: ENVOY_AMD64, ENVOY_AMD64_SHA256, and those for ARM64.
.PHONY: release packages images chart clients check-clients
# The recipe builds the tools itself, so that a bad VERSION fails first.
release: FORMATS += completions
release: ## Build all artifacts of a release into dist/, for example with VERSION=1.2.0
	@tools/release.sh --check
	@$(MAKE) --silent $(NFPM) $(SBOM) $(OCIIMAGE)
	@$(FAST_GC) tools/release.sh dist

packages: $(NFPM) $(SBOM) $(OCIIMAGE) ## Build deb and rpm packages, archives, images, SBOMs, the chart, the sample, and the Ansible collection into dist/
	@tools/packages.sh dist

images: $(OCIIMAGE) ## Build only the container images into dist/; no container engine is required
	@FORMATS=oci tools/packages.sh dist

chart: ## Build only the Helm chart into dist/
	@FORMATS=chart tools/packages.sh dist

clients: ## Build only the archives of ztctl for macOS and Windows into dist/
	@FORMATS='macos windows' $(FAST_GC) tools/packages.sh dist

check-clients: ## Check that ztctl compiles for macOS and Windows
	GOOS=darwin GOARCH=arm64 $(FAST_GC) $(GO) build -o /dev/null ./cmd/ztctl
	GOOS=windows GOARCH=amd64 $(FAST_GC) $(GO) build -o /dev/null ./cmd/ztctl

.PHONY: demo
demo: build-demo ## Run the demo; KEEP=1 leaves it running
	KEEP='$(KEEP)' .bin/demo

.PHONY: build-demo
build-demo: build envoy
	$(GO) build -ldflags=-w -o .bin/demo ./deploy/demo

.PHONY: generate
generate: $(TOOLS) $(BUF) protos ## Generate Go code, OpenAPI, CRDs, the JSON Schema, and the field reference from the .proto files
	tools/generate.sh

.PHONY: web
web: $(NODE_MODULES) ## Format the web console's sources, and generate its API types and embedded assets
	$(NPM) run --silent format
	$(NPM) run --silent generate

.PHONY: screenshot screenshots
screenshot: build-demo $(NODE_MODULES) ## Take the README's screenshot of the web console; requires Chromium
	@$(E2E) screenshots

screenshots: build-demo $(NODE_MODULES) ## Save every view of the web console in .bin/screenshots; requires Chromium
	@$(E2E) screenshots all

.PHONY: fmt
fmt: $(LINT) ## Format the Go code
	golangci-lint fmt

.PHONY: clean
clean: ## Remove all build output and downloaded tools
	rm -rf bin dist .bin .third_party .tools web/node_modules

.PHONY: docs
docs: $(SPHINX) ## Render the manual as a searchable site in .bin/docs
	@PYTHONPATH=.bin/sphinx python3 -m sphinx --quiet --fail-on-warning --keep-going -d .bin/docs.cache -c tools/docs . .bin/docs
	@cp .bin/docs/README.html .bin/docs/index.html; echo 'open .bin/docs/index.html'

##@ Checks
# make check omits this target, because the database needs network access and changes independently of the code.
.PHONY: vuln
vuln: $(VULN) ## Check the Go code for known vulnerabilities; VULNDB selects another database
	govulncheck $(if $(VULNDB),-db '$(VULNDB)') ./...

.PHONY: check check-lint check-proto check-modules check-web check-workflows check-unreachable
check: check-proto check-modules check-lint check-unreachable check-web check-workflows docs ## Run the linters, and check generated code, go.mod, and the manual

check-lint: $(LINT) # .golangci.yml lists the linters, which include go vet.
	golangci-lint fmt --diff
	$(FAST_GC) golangci-lint run

check-unreachable: # This target finds functions that no shipped program calls, even if tests call them.
	$(GO) run ./internal/zttest/unreachable

check-proto: $(TOOLS) $(BUF) protos
	buf lint proto
	tools/generate.sh --check

# actionlint would run shellcheck and pyflakes if it found them, so that its result would depend on the machine.
check-workflows: $(ACTIONLINT)
	actionlint -shellcheck= -pyflakes= .github/workflows/*.yml deploy/ci/github-workflow.yml

check-modules:
	$(GO) mod tidy -diff
	$(GO) mod verify
	$(if $(filter full,$(TIER)),GOWORK=off $(GO) mod tidy -C tools/conformance -diff)

check-web: $(NODE_MODULES)
	$(NPM) run --silent check

include test/suites.mk

##@ Benchmarks
# A benchmark that has a goal prints this line once per round:
#   figure NAME VALUE UNIT goal <=|>= LIMIT met|short
# The last round is the one reported. A missed goal does not fail the target.
.PHONY: bench bench-edge bench-networks bench-path bench-policy bench-stalled bench-store bench-tools
bench: envoy ## Run the benchmarks and summarize the results that have goals; requires Valgrind
bench: dirs = $$($(call test_dirs,^func Benchmark))
bench-policy: envoy ## Benchmark policy compilation and enforcement in Envoy
bench-policy: SKIP = ^Benchmark(Path|Networks)$$
bench-policy: dirs = ./controlplane/policy ./controlplane/compile ./test/bench/policy
bench-path: envoy ## Compare calls through the mesh with calls through two manually configured Envoys; requires Valgrind
bench-path bench-networks: dirs = ./test/bench/policy
bench-path: BENCH = ^BenchmarkPath$$
bench-networks: envoy ## Compare the CPU time of calls through a network gateway with that of direct calls
bench-networks: BENCH = ^BenchmarkNetworks$$
bench-edge: envoy ## Compare an edge gateway with a manually configured Envoy gateway, and time logouts
bench-edge bench-stalled: dirs = ./test/bench/edge
bench bench-edge: SKIP = ^BenchmarkStalled$$
bench-stalled: envoy ## Measure small requests through a gateway that has 200 stalled downloads and 512 MiB; requires root
bench-stalled: BENCH = ^BenchmarkStalled$$
bench-store: ## Benchmark the store against plain Raft and with large specs
bench-store: dirs = ./store ./store/disk ./store/state ./controlplane/refusals
bench-tools: ## Benchmark import, plan, replay, suggest, and audit at the usual size and at ten times that
bench-tools: dirs = ./test/bench/tools ./controlplane/plan
bench-tools: BENCH = ^Benchmark(Tools|ManyGrants)$$
BENCH ?= .
bench bench-edge bench-networks bench-path bench-policy bench-stalled bench-store bench-tools:
	@mkdir -p .bin; \
	$(GO) test -run '^$$' -bench '$(BENCH)' $(if $(SKIP),-skip '$(SKIP)') -benchmem -timeout $(TEST_TIMEOUT) $(TESTFLAGS) $(dirs) | tee .bin/$@.txt; \
	awk 'match($$0, /figure [^ ]+ [^ ]+ [^ ]+ goal (<=|>=) [^ ]+ (met|short)/) { \
	  line = substr($$0, RSTART, RLENGTH); split(line, f, " "); \
	  if (!(f[2] in last)) order[++n] = f[2]; last[f[2]] = line } \
	  END { for (i = 1; i <= n; i++) print last[order[i]] }' .bin/$@.txt

.PHONY: bench-join
bench-join: envoy ## Benchmark intercepted calls and an agent with 1,000 services; requires root
	ZT_BENCH=1 $(GO) test -tags system -count 1 -v $(TESTFLAGS) -run '^TestJoin$$' ./test/system/hosts | grep -o 'figure.*'
	$(GO) test -run '^$$' -bench . ./agent/names | grep figure

.PHONY: bench-console
bench-console: build $(NODE_MODULES) ## Benchmark the web console with 1,000 workloads and 5,000 edges; requires Chromium
	@$(NPM) run --silent bench

.PHONY: bench-pods
bench-pods: ## Benchmark an idle sidecar and a Service with 5,000 pods; requires root
	ZT_PODS=5000 $(MAKE) test-kubernetes TIER=full TESTFLAGS='-v -count=1' | grep -o 'figure.*'

# BEFORE is the commit that bench-fleet and bench-open compare this checkout with. If it is empty, there is no comparison.
BEFORE ?= 624cc9fd
# Each word of FLEET describes one run, as SERVICESxPROXIES followed by comma-separated ztbench flags.
CHANGES := --plaintext,--only=grant,--only=endpoint,--only=wide
FLEET ?= 1000x1:--proxies=agents,$(CHANGES),--rounds=7,--before,--repeat=3 \
  1000x1:--proxies=sidecars,--namespace-size=10,$(CHANGES),--rounds=20,--before \
  1000x1:--proxies=agents,--confirm,--against=none,--only=idle,--only=renew,--only=reconnect,--before \
  100x10:--proxies=mixed,$(CHANGES),--rounds=20,--only=idle \
  100x10:--proxies=bare,$(CHANGES),--rounds=20 envoys
FLEET_REPORT ?= .bin/fleet.md
.PHONY: bench-fleet bench-fleet-large
# The agents of the first run do not confirm, because one server would need more than 20,000 open files.
bench-fleet-large: FLEET = 1000x10:--proxies=mixed,--against=none,--rounds=3,--timeout=10m \
  10000x1:--proxies=agents,--confirm,--servers=3,--churn=100,--only=idle,--only=churn,--against=none,--rounds=10,--timeout=10m
bench-fleet-large: FLEET_REPORT = .bin/fleet-large.md
bench-fleet-large: ## Benchmark 10,000 proxies that reconnect at once, and 10,000 workloads with churn
bench-fleet: ## Benchmark simulated agents and sidecars against the commit BEFORE, and 30 real Envoys; writes .bin/fleet.md
bench-fleet bench-fleet-large: envoy ztbench
	@BEFORE='$(BEFORE)' tools/bench-fleet.sh $(FLEET_REPORT) run $(FLEET)

# These variables are the numbers of workloads for a new instance and for the other experiments, and further ztbench flags,
# for example: make bench-open OPEN_SMALL=50 OPEN_LARGE=200 OPEN_FLAGS=--proxies=sidecars,--namespace-size=0.
OPEN_SMALL ?= 500
OPEN_LARGE ?= 2000
OPEN_FLAGS ?=
# OPEN_ONLY lists the experiments with OPEN_LARGE workloads.
OPEN_ONLY ?= workload block lateblock
.PHONY: bench-open
bench-open: envoy ztbench ## Benchmark changes, Blocks, and logouts in an open mesh against the commit BEFORE; writes .bin/open.md
	@BEFORE='$(BEFORE)' tools/bench-fleet.sh .bin/open.md open $(OPEN_SMALL)x1:--only=instance,--rounds=3,--before,$(OPEN_FLAGS) \
	  $(OPEN_LARGE)x1:$(shell printf -- '--only=%s,' $(OPEN_ONLY))--envoy=.tools/envoy/bin/envoy,--connect-first,--before,$(OPEN_FLAGS)

.PHONY: ztbench
ztbench:
	@mkdir -p .bin; $(GO) build -ldflags=-w -o .bin/ztbench ./cmd/ztbench

.PHONY: bench-identity
bench-identity: ztbench ## Benchmark certificate issuance per core and renewals by 10,000 agents (three minutes)
	$(GO) test -run '^$$' -bench '^BenchmarkIssue$$' -benchtime 20x $(TESTFLAGS) ./identity | grep figure | tail -1
	.bin/ztbench run --workload 1000x10 --only renew --against none --timeout 10m

##@ Prerequisites
.PHONY: envoy
envoy: ## Download the Envoy binary that the tests and the demo run
	@tools/envoy.sh .tools/envoy

.PHONY: kubernetes
kubernetes: $(KUBERNETES) $(OCIIMAGE) ## Download Kubernetes and build the images for tools/kubernetes/node.sh
	@tools/kubernetes/images.sh .bin/kubernetes

.PHONY: keycloak
keycloak: $(KEYCLOAK) ## Download Keycloak into .bin/keycloak; requires Maven and Java 17 or newer

.PHONY: keepalived
keepalived: $(KEEPALIVED) ## Download keepalived into .bin/keepalived

.PHONY: firewalls
firewalls: $(FIREWALLS) ## Download netavark, the CNI plugins, firewalld, and ufw into .bin/firewalls

# downloads fetches the prebuilt tools that .ci/run needs, and the modules of the other tools, while the product compiles.
.PHONY: downloads
downloads: envoy protos $(BUF) $(ACTIONLINT) $(SPIFFE) $(PYCLIENTS) $(SPHINX) $(NODE_MODULES) $(MINIO) $(VAULT) $(KUBERNETES)
	@for tool in tools tools/{lint,ociimage,gotestsum,oidc}; do GOWORK=off $(GO) list -C $$tool -deps tool >/dev/null; done

.PHONY: tools
tools: $(TOOLS) $(BUF) $(LINT) $(ACTIONLINT) ## Install the code generators and linters into .bin/

.PHONY: protos
protos: ## Copy the third-party .proto files into .third_party/
	@tools/protos.sh .third_party/proto

# Tools are built in a temporary directory and then moved, so that a running tool is never overwritten.
define build_tools
	@mkdir -p .bin
	@echo 'building the tools of $(1) (once)'
	@new=$$(mktemp -d .bin/new.XXXXXX); trap 'rm -rf "$$new"' EXIT; \
	$(FAST_GC) GOWORK=off $(GO) build -C $(1) -buildvcs=false -ldflags=-w $(TOOL_FLAGS) -o "$(CURDIR)/$$new/" tool; \
	mv "$$new"/* .bin/
	@rm -f $(2)*; touch $@
endef

$(TOOLS):
	$(call build_tools,tools,.bin/.tools-)

# The linter cannot read the standard library of a Go that is newer than the one that built it.
$(LINT):
	$(call build_tools,tools/lint,.bin/.lint-)

# install_conda installs one statically linked program from conda-forge. Its arguments are the program, the
# package with its version, and the prefix of the stamp file. micromamba caches the downloads.
define install_conda
	@mkdir -p .bin
	@echo 'installing $(2) (once)'
	@new=$$(mktemp -d .bin/new.XXXXXX); trap 'rm -rf "$$new"' EXIT; \
	tools/conda.sh "$$new/env" $(2); \
	mv "$$new/env/bin/$(1)" .bin/
	@rm -f $(3)*; touch $@
endef

# pinned returns the version of a module in a tool's go.mod, so that prebuilt and source builds use the same version.
pinned = $(shell sed -n 's|.*$(2) v\([0-9.]*\).*|\1|p' $(1)/go.mod)

ifneq ($(MICROMAMBA),)
$(BUF):
	$(call install_conda,buf,buf=$(call pinned,tools/buf,github.com/bufbuild/buf),.bin/.buf-)

$(ACTIONLINT):
	$(call install_conda,actionlint,actionlint=$(call pinned,tools/actionlint,github.com/rhysd/actionlint),.bin/.actionlint-)
else
$(BUF):
	$(call build_tools,tools/buf,.bin/.buf-)

$(ACTIONLINT):
	$(call build_tools,tools/actionlint,.bin/.actionlint-)
endif

# install_python installs PyPI packages, verified by hash, into a directory of .bin for use in PYTHONPATH.
define install_python
	@mkdir -p .bin
	@echo 'installing $(2) (once)'
	@new=$$(mktemp -d .bin/new.XXXXXX); trap 'rm -rf "$$new"' EXIT; \
	python3 -m venv "$$new/venv"; \
	"$$new/venv/bin/python" -m pip --disable-pip-version-check --quiet install \
	  --no-deps --only-binary :all: --require-hashes --requirement $(1) --target "$$new/$(2)" $(3); \
	rm -rf .bin/$(2); mv "$$new/$(2)" .bin/
	@rm -f .bin/.$(2)-*; touch $@
endef

$(DJANGO):
	$(call install_python,tools/django.txt,django)

# The tests run these packages as an unprivileged user, with the system's Python.
$(PYCLIENTS):
	$(call install_python,tools/pyclients.txt,pyclients,--python-version "$$(/usr/bin/python3 -V | cut -d' ' -f2)")

$(SPIFFE):
	$(call install_python,tools/spiffe.txt,spiffe)

$(SPHINX):
	$(call install_python,tools/docs/requirements.txt,sphinx)

# Ansible's programs start each other, so they need a whole virtual environment.
$(ANSIBLE):
	@echo 'installing Ansible (once)'
	@rm -f .bin/.ansible-*; python3 -m venv --clear .bin/ansible
	@.bin/ansible/bin/python -m pip --disable-pip-version-check --quiet install \
	  --no-deps --only-binary :all: --require-hashes --requirement tools/ansible.txt
	@touch $@

# Node needs the shared libraries of its conda environment, so the whole environment is kept.
.bin/.node-%:
	@mkdir -p .bin
	@echo 'installing Node $* (once)'
	@rm -rf .bin/node .bin/.node-*
	@tools/conda.sh '$(CURDIR)/.bin/node' nodejs=$*
	@touch $@

$(NODE_MODULES): $(NODE)
	@PATH="$(CURDIR)/.bin/node/bin:$$PATH" node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' || \
	  { echo 'the web console requires Node 26 or newer; install it, or install micromamba' >&2; exit 1; }
	$(NPM) ci --ignore-scripts
	@touch $@

$(MINIO):
	$(call install_conda,minio,minio-server=$(MINIO:.bin/.minio-%=%),.bin/.minio-)

$(VULN):
	$(call build_tools,tools/vuln,.bin/.vuln-)

$(NFPM):
	$(call build_tools,tools/packages,.bin/.nfpm-)

$(SBOM):
	$(call build_tools,tools/sbom,.bin/.sbom-)

$(OCIIMAGE):
	$(call build_tools,tools/ociimage,.bin/.ociimage-)

# The standard library keeps the default flags, because it is already in the build cache.
$(OPA) $(OIDC) $(SPIRE) $(GOTESTSUM) $(CONTROLLERS): private TOOL_FLAGS = -gcflags='all=$(UNOPTIMIZED)' -gcflags=std=$(DWARF)

$(GOTESTSUM):
	$(call build_tools,tools/gotestsum,.bin/.gotestsum-)

$(OPA):
	$(call build_tools,tools/opa,.bin/.opa-)

$(OIDC):
	$(call build_tools,tools/oidc,.bin/.oidc-)

$(OTLP):
	$(call build_tools,tools/otlp,.bin/.otlp-)

$(SPIRE):
	@mkdir -p .bin
	@echo 'building SPIRE (once)'
	@new=$$(mktemp -d .bin/new.XXXXXX); trap 'rm -rf "$$new"' EXIT; $(FAST_GC) tools/spire/build.sh "$$new" $(TOOL_FLAGS); mv "$$new"/* .bin/
	@rm -f .bin/.spire-*; touch $@

$(VAULT):
	$(call install_conda,vault,vault=$(VAULT:.bin/.vault-%=%),.bin/.vault-)

$(KUBERNETES):
	@echo 'installing Kubernetes (once)'
	@tools/kubernetes/install.sh .bin/kubernetes
	@rm -f .bin/.kubernetes-*; touch $@

$(CONTROLLERS): | $(OCIIMAGE)
	@echo 'building cert-manager, ExternalDNS, and Flagger (once)'
	@rm -rf .bin/.controllers-* .bin/controllers; mkdir .bin/controllers
	@$(FAST_GC) tools/kubernetes/controllers.sh .bin/controllers $(TOOL_FLAGS)
	@touch $@

$(KERNELS):
	@echo 'installing QEMU and the kernels (once)'
	@tools/kernels.sh $(@D)
	@touch $@

$(RELEASED): | $(OCIIMAGE)
	@echo 'building the images of $(notdir $(@D)) (once)'
	@$(FAST_GC) tools/kubernetes/released.sh $(notdir $(@D)) $(@D)
	@touch $@

$(KEEPALIVED):
	@echo 'installing keepalived (once)'
	@tools/debian.sh .bin/keepalived keepalived
	@rm -f .bin/.keepalived-*; touch $@

$(FIREWALLS):
	@echo 'installing $(FIREWALL_PACKAGES) (once)'
	@tools/debian.sh .bin/firewalls $(FIREWALL_PACKAGES)
	@rm -f .bin/.firewalls-*; touch $@

$(KEYCLOAK):
	@echo 'installing Keycloak (once)'
	@tools/keycloak.sh .bin/keycloak
	@rm -f .bin/.keycloak-*; touch $@
