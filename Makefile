# make setup | run | test | bench. Each sets up what is missing by itself.
DATA ?= $(HOME)/.local/share/fusefs
# A checkout that lies in ~/fusefs itself is not a place to mount on.
MOUNT ?= $(HOME)/fusefs$(if $(filter $(HOME)/fusefs,$(CURDIR)),-mount)
LONG ?=
SEED ?=
ONLY ?=
JSON ?=
README ?=
PYTEST_ARGS ?=
ifneq ($(filter-out 0,$(LONG)),)
# Long tests are expected to take long, and to print the stack of a thread that runs can crash Python 3.11.
export PYTEST_ADDOPTS += -o faulthandler_timeout=0
endif

.PHONY: setup run test bench clean

setup:
	@.ci/setup run

run: setup
	@mkdir -p "$(DATA)"
# A mount that a kill left there is not looked at, as -p would: it is dead, or waits for its servers. The command takes
# it away, keeps it, or says what is wrong.
	@{ mkdir -p "$$(dirname "$(MOUNT)")" && mkdir "$(MOUNT)"; } 2>/dev/null || :
	@exec .venv/bin/fusefs up "$(DATA)" --mount "$(MOUNT)" --welcome

test:
	@.ci/setup test
ifneq ($(PYTEST_ARGS),)
	@LONG="$(LONG)" SEED="$(SEED)" .venv/bin/python -m pytest $(PYTEST_ARGS)
else
	@LONG="$(LONG)" SEED="$(SEED)" .ci/test
endif

bench:
	@.ci/setup test
	@.venv/bin/python -m tests.bench$(if $(README),.readme) $(if $(ONLY),--only "$(ONLY)") $(if $(JSON),--json "$(JSON)")

clean:
	@rm -rf .venv build *.egg-info .mypy_cache .pytest_cache .hypothesis
