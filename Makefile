# `make help` lists the commands; README.md and docs/development.md explain them.
PYTHON := .venv/bin/python
SEEDS ?= 200
N ?= 3
MINUTES ?= 30
ROUNDS ?= 50
ARGS ?=

# The tests start many Python processes. If this variable were set, each would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

# Most tests spend their time waiting for other processes, so several of them run at once.
WORKERS ?= 2
# These tests load the whole machine, or need it quiet, so they run one at a time afterwards.
ALONE := $(addprefix tests/e2e/test_,$(addsuffix .py,atomic_kill benchmarks clocks crowded_web databases_kill decay demo \
	failover fuzz harm helpers histories kill large leaders one_caller prometheus stranger verdict))
# These tests start no cluster and do not depend on timing, so they run beside those. A higher priority than the
# lowest would starve the helpers that run long statements.
CORES := tests/contract tests/core tests/sim tests/storage
# `make check` runs this one.
TIDY := tests/test_tidy.py

# The tests need PostgreSQL (as a peer and for Django), Redis (as the broker), bubblewrap (sandboxes for the compose
# services), curl, strace (to see what reached the disk), patch (planted bugs), a browser, libfaketime (wrong clocks), a
# compiler for the nodes, Prometheus, Alertmanager, and Java with the JDBC driver.
JDBC_PACKAGES := default-jdk-headless libpostgresql-jdbc-java
TEST_PACKAGES := postgresql-15 redis-server bubblewrap curl strace patch chromium-headless-shell fonts-dejavu-core \
	libfaketime gcc python3-dev prometheus prometheus-alertmanager $(JDBC_PACKAGES)

.PHONY: help up compiled demo test check sim kill atomic-kill django-tests decay histories harm failover soak bench \
	analytics coordination leases django-suite sql-random sql-logic sql-django tpcc tpch drill reset fresh image venv \
	packages protocol-fuzz large-dump psycopg-suite

help:
	@echo "make up            start the cluster, the web server, the SQL server and Celery; Ctrl-C stops them"
	@echo "make compiled      compile the nodes for their next start; needs gcc and python3-dev"
	@echo "make demo          run a bank on the running cluster, kill a node, and verify the money (ARGS=\"--seconds 60\")"
	@echo "make analytics     compute over one snapshot of the running cluster with Arrow, MapReduce and Spark; installs Spark"
	@echo "make test          run every test that CI runs, and install what they need"
	@echo "make check         check style, types and house rules"
	@echo "make sim           run the deterministic simulators of one log and of a whole cluster (SEEDS=200)"
	@echo "make kill          move money while nodes are killed (N=3 rounds)"
	@echo "make atomic-kill   run distributed_atomic while programs and PostgreSQL servers are killed (ROUNDS=25)"
	@echo "make django-tests  run Django's own transaction tests with distributed_atomic in place of atomic"
	@echo "make django-suite  run Django's own test suite on txstore.backend, or some of it (MODULES=\"basic lookup\")"
	@echo "make psycopg-suite run psycopg's own test suite against the SQL server (SOURCE=its checkout)"
	@echo "make decay         move money while disks, clocks, credentials and connections fail (MINUTES=10); needs root"
	@echo "make histories     run the self-check's workloads under faults, and check their histories (ROUNDS=10)"
	@echo "make harm          run 32 attackers for a minute, and measure what others notice (ONLY=log_ins,wounds EACH=1)"
	@echo "make leases        pause holders of a lock, and kill the beat that leads (ARGS=\"--pauses 200 --kills 50\")"
	@echo "make failover      measure failover time, and count needless elections (ROUNDS=50 MINUTES=10)"
	@echo "make drill         cause six faults under load, and show what reports each first (ARGS=\"--steady 60\"); needs root"
	@echo "make soak          check that memory and disk use stay flat under full load (MINUTES=30)"
	@echo "make sql-random    compare random queries and writes with PostgreSQL (COUNT=100000 SEED=7)"
	@echo "make sql-logic     run SQLite's SQL logic tests on the store and on PostgreSQL (FILES=folder)"
	@echo "make sql-django    replay recorded statements of Django's tests on both (FILE=recorded.jsonl.xz)"
	@echo "make protocol-fuzz send malformed messages to the SQL server (ROUNDS=100000)"
	@echo "make large-dump    move a million rows in and out with pg_dump and pg_restore (ARGS=\"--rows 100000\")"
	@echo "make tpcc          run TPC-C's transactions, and check its consistency conditions (ARGS=\"--warehouses 2\")"
	@echo "make tpch          compare the results of TPC-H's queries with PostgreSQL's (ARGS=\"--scale 0.01\")"
	@echo "make bench         run the benchmarks, side by side with PostgreSQL"
	@echo "make coordination  measure locks and notifications beside etcd and ZooKeeper; needs root to install them"
	@echo "make reset         delete the home and its data, after asking"
	@echo "make fresh         run make up and make test in a new Debian root; needs root and debootstrap"
	@echo "make image         build and run the files in docker/ without Docker; needs root and debootstrap"

# This is separate from `venv`, so that `manage.py` is a direct child of make and gets its signals.
up: venv
	@$(PYTHON) manage.py up --with-parent

compiled: venv
	@nice $(PYTHON) -m nodes.compile

# The demo uses the cluster that `make up` started on the same home.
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

test: packages venv
ifeq ($(strip $(ARGS)),)
	@$(MAKE) --no-print-directory --jobs=2 check compiled
	@$(PYTHON) -m pytest -n $(WORKERS) --dist loadfile --no-loadscope-reorder \
		$(addprefix --ignore=,$(TIDY) $(ALONE) $(CORES)); most=$$?; \
	log=$$(mktemp); nice -n 19 $(PYTHON) -m pytest $(CORES) >$$log 2>&1 & cores=$$!; \
	$(PYTHON) -m pytest $(ALONE); alone=$$?; \
	echo "beside them, $(CORES):"; wait $$cores; cores=$$?; cat $$log; rm $$log; exit $$((most | alone | cores))
else
	@$(MAKE) --no-print-directory check
	$(PYTHON) -m pytest $(ARGS)
endif

check: venv
	$(PYTHON) -m ruff check .
	$(PYTHON) -m ruff format --check .
	$(PYTHON) -m mypy
	$(PYTHON) -m pytest $(TIDY)

sim: venv
	$(PYTHON) -m tests.contract --seeds $(SEEDS)
	$(PYTHON) -m tests.sim --seeds $(SEEDS)

kill: venv
	$(PYTHON) -m tests.e2e.kill --rounds $(N)

atomic-kill: ROUNDS = 25
atomic-kill: packages venv
	$(PYTHON) -m tests.e2e.atomic_kill --rounds $(ROUNDS)

django-tests: packages venv
	$(PYTHON) -m tests.e2e.atomic_django

django-suite: compiled
	$(PYTHON) -m tests.pgwire.django_suite $(MODULES)

psycopg-suite: venv
	$(PYTHON) -m tests.pgwire.psycopg_suite $(SOURCE)

decay: MINUTES = 10
decay: packages venv
	$(PYTHON) -m tests.e2e.decay --minutes $(MINUTES)

leases: venv
	$(PYTHON) -m tests.e2e.leases $(ARGS)

histories: ROUNDS = 10
histories: venv
	$(PYTHON) -m tests.e2e.histories --rounds $(ROUNDS)

# ONLY is a comma-separated list of attacks. EACH=1 runs them one at a time.
harm: compiled
	$(PYTHON) -m tests.e2e.harm $(if $(ONLY),--only $(ONLY)) $(if $(EACH),--each) $(ARGS)

# By default, ten minutes of full load follow the rounds.
failover: MINUTES = 10
failover: venv
	$(PYTHON) -m tests.e2e.failover --rounds $(ROUNDS) --minutes $(MINUTES)

drill: packages venv
	$(PYTHON) -m tests.e2e.drill $(ARGS)

soak: venv
	$(PYTHON) -m tests.e2e.soak --minutes $(MINUTES)

sql-random: COUNT = 100000
sql-random: venv
	$(PYTHON) -m tests.sql.fuzz --count $(COUNT) $(if $(SEED),--seed $(SEED)) $(ARGS)

sql-logic: venv
	$(PYTHON) -m tests.sql.logic $(FILES)

sql-django: venv
	$(PYTHON) -m tests.sql.django_replay $(FILE)

protocol-fuzz: ROUNDS = 100000
protocol-fuzz: venv
	FUZZ_ROUNDS=$(ROUNDS) $(PYTHON) -m pytest -vs --timeout=0 tests/pgwire/test_access.py -k malformed

large-dump: compiled
	$(PYTHON) -m tests.pgwire.large_dump $(ARGS)

tpcc: venv
	$(PYTHON) -m tests.sql.tpc.c $(ARGS)

tpch: venv
	$(PYTHON) -m tests.sql.tpc.h $(ARGS)

bench: packages compiled
	$(PYTHON) -m benchmarks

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
