# `make help` lists the targets. CI runs the same ones (.ci/run).
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
# Which engine demo, sim and verify run: paxos or raft.
MODE ?= paxos
# An empty environment, then with the runtime dependencies, and then with the development tools too.
ENVIRONMENT := $(VENV)/.prepared
RUNTIME := $(VENV)/.runtime-installed
INSTALLED := $(VENV)/.installed
# The compiled wheel is rebuilt when a source changes. Its own virtual environment keeps it from shadowing edits.
DIST ?= dist
WHEEL := $(DIST)/.built
COMPILED_VENV ?= .venv-compiled
COMPILED := $(COMPILED_VENV)/.installed
# Use the same Python as .venv, if it exists, so that the two builds are comparable.
COMPILED_PYTHON = $(if $(wildcard $(BIN)/python),$(BIN)/python,$(PYTHON))
SOURCES = find paxoskv -type f ! -name '*.pyc'
WHEEL_IDENTITY = $(COMPILED_PYTHON) -c 'import os, sys; print(sys.base_prefix, sys.version, os.getenv("MYPYC_OPT_LEVEL", "2"), sys.argv[1])' \
	"$$($(SOURCES) | LC_ALL=C sort | cksum)"
# Make marks the environments that it creates, and empties or removes no others. The mark is a line in pyvenv.cfg, so
# running `python -m venv` on the same directory makes the environment the user's.
OWN_MARK := created-by = paxoskv Makefile
IS_OWN = grep -qsx '$(OWN_MARK)' $(1)/pyvenv.cfg
IS_SUPPORTED = $(1) -c 'import sys; sys.exit(sys.version_info < (3, 15))'
IDENTIFY = $(1) -c 'import sys; print(sys.base_prefix, sys.version)' 2>/dev/null
# Takes a Python and a directory. An existing environment is used as it is, unless make created it for another Python.
PREPARE_VENV = if [ -f $(2)/pyvenv.cfg ] && ! $(call IS_OWN,$(2)); then \
		$(call IS_SUPPORTED,$(2)/bin/python) && $(2)/bin/python -c 'import pip' 2>/dev/null \
		|| { echo "$(2) needs Python 3.15 or later, and pip; remove it, or choose another directory, as in make VENV=.build/venv"; exit 1; }; \
		echo "using the existing environment $(2)"; \
	elif [ ! -f $(2)/pyvenv.cfg ] || [ "$$($(call IDENTIFY,$(1)))" != "$$($(call IDENTIFY,$(2)/bin/python))" ]; then \
		$(call IS_SUPPORTED,$(1)) || { echo "paxoskv needs Python 3.15 or later; run make PYTHON=python3.15"; exit 1; }; \
		[ ! -f $(2)/pyvenv.cfg ] || { echo "replacing $(2), which make created with another Python"; rm -rf $(2); }; \
		[ -z "$$(ls -A $(2) 2>/dev/null)" ] || { echo "$(2) is neither empty nor a virtual environment"; exit 1; }; \
		trap 'rm -rf $(2); exit 130' INT TERM; \
		$(1) -m venv $(2) && echo '$(OWN_MARK)' >>$(2)/pyvenv.cfg \
		|| { rm -rf $(2); echo "$(1) cannot create virtual environments; it needs the modules venv and ensurepip"; exit 1; }; \
	fi

# Install by path. The setuptools import finder ranks below the working directory, where a clone named paxoskv
# would shadow the package.
EDITABLE := --config-settings editable_mode=compat --editable
# More than four workers contend for the disk. tests/harness/scheduling.py groups the tests. Stopping after ten
# failures keeps the log readable.
PARALLEL = --numprocesses auto --maxprocesses 4 --dist loadgroup --no-loadscope-reorder --maxfail 10 \
	--cpu-times=$(VENV)/cpu-times-$@.json

STATIC_LOG := $(VENV)/lint-and-types.log
LOWEST_VENV := $(VENV)/lowest
FUZZ_PYTHON ?= python3.14
FUZZ_VENV := .build/fuzz
SPEC_VENV ?= .build/spec
SPEC_INSTALLED := $(SPEC_VENV)/.installed
DOCS_INSTALLED := $(VENV)/.docs-installed
ESLINT := tests/eslint/node_modules/.bin/eslint

.PHONY: help bytecode install demo test test-all test-extended test-slow test-long test-ci test-release test-lowest lint types lint-and-types pytest \
	record-times has-release-tools \
	spec spec-if-changed fuzz sim verify agreement bench lint-js compare can-compile wheel client-wheel compiled test-compiled test-compiled-short docs test-docs test-hosts test-machine test-kubernetes test-libraries test-applications soak clean

help:
	@echo "make install       install paxoskv and its tools into $(VENV); other targets do this as needed"
	@echo "make demo          run three nodes under load, pause one, kill one, and check that nothing is lost"
	@echo "make test          run lint, type checks and the quick tests in parallel"
	@echo "make test-ci       run CI's longer tests: each guarantee, the safety rules and stored data (also: test-extended)"
	@echo "make test-slow     run the tests that CI leaves to a release, such as the long searches"
	@echo "make test-long     run test-ci and test-slow together; TESTS=PATH narrows any of these targets"
	@echo "make test-all      run test and test-long"
	@echo "make record-times  measure the quick tests, or all in TESTS=PATH, and update the list of long cases"
	@echo "make test-release  run each stage of a release that has not passed on these files; STAGES=NAME selects"
	@echo "make test-lowest   run the demo with the lowest declared version of every dependency"
	@echo "make test-compiled check that the compiled build behaves like the interpreted one"
	@echo "make test-hosts    run the network fault tests on hosts in network namespaces; needs root, iproute2 and nftables"
	@echo "make test-machine  follow the systemd guide and cut the power on an emulated machine; needs root and qemu"
	@echo "make test-kubernetes  build the image, and follow the Kubernetes and Compose guides; needs root and buildah"
	@echo "make test-libraries  run the Redis libraries in the manual's table through a gateway; needs Node.js, PHP and Ruby"
	@echo "make test-applications  run the manual's examples in Celery, APScheduler and Patroni; needs Redis and PostgreSQL"
	@echo "make docs          build the manual as a searchable site; open site/index.html"
	@echo "make test-docs     build the site, then check its links and its search in a browser"
	@echo "make lint-js       lint the dashboard and the tests' JavaScript; needs Node.js"
	@echo "make fuzz          fuzz each parser for ten minutes; needs Python 3.14"
	@echo "make sim           run 2,000 simulations with faults, and 1,000 with changes of members too, on all cores"
	@echo "make spec          prove the models with Ivy, and run their counterexamples"
	@echo "make verify        inject faults into a live cluster for a minute and check its history"
	@echo "make soak          run a cluster under load and faults for 30 minutes; report memory, descriptors and disk"
	@echo "make agreement     compare each checker with exhaustive search on 200,000 random histories"
	@echo "make bench         run the benchmarks of single layers; AGAINST=COMMIT compares with that commit"
	@echo "make compare       compare with etcd, ZooKeeper, Redis, Gryadka and PySyncObj (QUICK=1: 8 minutes)"
	@echo "make wheel         build the wheel for deployments into $(DIST)/, with the hot modules compiled; needs a C compiler"
	@echo "make compiled      install that wheel into $(COMPILED_VENV)"
	@echo "make client-wheel  build paxoskv-client, the clients without the server, into $(DIST)/"
	@echo "make clean         remove the virtual environments that make created, the site and caches"
	@echo "Add MODE=raft to demo, sim or verify for the Raft baseline."

$(ENVIRONMENT): pyproject.toml
	@$(call PREPARE_VENV,$(PYTHON),$(VENV))
	@touch $@

# `pip install .` replaces the editable install with a copy, which would hide later edits from the make targets.
.PHONY: not-editable
$(RUNTIME): $(ENVIRONMENT) $(if $(wildcard $(VENV)/lib/*/site-packages/__editable__.paxoskv-*.pth),,not-editable)
	@echo "installing paxoskv into $(VENV) ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check $(EDITABLE) .
	@touch $@

# The tests import little of these packages, so Python compiles and caches them on demand.
unexport PYTHONDONTWRITEBYTECODE
$(INSTALLED): $(RUNTIME)
	@echo "installing the development tools into $(VENV) ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile $(EDITABLE) '.[dev]'
	@touch $@

# Precompile bytecode. Outside make, many containers set PYTHONDONTWRITEBYTECODE, so a node would compile at each start.
bytecode: $(INSTALLED)
	@$(BIN)/python -m compileall -q paxoskv bench comparison

install: bytecode

demo: $(RUNTIME)
	@$(BIN)/python -m compileall -q paxoskv
	@$(BIN)/paxoskv demo --mode $(MODE)

# Lint and mypy run beside pytest. Their output is printed last, so that it does not mix with pytest's.
test: $(INSTALLED)
	@$(MAKE) --no-print-directory --keep-going --jobs 2 pytest lint-and-types; status=$$?; cat $(STATIC_LOG); exit $$status

lint-and-types: $(INSTALLED)
	@$(MAKE) --no-print-directory --keep-going lint types >$(STATIC_LOG) 2>&1

lint: $(INSTALLED)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

# Needs Node.js 26 or later, so it is not part of `make test`.
lint-js: $(ESLINT)
	$(ESLINT) -c tests/eslint/eslint.config.js paxoskv/server/monitoring/static tests/node_clients tests/libraries

$(ESLINT): tests/eslint/package-lock.json
	cd tests/eslint && npm ci --no-audit --no-fund

types: $(INSTALLED)
	$(BIN)/mypy
	MYPYPATH=spec $(BIN)/mypy --package tools

# tests/harness/tiers.py assigns the tiers. TESTS=PATH narrows each of these targets.
pytest: bytecode
	$(BIN)/python -m pytest $(PARALLEL) -m quick $(TESTS)

test-ci: bytecode
	$(BIN)/python -m pytest $(PARALLEL) -m extended $(TESTS)

test-extended: test-ci

test-slow: bytecode
	$(BIN)/python -m pytest $(PARALLEL) -m slow $(TESTS)

# One run for both tiers saves a collection, and lets the workers finish together.
test-long: bytecode
	$(BIN)/python -m pytest $(PARALLEL) -m "not quick" $(TESTS)

test-all: test test-long

# New and renamed tests are quick, so by default only that tier is measured.
record-times: bytecode
	$(BIN)/python -m pytest $(PARALLEL) --record-times $(or $(TESTS),-m quick)

# These programs are checked first, because a test that needs one may come an hour into the run.
RELEASE_PROGRAMS := curl haproxy jq nginx node npm php prometheus promtool redis-cli redis-server ruby strace systemd-analyze
test-release: $(INSTALLED) $(if $(STAGES),,has-release-tools)
	@$(BIN)/python tests/release_stages.py $(STAGES)

has-release-tools: can-compile
	@missing=$$(for program in $(RELEASE_PROGRAMS); do command -v $$program >/dev/null || printf ' %s' $$program; done); \
		[ -z "$$missing" ] || { echo "test-release needs these programs on the PATH:$$missing; .ci/run and make test-libraries list the packages"; exit 1; }

# These tests mostly wait for slow links and timeouts, so two run at a time. The one that bounds latency runs alone.
test-hosts: bytecode
	$(BIN)/python -m pytest --numprocesses 2 tests/hosts -k "not without_a_stall"
	$(BIN)/python -m pytest tests/hosts -k without_a_stall --capture no

# Emulation is slow, and the first run downloads Debian, so a test gets longer before it counts as hung.
test-machine: bytecode
	$(BIN)/python -m pytest tests/machine --capture no --verbose -o faulthandler_timeout=3600

# These tests mostly wait, so three run at a time. The first run builds two images and downloads Kubernetes, so a test
# gets longer before it counts as hung.
test-kubernetes: bytecode
	$(BIN)/python -m pytest $(or $(TESTS),tests/kubernetes) --numprocesses 3 --verbose -o faulthandler_timeout=3600

# The first run installs the Node.js and Python libraries into .build/libraries.
test-libraries: bytecode
	$(BIN)/python -m pytest $(or $(TESTS),tests/libraries)

# The first run installs the three programs into .build/applications.
test-applications: bytecode
	$(BIN)/python -m pytest $(or $(TESTS),tests/applications)

test-lowest: bytecode
	$(BIN)/python tests/lowest_versions.py $(LOWEST_VENV)

# Use the faster compiled build (`make compiled`) if it is up to date.
# The second command's runs change the members as well.
sim: $(RUNTIME)
	@if $(MAKE) --question --no-print-directory $(COMPILED) 2>/dev/null; then bin=$(COMPILED_VENV)/bin; else bin=$(BIN); fi; \
	set -ex; \
	$$bin/paxoskv simulate --mode $(MODE) --seeds 0:2000; \
	$$bin/paxoskv simulate --mode $(MODE) --moves --seeds 0:1000

# Ivy's only wheel is tagged for Python 3.10 on x86-64 Linux, because of native programs that the checks do not use.
# Its first import generates parser tables, which parallel workers must not do at the same time.
$(SPEC_INSTALLED): spec/requirements.txt spec/requirements-ivy.txt
	@$(call PREPARE_VENV,$(PYTHON),$(SPEC_VENV))
	@echo "installing Ivy and Z3 into $(SPEC_VENV) ..."
	@$(SPEC_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --requirement spec/requirements.txt
	@$(SPEC_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --requirement spec/requirements-ivy.txt \
		--no-deps --only-binary :all: --python-version 3.10 --platform manylinux1_x86_64 --upgrade \
		--target "$$($(SPEC_VENV)/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"
	@$(SPEC_VENV)/bin/python -W ignore -c 'import runpy; runpy.run_path("spec/tools/ivy_check.py")' >/dev/null
	@touch $@

# spec/checked.sha256 records the files that last passed all checks. TESTS=ARGUMENTS runs only some, and records nothing.
SPEC_DIGESTS = find spec -type f ! -path '*/.*' ! -name '*.pyc' ! -name checked.sha256 | LC_ALL=C sort | xargs sha256sum
spec: $(SPEC_INSTALLED)
	@digests=$$($(SPEC_DIGESTS)); \
	PYTEST_ADDOPTS= $(SPEC_VENV)/bin/python -P -m pytest --numprocesses auto --maxprocesses 4 $(or $(TESTS),spec) \
	$(if $(TESTS),,&& echo "$$digests" >spec/checked.sha256)

spec-if-changed:
	@if $(SPEC_DIGESTS) | cmp -s - spec/checked.sha256; then echo "spec/ has not changed since it was last checked"; \
	else $(MAKE) --no-print-directory spec; fi

verify: $(RUNTIME)
	$(BIN)/paxoskv verify --mode $(MODE) --duration 60

soak: bytecode
	$(BIN)/python -m bench.soak

# The site is built from Markdown, so it needs neither paxoskv nor its dependencies.
$(DOCS_INSTALLED): $(ENVIRONMENT)
	@echo "installing Sphinx into $(VENV) ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile \
		$$($(BIN)/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["docs"])')
	@touch $@

docs: $(DOCS_INSTALLED)
	@rm -rf site
	$(BIN)/python docs/build.py site
	@echo "open site/index.html"

test-docs: $(INSTALLED) docs
	PAXOSKV_SITE=site $(BIN)/python -m pytest tests/docs/site

# atheris has no build for Python 3.15, so the parsers are fuzzed on 3.14, from the working tree.
fuzz:
	@[ -x $(FUZZ_VENV)/bin/pip ] || $(FUZZ_PYTHON) -m venv $(FUZZ_VENV) \
		|| { echo "atheris needs Python 3.14; put python3.14 on the PATH, or set FUZZ_PYTHON"; exit 1; }
	@$(FUZZ_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --ignore-requires-python $(EDITABLE) . atheris
	$(FUZZ_VENV)/bin/python -m tests.fuzz

agreement: $(INSTALLED)
	cd tests && "$(abspath $(BIN))/python" -m check.key_value.test_agreement 0 200000
	cd tests && "$(abspath $(BIN))/python" -m check.transactions.test_agreement 0 200000
	cd tests && "$(abspath $(BIN))/python" -m check.elements.test_agreement 0 100000
	cd tests && "$(abspath $(BIN))/python" -m check.elements.test_total_queue 0 200000

bench: $(INSTALLED)
	$(BIN)/python -m bench.run $(if $(AGAINST),--against $(AGAINST))

compare: $(INSTALLED)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check $(EDITABLE) '.[compare]'
	$(BIN)/python -m comparison $(if $(QUICK),--quick)
	$(if $(QUICK),,$(BIN)/python -m comparison --scenario workers)
	$(if $(QUICK),,$(BIN)/python -m comparison --scenario faults)

can-compile:
	@command -v $${CC:-cc} >/dev/null && $(COMPILED_PYTHON) -c 'import os, sysconfig; raise SystemExit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))' \
		|| { echo "compiling needs a C compiler and the headers of $(COMPILED_PYTHON); on Debian, the compiler is in gcc and libc6-dev"; exit 1; }

# Also rebuilt when the Python version, the optimisation level or the list of sources changes.
wheel:
	@[ -f $(DIST)/paxoskv-*.whl ] && [ "$$(cat $(WHEEL) 2>/dev/null)" = "$$($(WHEEL_IDENTITY))" ] || rm -f $(WHEEL)
	@$(MAKE) --no-print-directory --silent $(WHEEL)
	@ls $(DIST)/paxoskv-*.whl

# The stamp is written first, so that a source edited during the build is newer. mypy needs the types of the packages
# that compiled modules import, and its own cache, because `make types` may run concurrently.
$(WHEEL): pyproject.toml setup.py Makefile $(shell $(SOURCES))
	@$(MAKE) --no-print-directory can-compile
	@rm -rf build $@ $(DIST)/paxoskv-*.whl
	@echo "installing mypyc into build/venv ..."
	@$(call PREPARE_VENV,$(COMPILED_PYTHON),build/venv)
	@$(WHEEL_IDENTITY) >build/stamp
	@build/venv/bin/python -m pip install --quiet --disable-pip-version-check --no-compile 'setuptools>=84.2.1' 'mypy==2.5.0' msgspec aiosqlite aiohttp cryptography prometheus-client zlib-ng
	@echo "building the wheel, which takes a few minutes ..."
	@PAXOSKV_COMPILE=1 MYPY_CACHE_DIR=build/mypy build/venv/bin/python -c 'from setuptools.build_meta import build_wheel; build_wheel("$(DIST)", {"quiet": "1"})'
	@mv build/stamp $@
	@rm -rf build

client-wheel: $(ENVIRONMENT)
	@rm -f $(DIST)/paxoskv_client-*.whl
	@$(BIN)/python -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir $(DIST) ./paxoskv-client
	@ls $(DIST)/paxoskv_client-*.whl

compiled: wheel
	@$(MAKE) --no-print-directory --silent $(COMPILED)

$(COMPILED): $(WHEEL)
	@echo "installing the wheel into $(COMPILED_VENV) ..."
	@$(call PREPARE_VENV,$(COMPILED_PYTHON),$(COMPILED_VENV))
	@$(COMPILED_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --force-reinstall --no-deps $(DIST)/paxoskv-*.whl
	@$(COMPILED_VENV)/bin/python -m pip install --quiet --disable-pip-version-check "$$(ls $(DIST)/paxoskv-*.whl)[dev]"
	@touch $@
	@$(COMPILED_VENV)/bin/paxoskv --version

# PYTHONSAFEPATH makes the tests import the installed build instead of the working directory.
COMPILED_PYTEST = PYTHONSAFEPATH=1 $(COMPILED_VENV)/bin/python -m pytest -o pythonpath=tests --real-start $(PARALLEL)

# tests/compiled compares the simulators' traces and injects faults into live clusters. The rest covers the server.
test-compiled-short: $(INSTALLED) compiled
	PAXOSKV_COMPILED=$(COMPILED_VENV)/bin/python $(BIN)/python -m pytest tests/compiled
	$(COMPILED_PYTEST) tests/server/test_cluster.py tests/server/test_raft.py tests/frontends/redis/test_cluster.py \
		tests/frontends/redis/test_parser.py tests/runtime/test_journald.py tests/storage/journal tests/wire \
		-m "not interpreted"

test-compiled: test-compiled-short
	$(COMPILED_PYTEST) tests/server tests/runtime tests/frontends tests/storage tests/core/cluster/test_id_agreement.py tests/tools/local \
		tests/cli/data/test_ttl_and_scan.py -m "not interpreted"

clean:
	@for each in $(wildcard $(VENV) $(COMPILED_VENV)); do \
		if $(call IS_OWN,$$each); then rm -rf $$each; else echo "keeping $$each, which may be your own; to remove it: rm -r $$each"; fi; \
	done
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis .build/release .build/libraries .build/applications .build/unoptimised .build/spec $(FUZZ_VENV) build dist site *.egg-info
