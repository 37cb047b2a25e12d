# `make help` lists the everyday targets, and docs/how-to/development.md all others.
PYTHON := .venv/bin/python
SEEDS ?= 200
N ?= 3
MINUTES ?= 30
ROUNDS ?= 50
ARGS ?=

# The tests start many Python processes. If this variable were set, each would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

# Tests often wait for other processes, so there are more workers than the two cores that they need.
WORKERS := 3
# Markers choose the tier of a test (pyproject.toml). The static tests run in `make check`.
PYTEST := PYTHONHASHSEED=0 $(PYTHON) -m pytest -q --ignore=tests/static --durations=10

# `make test` needs none of these packages. libfaketime sets wrong clocks, and systemd checks the unit.
SYSTEM_PACKAGES := chromium-headless-shell fonts-dejavu-core libfaketime prometheus nginx-light haproxy pgbouncer systemd
# The sources of moves have these locales.
LOCALES := de_DE.UTF-8 de_DE.ISO-8859-1 en_US.UTF-8
# These compile the nodes, and run the peer of the benchmarks.
BENCH_PACKAGES := gcc libc6-dev postgresql-15
CONTAINER_PACKAGES := podman runc netavark aardvark-dns iptables debootstrap
JDBC_PACKAGES := default-jdk-headless libpostgresql-jdbc-java
HOSTS_PACKAGES := iproute2 nftables tcpdump e2fsprogs

.PHONY: grow move hosts help up compiled demo test test-long fuzz check sim kill atomic-kill django-tests chaos histories \
	noisy-neighbor failover soak bench capacity analytics coordination leases django-suite sql-random sql-logic sql-django \
	tpcc tpch drill reset fresh image venv packages protocol-fuzz large-dump large-cluster psycopg-suite sql-suites apps \
	test-e2e test-system test-tools locales bench-packages long-packages pins coverage docs site reference

help:
	@echo "make up          start a cluster with its servers; Ctrl-C stops them"
	@echo "make demo        run a bank on that cluster, kill a node, and verify the money"
	@echo "make reset       delete the cluster's data, after asking"
	@echo "make docs        serve the documentation, with search"
	@echo "make check       check style, types, layers and the docs"
	@echo "make test        run make check, and tests of every feature (ARGS=\"tests/nodes/core -x\")"
	@echo "make test-e2e    run the other short tests, most with real processes"
	@echo "make test-long   run load, long fault runs and mutants; needs root and over two hours"
	@echo "make fuzz        search for bugs with fresh seeds (MINUTES=10)"
	@echo "make bench       run the benchmarks beside PostgreSQL (ARGS=\"--only shop\")"
	@echo
	@echo "docs/how-to/development.md lists the targets for single faults, suites and measurements."

# This is separate from `venv`, so that `manage.py` is a direct child of make and gets its signals.
up: venv
	@$(PYTHON) manage.py up --with-parent

compiled: venv
	@nice $(PYTHON) -m nodes.compile

# The demo uses the cluster that `make up` started on the same data directory.
demo: venv
	@$(PYTHON) manage.py demo $(ARGS)

# So does this example. Spark has half a gigabyte, so it gets a folder of its own, and no other target needs it.
analytics: venv build/spark/installed
	@sh txstore/bootstrap.sh packages $(JDBC_PACKAGES)
	@PYTHONPATH=build/spark $(PYTHON) -m docs.examples.analytics --spark $(ARGS)

build/spark/installed: docs/examples/analytics/requirements.txt | venv
	@echo "Installing Spark into $(@D)"
	@rm -rf $(@D)
	@$(PYTHON) -m pip install --quiet --disable-pip-version-check --use-pep517 --no-deps --target $(@D) -r $<
	@touch $@

reference: venv
	@$(PYTHON) -m docs.generate

# The site's generator is large, so it gets an environment of its own, which no other target needs.
DOCS_VENV := build/docs-venv

docs: $(DOCS_VENV)/installed
	$(DOCS_VENV)/bin/zensical serve --dev-addr 127.0.0.1:8001 $(ARGS)

site: $(DOCS_VENV)/installed
	$(DOCS_VENV)/bin/zensical build --clean --strict

$(DOCS_VENV)/installed: docs/requirements.txt | venv
	@echo "Installing Zensical into $(@D)"
	@$(PYTHON) -m venv --clear $(@D)
	@$(@D)/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	@touch $@

# The nodes run interpreted, so that the verdict does not depend on an earlier `make compiled`.
# Collecting the tests caches their bytecode on the core that mypy leaves idle. Otherwise each worker would compile them.
test: test-tools
	$(PYTEST) --collect-only $(ARGS) >/dev/null 2>&1 & $(MAKE) --no-print-directory check; checked=$$?; wait; exit $$checked
	TXSTORE_INTERPRETED=1 $(PYTEST) -n $(WORKERS) -m "(smoke or not e2e) and not (slow or long or system)" $(ARGS)

test-e2e: test-tools
	TXSTORE_INTERPRETED=1 $(PYTEST) -n $(WORKERS) -m "(slow or e2e) and not (smoke or long or system)" $(ARGS)

# The report also comes if tests fail, as those may that count calls or memory.
coverage: test-tools
	rm -rf build/coverage
	TXSTORE_INTERPRETED=1 PYTHONHASHSEED=0 $(PYTHON) -m coverage run -m pytest -q --ignore=tests/static \
		-n $(WORKERS) -m "not long and not system" $(ARGS); tested=$$?; \
	$(PYTHON) -m coverage combine --quiet && $(PYTHON) -m coverage report && $(PYTHON) -m coverage html && exit $$tested

test-system: packages test-tools
	TXSTORE_INTERPRETED=1 $(PYTEST) -n $(WORKERS) -m "system and not long" $(ARGS)

# In the first part, the workers take files as they come. pytest exits with 5 if ARGS select no test of one part.
test-long: packages long-packages test-tools compiled
	$(PYTEST) -n 4 --dist loadfile -m "long and not (alone or background or fuzz)" $(ARGS); together=$$?; \
	$(PYTEST) -n 2 --dist loadgroup -m "alone or background" $(ARGS); case $$together$$? in 00 | 05 | 50) ;; *) exit 1 ;; esac

fuzz: MINUTES = 10
fuzz: locales test-tools
	@end=$$(($$(date +%s) + 60 * $(MINUTES))); while :; do \
		seed=$$(shuf -i 1000000-999999999 -n 1); echo "A round with the seed $$seed"; \
		$(PYTEST) -n $(WORKERS) -m fuzz --seed $$seed $(ARGS) || exit 1; \
		[ $$(date +%s) -lt $$end ] || break; \
	done

check: test-tools
	$(PYTHON) -m ruff check .
	$(PYTHON) -m ruff format --check .
	.venv/bin/lint-imports --no-cache
	$(PYTHON) -m mypy & $(PYTHON) -m pytest -q tests/static; static=$$?; wait $$! && exit $$static

sim: test-tools
	$(PYTHON) -m tests.nodes.core.contract --seeds $(SEEDS)
	$(PYTHON) -m tests.sim --seeds $(SEEDS)

hosts: packages test-tools
	@sh txstore/bootstrap.sh packages $(HOSTS_PACKAGES)
	$(PYTHON) -m tests.e2e.hosts $(ARGS)

grow: test-tools
	$(PYTHON) -m tests.e2e.grow $(ARGS)

move: bench-packages test-tools compiled
	$(PYTHON) -m tests.e2e.moving $(ARGS)

kill: test-tools
	$(PYTHON) -m tests.e2e.faults.kill --rounds $(N)

atomic-kill: ROUNDS = 25
atomic-kill: test-tools
	$(PYTHON) -m tests.e2e.databases.atomic_kill --rounds $(ROUNDS)

django-tests: test-tools
	$(PYTHON) -m tests.e2e.databases.atomic_django

apps: test-tools compiled
	$(PYTHON) -m tests.apps $(APPS) $(ARGS)

django-suite: test-tools compiled
	$(PYTHON) -m tests.e2e.sql.django.django_suite $(MODULES) $(ARGS)

psycopg-suite: test-tools
	$(PYTHON) -m tests.e2e.sql.tools.psycopg_suite $(SOURCE)

chaos: MINUTES = 10
chaos: packages test-tools
	$(PYTHON) -m tests.e2e.faults.chaos --minutes $(MINUTES)

leases: test-tools
	$(PYTHON) -m tests.e2e.faults.leases $(ARGS)

histories: ROUNDS = 10
histories: test-tools
	$(PYTHON) -m tests.e2e.faults.histories --rounds $(ROUNDS)

# ONLY is a comma-separated list of attacks. EACH=1 runs them one at a time.
noisy-neighbor: test-tools compiled
	$(PYTHON) -m tests.e2e.noisy_neighbor $(if $(ONLY),--only $(ONLY)) $(if $(EACH),--each) $(ARGS)

# By default, ten minutes of full load follow the rounds.
failover: MINUTES = 10
failover: test-tools
	$(PYTHON) -m tests.e2e.faults.failover --rounds $(ROUNDS) --minutes $(MINUTES)

drill: packages test-tools
	$(PYTHON) -m tests.e2e.drill $(ARGS)

soak: test-tools
	$(PYTHON) -m tests.e2e.faults.soak --minutes $(MINUTES)

sql-random: COUNT = 100000
sql-random: test-tools
	$(PYTHON) -m tests.nodes.sql.fuzz --count $(COUNT) $(if $(SEED),--seed $(SEED)) $(ARGS)

sql-suites: test-tools
	$(PYTHON) -m tests.nodes.sql.suites $(FILES) $(ARGS)

sql-logic: test-tools
	$(PYTHON) -m tests.nodes.sql.logic $(FILES)

sql-django: test-tools
	$(PYTHON) -m tests.nodes.sql.django_replay $(FILE)

protocol-fuzz: ROUNDS = 100000
protocol-fuzz: test-tools
	FUZZ_ROUNDS=$(ROUNDS) $(PYTHON) -m pytest -vs --timeout=0 tests/e2e/sql/access/test_access.py -k malformed

large-dump: test-tools compiled
	$(PYTHON) -m tests.e2e.sql.tools.large_dump $(ARGS)

large-cluster: test-tools compiled
	$(PYTHON) -m tests.e2e.large_cluster $(ARGS)

tpcc: test-tools
	$(PYTHON) -m tests.nodes.sql.tpc.c $(ARGS)

tpch: test-tools
	$(PYTHON) -m tests.nodes.sql.tpc.h $(ARGS)

bench: bench-packages test-tools compiled
	$(PYTHON) -m benchmarks $(ARGS)

capacity: test-tools compiled
	$(PYTHON) -m benchmarks.capacity $(ARGS)

coordination: test-tools compiled
	@sh txstore/bootstrap.sh packages etcd-server zookeeper
	@rm -rf build/coordination
	@$(PYTHON) -m pip install --quiet --no-deps --target build/coordination -r benchmarks/coordination/requirements.txt
	PYTHONPATH=build/coordination $(PYTHON) -m benchmarks.coordination $(ARGS)

reset: venv
	@$(PYTHON) manage.py reset

fresh: venv
	sh tests/e2e/fresh_root.sh

image: packages long-packages test-tools
	$(PYTEST) tests/e2e/containers $(ARGS)

venv:
	@sh txstore/bootstrap.sh venv requirements.txt

test-tools: venv
	@sh txstore/bootstrap.sh venv tests/requirements.txt
	@$(PYTHON) -m nodes install-postgres
	@$(PYTHON) -m tests.support.programs

PIN := .venv/bin/uv pip compile --quiet --universal --python-version $(file <.python-version) --generate-hashes --custom-compile-command "make pins"
pins: venv
	@$(PYTHON) -m pip install --quiet --disable-pip-version-check uv==0.14.1
	$(PIN) pyproject.toml --all-extras --output-file requirements.txt $(ARGS)
	$(PIN) --group test --constraints requirements.txt --output-file tests/requirements.txt $(ARGS)
	$(PIN) --group docs --output-file docs/requirements.txt $(ARGS)

# Python is checked first, so that nothing is installed on a machine that lacks it.
packages: locales
	@sh txstore/bootstrap.sh python
	@sh txstore/bootstrap.sh packages $(SYSTEM_PACKAGES)

locales:
	@sh txstore/bootstrap.sh packages locales
	@for name in $(LOCALES); do \
		[ "$$(LC_ALL=$$name locale charmap 2>/dev/null)" = $${name#*.} ] || localedef -i $${name%.*} -f $${name#*.} $$name || exit; \
	done

bench-packages:
	@sh txstore/bootstrap.sh packages $(BENCH_PACKAGES)

long-packages: bench-packages
	@sh txstore/bootstrap.sh packages $(CONTAINER_PACKAGES) $(HOSTS_PACKAGES) $(JDBC_PACKAGES)
