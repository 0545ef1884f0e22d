# `make help` lists the targets. Two of them do all set-up on a fresh machine: demo and test.
# A room is a folder with a DESIGN.md.
ROOMS := $(patsubst %/DESIGN.md,%,$(wildcard */DESIGN.md))
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# The demos need the server and an SDK, everything else the development tools as well.
SERVER := $(VENV)/.server
TOOLS := $(VENV)/.tools
# Byte code is kept in .venv, also where the environment forbids to write it: tests start many servers.
unexport PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX := $(CURDIR)/$(VENV)/pycache
SEEDS ?= 2000
KILLS ?= 200
ROUNDS ?= 3
# Tests run in so many processes, each a module at a time, because its tests may share servers.
PROCESSES := 2
PYTEST = $(BIN)/python -m pytest --quiet --numprocesses $(PROCESSES) --dist loadfile --no-loadscope-reorder

.PHONY: help links install demo cluster-demo check quick test test-slow sdks test-compiled compat release site proto ui-vendor test-ui test-kafka bench bench-cluster bench-features chaos compose kubernetes crash grow sim sim-cluster soak-http histories
help:  ## List the targets.
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 22

links:  ## Recreate src/perdure/<room> -> <room>/, and admin/ui/manual, after a checkout without symlinks.
	for room in $(ROOMS); do ln -sfn ../../$$room src/perdure/$$room; done
	ln -sfn ../../docs admin/ui/manual

install: $(TOOLS)  ## Make .venv with the server and the development tools in it.

$(SERVER): pyproject.toml setup.py
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --editable '.[server]' restate-sdk hypercorn
	touch $@

$(TOOLS): $(SERVER)
	$(BIN)/python -m pip install --quiet --upgrade 'pip>=25.1'
	$(BIN)/python -m pip install --quiet --group dev
	test ! -e .git || git config core.hooksPath .ci/hooks
	touch $@

demo: $(SERVER)  ## A purchase that continues after a kill -9.
	$(BIN)/python -m examples.demo

cluster-demo: $(SERVER)  ## Three nodes that go on selling while two of them are killed with kill -9.
	$(BIN)/python -m examples.cluster_demo

check: install  ## Linter, types of the source on Linux and macOS, layout, style and documents.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin
	$(PYTEST) $(wildcard tests/test_*.py) -m 'not slow'
	$(BIN)/python -m pytest --quiet tests/ui/test_scripts.py

# Without `ai`, whose frameworks take seconds to import.
quick: install  ## Tests of the rooms, without slow ones: under a minute (ROOM=engine: of one room).
	$(PYTEST) -m 'not slow and not long' $(addprefix tests/,$(or $(ROOM),$(filter-out ai,$(ROOMS)) golden))

# Slow tests often wait, for a timeout or another process.
test: PROCESSES := 4
test: install  ## The test suite, with SDKs, kill -9 and a cluster: 10 minutes on two cores.
	$(PYTEST) -m 'not long'

test-slow: install  ## The rest: long runs, further versions, tests of the tests.
	$(PYTEST) -m long

sdks: install  ## The SDKs for Go, Java, Kotlin and Rust, if their tools are installed (LANG=go: one, QUICK=1: streaming only).
	LANG=C.UTF-8 $(BIN)/python -m tests.conformance.sdk_builds \
		$(if $(filter command,$(origin LANG)),$(LANG)) $(if $(QUICK),--quick)

test-compiled: install  ## The test suite against a compiled build, made in a copy (TESTS=: options of pytest).
	$(BIN)/python -m tests.compiled $(TESTS)

compat: install  ## The conformance suite against perdure and the reference server, and where they differ (TESTS=).
	$(BIN)/python -m tests.conformance.compare $(TESTS)

release: install  ## Build wheel and source archive in dist/, and try both in new environments.
	$(BIN)/python -m pip install --quiet --group release
	$(BIN)/python -m tests.release

site: install  ## Build the documentation as a website with a search, in build/site/html.
	$(BIN)/python -m pip install --quiet --group site
	$(BIN)/python -m tests.website

proto: install  ## Regenerate the bindings beside their .proto files.
	$(BIN)/python -m pip install --quiet --group proto
	$(BIN)/python -m grpc_tools.protoc -I perdure/proto=proto --python_out=src --pyi_out=src \
		$(patsubst proto/%,perdure/proto/%,$(wildcard proto/*.proto proto/*/*.proto))

ui-vendor: install  ## Bring the libraries of the web UI into the repository.
	$(BIN)/python -m tests.ui.vendoring

test-ui: install  ## The web UI in a browser, if Chromium is installed; pictures of all pages in build/ui.
	$(BIN)/python -m pip install --quiet --group ui
	$(BIN)/python -m pytest --quiet tests/ui

test-kafka: install  ## Subscriptions to topics of a real broker, if Java 17 and Maven are installed.
	$(BIN)/python -m pytest --quiet tests/kafka

bench: install  ## Beside its peers: page, pictures, JSON in bench/results/ (QUICK=1: a glance).
	$(BIN)/python -m bench $(if $(QUICK),--quick) $(BENCH)

bench-cluster: install  ## Three nodes beside three of the reference server: latency, rates, failover.
	$(BIN)/python -m bench.cluster $(BENCH)

bench-features: install  ## Streams, schedules, and what they cost calls that use none of them.
	$(BIN)/python -m bench.streams --rate 100
	$(BIN)/python -m bench.schedules
	$(BIN)/python -m bench.unused_features

crash: install  ## kill -9 under random load, KILLS times, and a boot with 100,000 invocations.
	CRASH_KILLS=$(KILLS) $(BIN)/python -m pytest tests/process -s

chaos: install  ## Cut, slow, freeze, fill, wipe nodes in network namespaces (root): FAULT= SECONDS= SEED= TIMES=
	$(BIN)/python -m pip install --quiet --group chaos
	$(BIN)/python -m tests.chaos $(addprefix --fault ,$(FAULT)) $(if $(SECONDS),--seconds $(SECONDS)) \
		$(if $(SEED),--seed $(SEED)) $(if $(TIMES),--rounds $(TIMES))

compose: install  ## Run deploy/compose.yaml on Docker under calls: deaths, an upgrade, a restored cluster (COMPOSE=podman-compose: on Podman).
	$(BIN)/python -m tests.containers compose $(if $(COMPOSE),--compose '$(COMPOSE)') \
		$(if $(KEEP),--keep) $(if $(FROM),--previous $(FROM))

kubernetes: install  ## Do what docs/kubernetes.md says on a real Kubernetes under calls (root on Linux, with micromamba).
	$(BIN)/python -m tests.containers kubernetes $(if $(KEEP),--keep)

sim: install  ## The power-loss simulation over SEEDS seeds (or SEED=n for one).
	SIM_SEEDS=$(SEEDS) $(BIN)/python -m pytest tests/sim -s

sim-cluster: install  ## Whole clusters in JOBS processes: SEEDS of them, FROM the first one on.
	PYTHONHASHSEED=0 $(BIN)/python -m tests.sim.cluster_run --seeds $(SEEDS) \
		--from $(or $(FROM),0) $(if $(JOBS),--jobs $(JOBS))

histories: install  ## Random programs on the SDK's event loop, each replayed: SEEDS of them, FROM the first one on.
	$(BIN)/python -m tests.sdk.random_program --seeds $(SEEDS) --from $(or $(FROM),0)

grow: install  ## One node to three, five and three again under load, ROUNDS times, with deaths on the way.
	GROW_ROUNDS=$(ROUNDS) $(BIN)/python -m pytest tests/process/test_growth.py -s

soak-http: install  ## A million HTTP streams through one client and server.
	SOAK_STREAMS=1000000 $(BIN)/python -m pytest tests/web -k soak -s
