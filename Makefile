# `make help` lists the commands; README.md and docs/how-to/development.md explain them.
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

# The tests need PostgreSQL (as a peer and for Django), Redis (as the broker), bubblewrap (sandboxes for the compose
# services), curl, strace (to see what reached the disk), a browser, libfaketime (wrong clocks), a
# compiler for the nodes, Prometheus, Alertmanager, nginx, HAProxy, and systemd (to check the unit).
JDBC_PACKAGES := default-jdk-headless libpostgresql-jdbc-java
TEST_PACKAGES := postgresql-15 redis-server bubblewrap curl strace chromium-headless-shell fonts-dejavu-core \
	libfaketime gcc python3-dev prometheus prometheus-alertmanager nginx-light openssl haproxy systemd
HOSTS_PACKAGES := iproute2 nftables tcpdump

.PHONY: grow hosts help up compiled demo test test-long fuzz check sim kill atomic-kill django-tests chaos histories \
	noisy-neighbor failover soak bench capacity analytics coordination leases django-suite sql-random sql-logic sql-django \
	tpcc tpch drill reset fresh image venv packages protocol-fuzz large-dump large-cluster psycopg-suite sql-suites apps

help:
	@echo "Every day:"
	@echo "make up             start the cluster, the web server, the SQL server and Celery; Ctrl-C stops them"
	@echo "make demo           run a bank on the running cluster, kill a node, and verify the money (ARGS=\"--seconds 60\")"
	@echo "make check          check style, types, house rules and the docs"
	@echo "make test           check a commit as CI does, within 15 minutes; installs what the tests need"
	@echo "make reset          delete the data directory, after asking"
	@echo
	@echo "Examples and benchmarks:"
	@echo "make compiled       compile the nodes for their next start; needs gcc and python3-dev"
	@echo "make analytics      compute over one snapshot of the running cluster with Arrow, MapReduce and Spark; installs Spark"
	@echo "make bench          run the benchmarks, side by side with PostgreSQL (ARGS=\"--only shop\")"
	@echo "make capacity       measure the work of the busiest node, with 3 to 50 nodes"
	@echo "make coordination   measure locks and notifications beside etcd and ZooKeeper; needs root to install them"
	@echo "make tpcc           run TPC-C's transactions, and check its consistency conditions (ARGS=\"--warehouses 2\")"
	@echo "make tpch           compare the results of TPC-H's queries with PostgreSQL's (ARGS=\"--scale 0.01\")"
	@echo
	@echo "Longer tests:"
	@echo "make test-long      run load, long fault runs, full matrices, mutants, compiled nodes and the image; it takes over an hour"
	@echo "make fuzz           search for bugs with fresh seeds (MINUTES=10)"
	@echo "make sim            run the deterministic simulators of one log and of a whole cluster (SEEDS=200)"
	@echo "make protocol-fuzz  send malformed messages to the SQL server (ROUNDS=100000)"
	@echo "make large-dump     move a million rows in and out with pg_dump and pg_restore (ARGS=\"--rows 100000\")"
	@echo "make large-cluster  measure restart, replacement, backup and restore with ten million rows (ARGS=\"--rows 100000\")"
	@echo "make fresh          run make up and make test in a new Debian root; needs root and debootstrap"
	@echo "make image          build and run the files in docker/ without Docker; needs root and debootstrap"
	@echo
	@echo "Fault injection:"
	@echo "make hosts          follow the guide for three hosts, and kill, cut off and destroy them (ARGS=--once); needs root"
	@echo "make grow           grow to 7 nodes and 24 shards and shrink again, under an application and kills (ARGS=\"--mib 100\")"
	@echo "make kill           move money while nodes are killed (N=3 rounds)"
	@echo "make atomic-kill    run distributed_atomic while programs and PostgreSQL servers are killed (ROUNDS=25)"
	@echo "make failover       measure failover time, and count needless elections (ROUNDS=50 MINUTES=10)"
	@echo "make histories      run the self-check's workloads under faults, and check their histories (ROUNDS=10)"
	@echo "make leases         pause holders of a lock, and kill the beat that leads (ARGS=\"--pauses 200 --kills 50\")"
	@echo "make chaos          move money while disks, clocks, credentials and connections fail (MINUTES=10); needs root"
	@echo "make drill          cause six faults under load, and show what reports each first (ARGS=\"--steady 60\"); needs root"
	@echo "make noisy-neighbor run 32 attackers for a minute, and measure what others notice (ONLY=logins,wounds EACH=1)"
	@echo "make soak           check that memory and disk use stay flat under full load (MINUTES=30)"
	@echo
	@echo "Compatibility with PostgreSQL and Django:"
	@echo "make apps           run applications for PostgreSQL here and on PostgreSQL, and compare (APPS=\"hordak oscar\")"
	@echo "make sql-random     compare random queries and writes with PostgreSQL (COUNT=100000 SEED=7)"
	@echo "make sql-suites     compare with PostgreSQL on its own regression and isolation suites (FILES=\"join nowait\")"
	@echo "make sql-logic      run SQLite's SQL logic tests on the store and on PostgreSQL (FILES=folder)"
	@echo "make sql-django     replay recorded statements of Django's tests on both (FILE=recorded.jsonl.xz)"
	@echo "make django-suite   run Django's own test suite here and on PostgreSQL, or some of it (MODULES=\"basic lookup\")"
	@echo "make django-tests   run Django's own transaction tests with distributed_atomic in place of atomic"
	@echo "make psycopg-suite  run psycopg's own test suite against the SQL server (SOURCE=its checkout)"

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

# The nodes run interpreted, so that the verdict does not depend on an earlier `make compiled`.
# Collecting the tests caches their bytecode on the core that mypy leaves idle. Otherwise each worker would compile them.
test:
	@$(MAKE) --no-print-directory -j 2 packages venv
	$(PYTEST) --collect-only $(ARGS) >/dev/null 2>&1 & $(MAKE) --no-print-directory check; checked=$$?; wait; exit $$checked
	TXSTORE_INTERPRETED=1 $(PYTEST) -n $(WORKERS) -m "not long" $(ARGS)

# In the first part, the workers take files as they come. pytest exits with 5 if ARGS select no test of one part.
test-long: packages compiled
	@sh txstore/bootstrap.sh conda seaweedfs seaweedfs=4.18
	@sh txstore/bootstrap.sh conda kubernetes kubernetes-server=1.34 kubernetes-client etcd
	@sh txstore/bootstrap.sh packages debootstrap $(HOSTS_PACKAGES) $(JDBC_PACKAGES)
	$(PYTEST) -n 4 --dist loadfile -m "long and not (alone or background or fuzz)" $(ARGS); together=$$?; \
	$(PYTEST) -n 2 --dist loadgroup -m "alone or background" $(ARGS); case $$together$$? in 00 | 05 | 50) ;; *) exit 1 ;; esac

fuzz: MINUTES = 10
fuzz: packages venv
	@end=$$(($$(date +%s) + 60 * $(MINUTES))); while :; do \
		seed=$$(shuf -i 1000000-999999999 -n 1); echo "A round with the seed $$seed"; \
		$(PYTEST) -n $(WORKERS) -m fuzz --seed $$seed $(ARGS) || exit 1; \
		[ $$(date +%s) -lt $$end ] || break; \
	done

check: venv
	$(PYTHON) -m ruff check .
	$(PYTHON) -m ruff format --check .
	.venv/bin/lint-imports --no-cache
	$(PYTHON) -m mypy & $(PYTHON) -m pytest -q tests/static; static=$$?; wait $$! && exit $$static

sim: venv
	$(PYTHON) -m tests.contract --seeds $(SEEDS)
	$(PYTHON) -m tests.sim --seeds $(SEEDS)

hosts: packages venv
	@sh txstore/bootstrap.sh packages $(HOSTS_PACKAGES)
	$(PYTHON) -m tests.e2e.hosts $(ARGS)

grow: venv
	$(PYTHON) -m tests.e2e.grow $(ARGS)

kill: venv
	$(PYTHON) -m tests.e2e.faults.kill --rounds $(N)

atomic-kill: ROUNDS = 25
atomic-kill: packages venv
	$(PYTHON) -m tests.e2e.databases.atomic_kill --rounds $(ROUNDS)

django-tests: packages venv
	$(PYTHON) -m tests.e2e.databases.atomic_django

apps: compiled
	$(PYTHON) -m tests.apps $(APPS) $(ARGS)

django-suite: compiled
	$(PYTHON) -m tests.pgwire.django_suite $(MODULES) $(ARGS)

psycopg-suite: venv
	$(PYTHON) -m tests.pgwire.psycopg_suite $(SOURCE)

chaos: MINUTES = 10
chaos: packages venv
	$(PYTHON) -m tests.e2e.faults.chaos --minutes $(MINUTES)

leases: venv
	$(PYTHON) -m tests.e2e.faults.leases $(ARGS)

histories: ROUNDS = 10
histories: venv
	$(PYTHON) -m tests.e2e.faults.histories --rounds $(ROUNDS)

# ONLY is a comma-separated list of attacks. EACH=1 runs them one at a time.
noisy-neighbor: compiled
	$(PYTHON) -m tests.e2e.noisy_neighbor $(if $(ONLY),--only $(ONLY)) $(if $(EACH),--each) $(ARGS)

# By default, ten minutes of full load follow the rounds.
failover: MINUTES = 10
failover: venv
	$(PYTHON) -m tests.e2e.faults.failover --rounds $(ROUNDS) --minutes $(MINUTES)

drill: packages venv
	$(PYTHON) -m tests.e2e.drill $(ARGS)

soak: venv
	$(PYTHON) -m tests.e2e.faults.soak --minutes $(MINUTES)

sql-random: COUNT = 100000
sql-random: venv
	$(PYTHON) -m tests.sql.fuzz --count $(COUNT) $(if $(SEED),--seed $(SEED)) $(ARGS)

sql-suites: venv
	$(PYTHON) -m tests.sql.suites $(FILES) $(ARGS)

sql-logic: venv
	$(PYTHON) -m tests.sql.logic $(FILES)

sql-django: venv
	$(PYTHON) -m tests.sql.django_replay $(FILE)

protocol-fuzz: ROUNDS = 100000
protocol-fuzz: venv
	FUZZ_ROUNDS=$(ROUNDS) $(PYTHON) -m pytest -vs --timeout=0 tests/pgwire/test_access.py -k malformed

large-dump: compiled
	$(PYTHON) -m tests.pgwire.large_dump $(ARGS)

large-cluster: compiled
	$(PYTHON) -m tests.e2e.large_cluster $(ARGS)

tpcc: venv
	$(PYTHON) -m tests.sql.tpc.c $(ARGS)

tpch: venv
	$(PYTHON) -m tests.sql.tpc.h $(ARGS)

bench: packages compiled
	$(PYTHON) -m benchmarks $(ARGS)

capacity: compiled
	$(PYTHON) -m benchmarks.capacity $(ARGS)

coordination: compiled
	@sh txstore/bootstrap.sh packages etcd-server zookeeper
	@rm -rf build/coordination
	@$(PYTHON) -m pip install --quiet --no-deps --target build/coordination -r benchmarks/coordination/requirements.txt
	PYTHONPATH=build/coordination $(PYTHON) -m benchmarks.coordination $(ARGS)

reset: venv
	@$(PYTHON) manage.py reset

fresh:
	sh tests/e2e/fresh_root.sh

image: packages venv
	sh tests/e2e/image_root.sh

venv:
	@sh txstore/bootstrap.sh venv

# Python is checked first, so that nothing is installed on a machine that lacks it.
packages:
	@sh txstore/bootstrap.sh python
	@sh txstore/bootstrap.sh packages $(TEST_PACKAGES)
