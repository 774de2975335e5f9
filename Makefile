# `make run` starts a cluster, `make test` runs the quick tests, `make verify` runs checks, and `make fix` reformats.
PY := .venv/bin/python
DATA ?= ./data

COUNTS ?= ./counts
LOGS ?= $(CURDIR)-release-check
SEED ?= 1
PROFILE ?= long
REPORT = $(PY) -m tests.sim.report $(COUNTS) --html $(COUNTS)/report.html
# `make test test-integration` collects the tests once, and runs both tiers together.
BOTH_TIERS := $(and $(filter test,$(MAKECMDGOALS)),$(filter test-integration,$(MAKECMDGOALS)))

.PHONY: help run docs docs-serve compiled wheel try-wheel release release-check test test-integration test-compiled test-pythons verify fix golden protos blocking bench test-long sim campaign nightly report setup setup-dev clean

help: ## List the targets
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 14

setup: ## Create .venv with the runtime dependencies
	@scripts/setup run

setup-dev: ## Create .venv with the development dependencies
	@scripts/setup dev

run: setup ## Start a three-member cluster on loopback, with data in ./data
	@if scripts/compile --check; then export PYTHONPATH="$(CURDIR)/build/compiled" PYTHONSAFEPATH=1; fi; \
	  exec .venv/bin/kvstore local --nodes 3 --data $(DATA)

compiled: setup-dev ## Optional: compile the hot paths for `make run` (15 minutes on a slow host; 20 to 40% more key-value requests)
	@scripts/compile

wheel: setup-dev ## Build the compiled wheel for this platform and Python, and its SBOM, in dist (15 minutes on a slow host)
	@scripts/compile --wheel
	@PYTHONWARNINGS=ignore .venv/bin/cyclonedx-py requirements requirements-run.lock --pyproject pyproject.toml --output-reproducible \
	  -o dist/kvstore.cdx.json
	@ls dist/kvstore-*.whl dist/kvstore.cdx.json

try-wheel: wheel ## Install the wheel into a fresh environment and smoke-test it (1 minute after `make wheel`)
	@scripts/try-package

release: setup-dev ## Build and test all release artifacts in dist/release, for every installed Python (30 minutes)
	@scripts/release

release-check: setup-dev ## Run or resume every check of a release (many hours); accepts STAGES, MINUTES and LOGS
	@scripts/install-test-tools
	$(PY) -m tests.release.check --logs "$(LOGS)" $(if $(MINUTES),--minutes $(MINUTES)) $(STAGES)

test: setup-dev ## Run the quick tests of every suite; PAUSES=10 pauses tests and members about every 10 s
	@TIER=$(if $(BOTH_TIERS),all,quick) scripts/test

test-integration: setup-dev ## Run the other regular tests (see `nightly` for the long campaigns); accepts PAUSES
	@$(if $(BOTH_TIERS),true,TIER=integration scripts/test)

test-compiled: compiled ## Run the tests of the compiled modules against the compiled build (a few minutes); accepts QUICK=1
	@scripts/test-compiled

test-pythons: setup-dev ## Run tests in a fresh environment for each supported Python (30 minutes each)
	@scripts/test-pythons

test-long: setup-dev ## Run the tests marked slow: long campaigns and check perf (over an hour)
	$(PY) -m pytest -m slow --timeout 1800

sim: setup-dev ## Replay one simulator seed: make sim SEED=7 [PROFILE=short] [SIM="--log --upto 900"]
	$(PY) -m tests.sim.run --seed $(SEED) --profile $(PROFILE) $(SIM)

campaign: setup-dev ## Run all nightly stages from scratch to completion (hours), with results in ./counts
	@rm -rf $(COUNTS)
	$(PY) -m tests.sim.nightly --counts $(COUNTS); status=$$?; $(REPORT) --title "Campaign"; exit $$status

nightly: setup-dev ## Run or resume the nightly stages for MINUTES (default 90); select some with STAGES="seeds fuzz"
	$(PY) -m tests.sim.nightly --counts $(COUNTS) --minutes $(or $(MINUTES),90) $(STAGES); \
	  status=$$?; $(REPORT) --title "Nightly"; exit $$status

report: setup-dev ## Print the progress and results in ./counts, and write ./counts/report.html
	@$(REPORT)

verify: setup-dev ## Check formatting, lint, types, generated code and import layers, and run the quick tests
	@scripts/verify $(VERIFY)

fix: setup-dev ## Reformat the code and apply automatic lint fixes
	$(PY) -m ruff check --fix setup.py scripts packaging/client raft kvstore tests protos benchmarks examples deploy
	$(PY) -m ruff format setup.py scripts packaging/client raft kvstore tests protos benchmarks examples deploy

bench: compiled ## Compare with Consul, CoreDNS and etcd (up to 30 minutes, after `make compiled`); for one tool: make bench BENCH="etcd-tool --only put"
	$(PY) -m benchmarks $(or $(BENCH),comparison)

docs: setup ## Build the documentation site in build/site; fail on any warning
	@scripts/docs

docs-serve: setup ## Serve the documentation site at http://127.0.0.1:8000/
	@scripts/docs serve

golden: setup-dev ## Regenerate the golden files; review the diff before committing
	KVSTORE_GOLDEN=rewrite $(PY) -m pytest tests/golden

protos: setup-dev ## Regenerate kvstore/pb from protos/
	$(PY) protos/generate.py

blocking: setup-dev ## Regenerate the blocking client from the asyncio client
	$(PY) scripts/unasync.py

clean: ## Remove the virtual environment, build output and caches (not ./data)
	rm -rf .venv .pytest_cache .mypy_cache .ruff_cache build dist *.egg-info
