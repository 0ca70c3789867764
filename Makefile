# Targets for developers and CI. Every target builds what it needs: the first one builds .venv, which takes a minute.

VENV := .venv
BIN := $(VENV)/bin
BASE := $(VENV)/.base
DEPS := $(VENV)/.deps
READY := $(VENV)/.ready
RIVALS := $(VENV)/.rivals
C_FILES := $(wildcard megalfs_ext/*.c megalfs_ext/*.h megalfs_ext/programs/*.c)
SCHEDULER := megalfs/engine/protocol megalfs/engine/swarm/core
COMPILED := $(C_FILES) $(wildcard $(SCHEDULER:=/*.py))
SIM_SEEDS ?= 300
FUZZ_SECONDS ?= 60
ROUNDS ?= 500
MINUTES ?= 60
SEED ?=
TEST ?=
SHORT ?=
PYTHONS ?=
BUILDAH ?= buildah
IMAGE_FLAGS ?=
VERSION = $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' megalfs/version.py)
TEST_WORKERS ?= 5
CHECKED := megalfs megalfs_ext tests bench scripts setup.py
# A working environment keeps its Python: `venv` over it would mix one interpreter with another's library.
MAKE_VENV := python=$$(scripts/bootstrap) && { $(BIN)/python -c 'import pip' 2>/dev/null || "$$python" -m venv $(VENV); }

# Tests and benches start hundreds of processes, and without bytecode each would compile all of megalfs again.
export PYTHONDONTWRITEBYTECODE :=

.DEFAULT_GOAL := help
.PHONY: help setup demo test test-real test-arm test-heavy test-nfs test-long check format reference wheels image joined-image bench bench-swarm bench-wide soak sim fuzz sanitize clean

help:  ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: $(READY)  ## .venv with megalfs, editable, and the tools that the other targets need

# Enough to run megalfs: no test tools, and the scheduler stays Python. An isolated build would install mypy for nothing.
$(BASE): pyproject.toml setup.py $(C_FILES)
	@echo "megalfs: making $(VENV)"
	@$(MAKE_VENV)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile 'setuptools>=84.2'
	@echo "megalfs: installing its libraries and compiling its kernels; this takes about a minute, once"
	@MEGALFS_PURE=1 $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --no-build-isolation \
		--config-settings editable_mode=compat --editable .
	@touch $@

$(DEPS): pyproject.toml setup.py
	@echo "megalfs: making $(VENV)"
	@$(MAKE_VENV)
	@MEGALFS_PURE=1 $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile \
		--config-settings editable_mode=compat --editable '.[dev]'
	@touch $@

# pip built the kernels only. This takes a minute, as it does after every change of the scheduler.
$(READY): $(DEPS) $(COMPILED)
	@echo "megalfs: compiling the kernels and the scheduler"
	@rm -f $(SCHEDULER:=/*.so)  # a stale module would hide its source
	@$(BIN)/python setup.py --quiet build_ext --inplace
	@for each in $(SCHEDULER:=/*.so); do [ ! -e "$$each" ] || touch "$$each"; done  # newer than their sources: see conftest.py
	@touch $@

# megalfs is installed already, so pip installs only the extra's packages.
$(RIVALS): $(DEPS)
	@echo "megalfs: installing the rivals that benches run"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check 'megalfs[bench]' \
		|| echo "megalfs: not all rivals can be installed here; each bench says what it skips"
	@touch $@

demo: $(or $(wildcard $(READY)),$(BASE))  ## a real model published, seeded by several nodes, pulled from all of them at once
	@$(BIN)/python scripts/demo.py

test: $(DEPS)  ## the test suite; TEST=path::name runs a part of it
	@scripts/install-test-tools & $(MAKE) -s $(READY) && wait  # one mostly unpacks, the other compiles one file
	$(BIN)/python -m pytest -q -n $(TEST_WORKERS) --dist loadfile --no-loadscope-reorder $(TEST)

test-real: $(READY)  ## tests against real servers and programs, old and new, which are fetched once; TEST= as for test
	$(BIN)/python -m pytest -q -n $(TEST_WORKERS) --dist loadfile --no-loadscope-reorder $(or $(TEST),tests/real)

test-arm: $(READY)  ## the build for aarch64 under qemu, on Debian for x86-64; needs root and micromamba; SHORT=1 runs CI's part
	PYTHON=$(BIN)/python scripts/arm build
	$(BIN)/python -m pytest -q -n 2 $(if $(SHORT),,-m '') $(or $(TEST),tests/arm)

test-heavy: $(READY)  ## tests with torch, Kubernetes or free-threaded Python, which they install once; TORCH_ENV= names an environment that has torch
	$(BIN)/python -m pytest -q $(or $(TEST),tests/heavy)

test-nfs: $(READY)  ## two hosts on a real NFS server, in User-mode Linux; needs root; TEST= as for test
	PYTHONPATH=tests $(BIN)/python tests/nfs/test_nfs.py
	tests/nfs/guest $(BIN)/python -m pytest -q -n 2 $(or $(TEST),tests/nfs)

test-long: soak sim fuzz  ## tests that are too slow for `make test`; takes hours
	$(BIN)/python -m pytest -q -m long -o norecursedirs='.*' --ignore tests/heavy --ignore tests/arm  # those of tests/real too

check: $(READY)  ## format, lint, types, layers
	$(BIN)/ruff format --check $(CHECKED)
	$(BIN)/ruff check $(CHECKED)
	$(BIN)/mypy
	$(BIN)/python -m pytest -q tests/test_layers.py

format: $(READY)  ## format the code, and apply the linter's automatic fixes
	$(BIN)/ruff format $(CHECKED)
	$(BIN)/ruff check --fix $(CHECKED)

reference: $(DEPS)  ## regenerate the pages on commands, settings and metrics in docs/reference
	$(BIN)/python scripts/reference.py

# These three are the steps of .github/workflows/release.yml.
wheels:  ## dist/: a tested wheel for the Python of .python-version, and one for aarch64; PYTHONS="3.14 arm" chooses
	@"$$(scripts/bootstrap)" -m venv .cache/wheels
	@.cache/wheels/bin/python -m pip install --quiet --disable-pip-version-check 'auditwheel>=6.8' 'patchelf>=0.19'
	@scripts/wheels .cache/wheels $(PYTHONS)

image:  ## dist/: the tested image for this processor; needs buildah
	$(BUILDAH) build $(IMAGE_FLAGS) -t megalfs -f deploy/Containerfile .
	container=$$($(BUILDAH) from --pull-never megalfs) && trap '$(BUILDAH) rm "$$container"' EXIT \
		&& $(BUILDAH) run "$$container" bash -s megalfs < scripts/try-installed
	mkdir -p dist && $(BUILDAH) push megalfs "oci-archive:dist/image-$$(uname -m).tar"

joined-image:  ## dist/: one image for all processors, from the results of `make image` on each
	list=$$($(BUILDAH) manifest create "megalfs-$$$$") && trap '$(BUILDAH) manifest rm "$$list"' EXIT \
		&& for each in dist/image-*.tar; do $(BUILDAH) manifest add "$$list" "oci-archive:$$each" || exit 1; done \
		&& $(BUILDAH) manifest push --all "$$list" oci-archive:dist/megalfs-$(VERSION)-image.tar

bench: $(READY) $(RIVALS)  ## kernels, publish and pull beside their rivals: the tables in bench/
	$(BIN)/python bench/bench_kernels.py
	$(BIN)/python bench/bench_codec.py
	$(BIN)/python bench/bench_publish.py
	$(BIN)/python bench/bench_pull.py
	$(BIN)/python bench/bench_many.py
	$(BIN)/python bench/bench_hub_files.py
	$(BIN)/python bench/bench_dedup.py
	$(BIN)/python bench/bench_tls.py
	$(BIN)/python bench/bench_scheduler.py
	$(BIN)/python bench/bench_memory.py

bench-swarm: $(READY) $(RIVALS)  ## many receivers on shaped links, compared with the theoretical limit; needs root
	$(BIN)/python bench/bench_swarm.py
	$(BIN)/python bench/bench_cloud.py
	$(BIN)/python bench/bench_hub.py
	$(BIN)/python bench/bench_hub_lan.py
	$(BIN)/python bench/bench_growth.py
	$(BIN)/python bench/bench_members.py

bench-wide: $(READY) $(RIVALS)  ## each feature through each interface beside the plain tool, sorted by ratio; needs root
	$(BIN)/python bench/bench_wide.py
	$(BIN)/python bench/bench_versions.py
	$(BIN)/python bench/bench_lfs.py forge forge-small forge-large
	$(BIN)/python bench/bench_catalogs.py
	$(BIN)/python bench/bench_s3.py
	$(BIN)/python bench/bench_step.py

sim: $(READY)  ## SIM_SEEDS simulated swarms with loss and crashes; then 64, 1,000 and 10,000 nodes (half an hour)
	SIM_SEEDS=$(SIM_SEEDS) $(BIN)/python -m pytest -q $(wildcard tests/*/*/core/test_sim*.py tests/*/core/test_sim*.py) tests/engine/swarm/core/test_gateways.py tests/engine/pull/test_growing.py
	$(BIN)/python bench/sim.py

soak: $(READY)  ## ROUNDS of kill -9 at random moments, random walks of users, then MINUTES of a cluster with random faults; SEED repeats a run
	$(BIN)/python tests/soak/soak.py --rounds $(ROUNDS) $(if $(SEED),--seed $(SEED))
	$(BIN)/python tests/soak/directories.py $(if $(SEED),--seed $(SEED))
	$(BIN)/python tests/soak/models.py $(if $(SEED),--seed $(SEED))
	$(BIN)/python tests/soak/kept.py $(if $(SEED),--seed $(SEED))
	$(BIN)/python tests/soak/lfs.py $(if $(SEED),--seed $(SEED))
	$(BIN)/python tests/soak/repositories.py $(if $(SEED),--seed $(SEED))
	$(BIN)/python tests/soak/checkpoints.py $(if $(SEED),--seed $(SEED))
	$(BIN)/python tests/soak/uploads.py $(if $(SEED),--seed $(SEED))
	$(BIN)/python tests/soak/cluster.py --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

fuzz: $(READY)  ## every parser on random input, FUZZ_SECONDS each
	@for target in tests/fuzz/fuzz_*.py; do \
		echo "$$target"; PYTHONPATH=tests $(BIN)/python "$$target" --seconds $(FUZZ_SECONDS) || exit 1; done

sanitize: $(READY)  ## the kernels' tests under ASan and UBSan, in a build of their own
	PYTHON=$(BIN)/python sh tests/sanitize.sh

clean:  ## remove build products; .venv and .cache stay
	rm -rf build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find megalfs megalfs_ext -name '*.so' -delete; rm -f megalfs_ext/agent-starter $(READY) $(BASE)
	find megalfs megalfs_ext tests bench scripts -name __pycache__ -type d -prune -exec rm -rf {} +
