# make swarm     install into .venv, then train a small model with three peers on this machine
# make install   install only; after `git pull`, this completes an upgrade
# make test      check formatting, lint and types, and run the fast tests
# make test-all  also run the slow tests: real processes, the README and the tutorial
# make site      build the documentation into build/site, and check its links
# make docs      regenerate the reference pages, and the tables and charts of results
# make wire      regenerate peer/net/wire/ from proto/
# make lock      regenerate the hashed requirements of the container image
# make clean     remove .venv and all build output
#
# PYTHON=/path/to/python3.15 selects the interpreter; ARGS="--peers 2" is passed to `peer swarm`.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:

# The versions in constraints.txt have wheels for this Python. Debian installs the module ensurepip separately.
FITS = -c 'import ensurepip, sys; sys.exit(sys.version_info[:2] != (3, 15))'
IDENTIFY = -c 'import sys; print(sys.base_prefix, sys.version_info[:2])'
PYTHON ?= $(shell for p in .venv/bin/python python3 python3.15 "$$(uv python find --no-project 3.15 2>/dev/null)"; \
	do "$$p" $(FITS) 2>/dev/null && echo "$$p" && break; done)
VENV := .venv
BIN := $(VENV)/bin
ARGS ?=

# If EXPECTED_SKIPS is set to a regular expression, a test that is skipped for any other reason fails the run.
PYTEST := $(BIN)/pytest --no-loadscope-reorder -rfEs $(if $(EXPECTED_SKIPS),--expected-skips='$(EXPECTED_SKIPS)')

# The oldest protoc that pyproject.toml supports. Newer runtimes accept its output, but not vice versa.
PROTOC := grpcio-tools==1.86.1

.PHONY: swarm install test test-all test-release lint site docs wire lock clean
.PHONY: test-fast test-slow test-daemons test-portable test-all-virtual test-all-realtime

swarm: $(VENV)/installed
	@$(BIN)/peer swarm $(ARGS)

install: $(VENV)/installed

test: $(VENV)/installed-dev
	@$(MAKE) --no-print-directory -j 2 lint test-fast

test-fast: $(VENV)/installed-dev
	$(PYTEST) -n 2 --dist loadscope -m 'not slow'

test-slow: $(VENV)/installed-dev
	$(PYTEST) -n 2 --dist worksteal -m 'slow and not realtime and not release'

# The real-time tests that finish reliably on two cores: daemons, jobs, a ported script, NAT traversal, the dashboard and
# the emulated GPU.
test-daemons: $(VENV)/installed-dev
	$(PYTEST) -n 2 --dist loadgroup -m realtime -v \
		tests/lm/daemon/test_running_swarm.py tests/lm/daemon/test_processes.py tests/lm/daemon/test_nat_traversal.py \
		tests/monitoring/dashboard tests/distributed/test_jobs.py \
		tests/distributed/test_pytorch.py tests/organizing/test_runbook.py \
		'tests/scripts/test_scripts.py::test_two_peers_resume_and_end_on_one_model_that_beats_one_peer[lstm]' \
		tests/gpu/test_readme.py::test_three_peers_on_a_card_with_a_desktop_end_on_one_model

# Fast tests that need nothing of Linux: the arithmetic, checkpoints, TLS and gRPC, and whole peers of the library.
test-portable: $(VENV)/installed-dev
	$(PYTEST) -n 2 --dist loadscope -m 'not slow' tests/averaging/test_codec.py tests/replica/test_outer.py \
		tests/replica/checkpoints/test_checkpoint.py tests/replica/checkpoints/test_staging.py tests/run \
		tests/membership tests/net/test_tls.py tests/net/test_wire.py tests/library/test_swarm.py

# Real daemons keep training while a test waits for them, so they would slow down the tests that only compute.
# This takes long, so a part that fails does not keep the others from running.
test-all: lint
	@$(BIN)/python -m tests.support.leftovers \
		$(MAKE) --no-print-directory -j 1 -k test-all-virtual test-all-realtime

test-all-virtual: $(VENV)/installed-dev
	$(PYTEST) -n 2 --dist worksteal -m 'not realtime and not release'

test-all-realtime: $(VENV)/installed-dev
	$(PYTEST) -n 4 --dist loadgroup -m 'realtime and not release'

# The largest swarms and fresh examples for the property tests; then benchmarks, real models and containers, one by one.
test-release: $(VENV)/installed-dev
	$(PYTEST) -n 2 --dist worksteal -m '(release or hypothesis) and not realtime' --hypothesis-profile=full
	$(PYTEST) -m 'release and realtime'

lint: $(VENV)/installed-dev
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-cache --no-logo
	$(BIN)/mypy

site: $(VENV)/installed-dev
	PATH="$(abspath $(BIN)):$$PATH" NO_MKDOCS_2_WARNING=1 mkdocs build --strict

docs: $(VENV)/installed-dev
	$(BIN)/python -m docs.figures
	$(BIN)/python -m docs.reference
	$(BIN)/python docs/cli.py > docs/cli.md

# requirements.txt is resolved for macOS, where torch has no CUDA dependencies. The hashes cover all platforms.
LOCKED := uv pip compile -q -c constraints.txt --generate-hashes --python-version 3.15 --no-annotate --no-header

lock:
	$(PYTHON) -m venv --clear build/lock
	build/lock/bin/pip install -q uv
	{ echo "# Written by 'make lock' from constraints.txt: all that the image installs beside torch."; \
		MACOSX_DEPLOYMENT_TARGET=14.0 build/lock/bin/$(LOCKED) --python-platform aarch64-apple-darwin \
		--no-emit-package torch pyproject.toml; } > compose/requirements.txt
	{ echo "# Written by 'make lock' from constraints.txt: torch for CUDA, and all that it needs."; \
		echo torch | build/lock/bin/$(LOCKED) --python-platform x86_64-manylinux_2_28 -; } > compose/torch-cuda.txt

wire:
	$(PYTHON) -m venv --clear build/wire
	build/wire/bin/pip install -q $(foreach requirement,$(PROTOC),'$(requirement)')
	build/wire/bin/python -m grpc_tools.protoc -Ipeer/net/wire=proto \
		--python_out=. --pyi_out=. --grpc_python_out=. peer/net/wire/peer.proto

clean:
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# ------------------------------------------------------------------ the virtual environment

$(VENV)/installed: what := .
$(VENV)/installed-dev: what := .[dev]

# Both targets share one environment. It is updated when the dependencies change, and recreated if its pip is broken
# or if another Python is selected.
STALE := $(shell [ -d $(VENV) ] && [ "$$($(BIN)/python $(IDENTIFY) 2>&1)" != "$$("$(PYTHON)" $(IDENTIFY) 2>&1)" ] && echo stale)
.PHONY: stale

$(VENV)/installed $(VENV)/installed-dev: pyproject.toml constraints.txt $(STALE)
	@"$(PYTHON)" $(FITS) 2>/dev/null || { printf '%s\n' \
		"peerloom needs Python 3.15 with its module venv. Do one of the following, and run make again:" \
		"  anywhere, with docs.astral.sh/uv:      uv python install 3.15" \
		"  if apt has installed it without venv:  sudo apt-get install python3.15-venv" \
		"  if you have one that make cannot find: add PYTHON=/path/to/python3.15" >&2; exit 1; }
	@[ -z "$(STALE)" ] && $(BIN)/python -m pip --version >/dev/null 2>&1 || \
		"$$("$(PYTHON)" -c 'import sys; print(sys._base_executable)')" -m venv --clear $(VENV)
	@echo "installing into $(VENV) (the first installation downloads several gigabytes):"
	@$(BIN)/python -m pip install --disable-pip-version-check --no-input --progress-bar off \
		-c constraints.txt -e '$(what)' 2>&1 | tee $(VENV)/install.log | while read -r verb name rest; do \
		case "$$verb $$name" in \
			Collecting\ *) printf '%s ' "$${name%%[!A-Za-z0-9_.-]*}" ;; \
			Installing\ collected) printf '\nunpacking ... ' ;; \
		esac; done || { echo failed; grep -v '^WARNING' $(VENV)/install.log | tail -n 20; exit 1; } >&2
	@echo done
	@touch $(VENV)/installed $@
