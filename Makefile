# `make help` lists the targets. `make demo` and `make test` need no prior set-up.
PACKAGES := $(patsubst %/DESIGN.md,%,$(wildcard */DESIGN.md))
# ROOM is the former name of this variable.
PACKAGE ?= $(ROOM)
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
CONSTRAINTS := constraints.txt
# Most installed modules are never imported, so compiling them all would only waste time.
PIP_INSTALL = $(BIN)/python -m pip install --quiet --no-compile --constraint $(CONSTRAINTS)
# A target depends on $(SERVER), or on $(GROUP)-NAME for a dependency group of pyproject.toml.
SERVER := $(VENV)/.server
GROUP := $(VENV)/.group
# Tests start many servers, so always cache bytecode, and keep the cache in .venv.
unexport PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX := $(CURDIR)/$(VENV)/pycache
LONG_PARTS := $(addprefix long-,cluster backup simulation sdk interfaces conformance deploy)
SEEDS ?= 2000
KILLS ?= 200
ROUNDS ?= 3
# The number of pytest workers. Each takes a whole module, because a module's tests may share servers.
PROCESSES := 2
PYTEST_OPTIONS = --quiet --numprocesses $(PROCESSES) --dist loadfile --no-loadscope-reorder
TIMINGS = --durations=25 --junitxml=build/timings/$@.xml
PYTEST = $(BIN)/python -m pytest $(PYTEST_OPTIONS) $(TIMINGS)
# For targets whose duration the caller chooses.
PYTEST_UNLIMITED = $(BIN)/python -m pytest --timeout 0 -s

.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)
# Two runs of pip must not change .venv at the same time.
.NOTPARALLEL:

help:  ## List the targets.
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 22

links:  ## Recreate the symlinks, if Git checked them out as plain files.
	@echo "Recreating the checkout's symlinks"
	@for package in $(PACKAGES); do ln -sfn ../../$$package src/perdure/$$package; done
	@ln -sfn ../../docs admin/ui/manual

install: $(GROUP)-dev  ## Install the server and all development tools in .venv.

hooks:  ## Configure Git to check your commit messages in this checkout.
	git config core.hooksPath .ci/hooks

identify = $(shell $(1) -c 'import os, sys; print(os.path.realpath(sys.base_prefix), sys.version)' 2>/dev/null)
# A virtual environment keeps its first interpreter, even if creating it failed, so it has to be
# cleared for another one. The default PYTHON never replaces an environment that has pip.
ifneq ($(wildcard $(VENV)/pyvenv.cfg),)
ifneq ($(origin PYTHON) $(wildcard $(BIN)/pip),file $(BIN)/pip)
ifneq ($(call identify,$(PYTHON)),$(call identify,$(BIN)/python))
VENV_OPTIONS := --clear
.PHONY: $(BIN)/pip $(SERVER)
endif
endif
endif

$(BIN)/pip:
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit("perdure needs Python 3.11 or newer. Choose an interpreter with PYTHON=python3.13.")'
	@echo "Creating $(VENV) with $$($(PYTHON) --version)"
	@$(PYTHON) -m venv $(VENV_OPTIONS) $(VENV)

$(SERVER): pyproject.toml setup.py constraints.txt | $(BIN)/pip
	@test -d src/perdure/core || $(MAKE) --no-print-directory links
	@echo "Installing the server and its dependencies in $(VENV)"
	@$(PIP_INSTALL) --upgrade pip
	@$(PIP_INSTALL) --build-constraint $(CONSTRAINTS) --editable '.[server]'
	@touch $@

$(GROUP)-%: $(SERVER)
	@echo "Installing the '$*' dependency group in $(VENV)"
	@$(PIP_INSTALL) --build-constraint $(CONSTRAINTS) --group $*
	@touch $@

# Doesn't depend on `install`, which fails while the pins contradict pyproject.toml.
constraints: | $(BIN)/pip  ## Refresh constraints.txt with releases that are at least a week old (KEEP=1 to change only what must change).
	@$(PIP_INSTALL) uv
	$(BIN)/python -m tools.constraints $(if $(KEEP),--keep)

generate: install $(GROUP)-proto  ## Refresh all generated files: protobuf bindings, reference pages and golden files.
	$(BIN)/python -m tools.generate

demo: $(SERVER)  ## Show a purchase that survives a kill -9.
	$(BIN)/python -m examples.demo

cluster-demo: $(GROUP)-restate  ## Show a three-node cluster that keeps selling while two nodes are killed.
	$(BIN)/python -m examples.cluster_demo

lint: $(GROUP)-lint  ## Run the linter, and check the formatting and the imports.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports

check: lint install  ## Run `make lint`, the type checker, and the layout, style and documentation checks.
	$(BIN)/mypy
	$(BIN)/mypy --config-file tests/mypy_windows.ini
	$(BIN)/mypy --config-file tests/mypy_tutorial.ini
	$(PYTEST) --suite check

# Leaves out `ai`, whose frameworks take seconds to import.
quick: install  ## Run the unit tests without the slow ones (PACKAGE=engine for one package).
	$(PYTEST) -m 'not slow and not long' $(addprefix tests/,$(or $(PACKAGE),$(filter-out ai,$(PACKAGES)) features compatibility/golden))

# tests/support/suites.py divides the tests among check, test, test-all, test-ui and the long parts.
test: PROCESSES := 3
test: $(GROUP)-test  ## Run the fast tests and the smoke tests: kill -9, a cluster, the README.
	$(PYTEST) --suite test

# Slow tests spend much of their time waiting, so they get more workers than cores.
test-all $(filter-out long-simulation,$(LONG_PARTS)): PROCESSES := 4
test-all: install  ## Run the slower tests that every commit needs: official SDKs, agents, PostgreSQL, essential procedures.
	$(PYTEST) --suite $@

long: $(LONG_PARTS)  ## Run all long parts, which takes about two hours.

long-cluster: install  ## Run the long tests of procedures on real processes.
	$(PYTEST) --suite $@

long-backup: install  ## Run the long tests of object stores, restores, splits and upgrades.
	$(PYTEST) --suite $@

long-simulation: install  ## Run more seeds of each simulation, and check that it notices broken rules.
	$(PYTEST) --suite $@

long-sdk: test-pythons  ## Run `make test-pythons`, and the long tests of the SDK, agents and databases.
	$(PYTEST) --suite $@

long-interfaces: test-ui  ## Run `make test-ui`, and the long tests of the admin API and the command line.
	$(PYTEST) --suite $@

long-conformance: install  ## Test all other SDKs, and the remaining transports and protocol versions.
	$(MAKE) sdks QUICK=1
	$(PYTEST) --suite $@

long-deploy: compose  ## Run `make compose`, the type checker for macOS, and the long tests of the server, Helm and wheels.
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin
	$(PYTEST) --suite $@

test-newest:  ## Run `make test check test-all` with the newest versions of all libraries, in build/newest (TARGETS=test).
	rm -rf build/newest
	$(MAKE) $(or $(TARGETS),test check test-all) VENV=build/newest CONSTRAINTS=/dev/null

test-pythons: install  ## Run the SDK, embedding and Django tests on the oldest and newest Python, and the saga tests on the image's (PYTHONS="3.12 3.13" for others, QUICK=1, TESTS=).
	$(BIN)/python -m tools.pythons $(if $(PYTHONS),--versions $(PYTHONS)) $(if $(QUICK),--quick) $(PYTEST_OPTIONS) $(TESTS)

sdks: install  ## Test the Go, Java, Kotlin and Rust SDKs, if their tools are installed (LANG=go for one, QUICK=1 for streaming only).
	LANG=C.UTF-8 $(BIN)/python -m tests.compatibility.conformance.sdk_builds \
		$(if $(filter command,$(origin LANG)),$(LANG)) $(if $(QUICK),--quick)

compat: install  ## Run the conformance suite against perdure and Restate's server, and list the differences (TESTS=).
	$(BIN)/python -m tests.compatibility.conformance.compare $(TESTS)

release: install $(GROUP)-release  ## Build the wheel and the source archive in dist/, and test both in clean environments.
	$(BIN)/python -m tools.release

site: install $(GROUP)-site  ## Build the documentation as a searchable website in build/site/html.
	$(BIN)/python -m tools.website

proto: generate

ui-vendor: install  ## Update the vendored libraries of the web UI.
	$(BIN)/python -m tools.ui_vendoring

test-ui: install $(GROUP)-ui  ## Test the web UI in Chromium, if it is installed, and save screenshots in build/ui (QUICK=1 only opens each page).
	$(BIN)/python -m pytest --quiet $(TIMINGS) --suite test-ui $(if $(QUICK),tests/system/ui/test_pages.py)

test-kafka: install  ## Test subscriptions against a real Kafka broker, if Java 17 and Maven are installed.
	$(BIN)/python -m pytest --quiet tests/integrations/kafka

bench: install  ## Benchmark perdure against similar systems, with results in bench/results/ (QUICK=1 for a short run).
	$(BIN)/python -m bench $(if $(QUICK),--quick) $(BENCH)

bench-cluster: install  ## Measure latency between zones and capacity by number of nodes; needs root (BENCH="pause --trials 5").
	$(BIN)/python -m bench.cluster $(BENCH)

bench-features: install  ## Benchmark streams and schedules, and their overhead for calls that don't use them.
	$(BIN)/python -m bench.streams --rate 100
	$(BIN)/python -m bench.schedules
	$(BIN)/python -m bench.unused_features

bench-growth: install  ## Run workloads at two sizes, and compare their costs with the targets (BENCH="sleepers --sizes 1000000").
	$(BIN)/python -m bench.shapes $(BENCH)

bench-backup: install  ## Measure what continuous backup protects and costs, against the targets (BENCH="lost-disk throughput").
	$(BIN)/python -m bench.backup $(BENCH)

bench-ratios: install  ## Measure what features cost relative to their baselines, against the targets (BENCH="timers tracing").
	$(BIN)/python -m bench.ratios $(BENCH)

crash: install  ## Run kill -9 KILLS times under random load, and time a start with 100,000 invocations.
	CRASH_KILLS=$(KILLS) $(PYTEST_UNLIMITED) tests/system/process

chaos: install $(GROUP)-chaos  ## Inject network, process, disk and zone faults into a cluster; needs root (FAULT= ZONES= SECONDS= SEED= TIMES=).
	$(BIN)/python -m tests.system.chaos $(addprefix --fault ,$(FAULT)) $(if $(SECONDS),--seconds $(SECONDS)) \
		$(addprefix --zones ,$(ZONES)) $(if $(SEED),--seed $(SEED)) $(if $(TIMES),--rounds $(TIMES))

chaos-workers: install  ## Run long steps while workers and nodes fail; needs root (FAULT= SECONDS= SEED=).
	$(BIN)/python -m tests.system.chaos.workers $(addprefix --fault ,$(FAULT)) \
		$(if $(SECONDS),--seconds $(SECONDS)) $(if $(SEED),--seed $(SEED))

power: install  ## Cut the power of real file systems under nodes and clusters; needs root (SCENARIO= FS= CUTS= SEED= JOBS=).
	$(BIN)/python -m tests.system.power $(addprefix --scenario ,$(SCENARIO)) $(addprefix --file-system ,$(FS)) \
		$(if $(CUTS),--cuts $(CUTS)) $(if $(SEED),--seed $(SEED)) $(if $(JOBS),--jobs $(JOBS))

compose-recipe: install  ## Run the README's Docker Compose commands.
	$(BIN)/python -m tests.system.containers recipe $(if $(KEEP),--keep)

compose: install  ## Test deploy/compose.yaml under load: crashes, an upgrade, a restore (COMPOSE=podman-compose for Podman).
	$(BIN)/python -m tests.system.containers compose $(if $(COMPOSE),--compose '$(COMPOSE)') \
		$(if $(KEEP),--keep) $(if $(FROM),--previous $(FROM))

kubernetes: install  ## Test docs/kubernetes.md on a real cluster under load; needs root, Linux and micromamba.
	$(BIN)/python -m tests.system.containers kubernetes $(if $(KEEP),--keep)

sim: install  ## Run the power-loss simulations with SEEDS seeds (SEED=n for a single one).
	SIM_SEEDS=$(SEEDS) $(PYTEST_UNLIMITED) tests/simulation

sim-cluster: install  ## Simulate SEEDS whole clusters in JOBS processes, starting at seed FROM (PERMANENT=1 leaves links broken, BACKUP=1 adds continuous backup).
	PYTHONHASHSEED=0 $(BIN)/python -m tests.simulation.harness.cluster.cluster_run --seeds $(SEEDS) \
		--from $(or $(FROM),0) $(if $(JOBS),--jobs $(JOBS)) $(if $(PERMANENT),--permanent) $(if $(BACKUP),--backup)

histories: install  ## Run and replay SEEDS random programs on the SDK's event loop, starting at seed FROM.
	$(BIN)/python -m tests.sdk.random_program --seeds $(SEEDS) --from $(or $(FROM),0)

grow: install  ## Scale from one node to three, five and back to three under load and crashes, ROUNDS times.
	GROW_ROUNDS=$(ROUNDS) $(PYTEST_UNLIMITED) tests/system/process/test_growth.py

soak: $(if $(URLS),$(SERVER),install $(GROUP)-chaos)  ## Check for lost calls under load, on your own cluster (URLS=), or on a node (CLUSTER=1 for three) with faults, which needs root (MINUTES= RATE= SEED=).
	$(BIN)/python -m bench.soak $(addprefix --url ,$(URLS)) $(if $(CLUSTER),--cluster) \
		$(addprefix --minutes ,$(MINUTES)) $(addprefix --rate ,$(RATE)) $(addprefix --seed ,$(SEED))

soak-http: install  ## Send a million HTTP streams through one client and server.
	SOAK_STREAMS=1000000 $(PYTEST_UNLIMITED) tests/web -k soak
