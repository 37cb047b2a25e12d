# Runs three nodes, the web and SQL servers, a Celery worker and beat, and Redis as the broker.
#
#   sh docker/secrets.sh
#   docker compose -f docker/compose.yaml build
#   docker compose -f docker/compose.yaml up --detach
#
# See docs/how-to/install.md. tests/e2e/containers/ runs this file.
name: txstore

x-program: &program
  image: txstore
  pull_policy: never
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-node: &node
  <<: *program
  command: [python, -m, nodes, serve]
  # A node first hands over the groups that it leads, which takes about a second.
  stop_signal: SIGTERM
  stop_grace_period: 15s
  networks: [store]
  secrets: [node-secret, cluster-secret, operator-secret]
  healthcheck:
    test: [CMD, python, -m, nodes, check]
    interval: 15s
    timeout: 5s
    start_period: 60s

x-node-environment: &node-environment
  TXSTORE_NODES_AT: &nodes-at n1:7101,n2:7101,n3:7101
  TXSTORE_LISTEN: 0.0.0.0:7101
  TXSTORE_METRICS: 0.0.0.0:9101
  TXSTORE_DATA: /var/lib/txstore
  TXSTORE_SECRETS: /run/secrets
  # These are fixed when the nodes first meet, and must not change afterwards.
  # Without a number of shards, a new cluster gets the default, and an existing one keeps its own.
  TXSTORE_SHARDS: ${TXSTORE_SHARDS:-}
  TXSTORE_REPLICAS: ${TXSTORE_REPLICAS:-3}
  TXSTORE_ENGINE: sqlite

x-front: &front
  <<: *program
  stop_signal: SIGTERM
  stop_grace_period: 15s
  networks: [store, front]
  secrets: [django-secret-key, broker-url]
  volumes: [&django-data "django-data:/var/lib/txstore-django"]
  environment: &front-environment
    # The archiver writes the backups, the worker checks them, and the web server shows them.
    # By default they are in the volume django-data, and do not survive this machine.
    TXSTORE_BACKUPS: ${TXSTORE_BACKUPS:-}
    TXSTORE_LOCAL_BACKUPS_MB: ${TXSTORE_LOCAL_BACKUPS_MB:-}
    TXSTORE_NODES_AT: *nodes-at
    TXSTORE_PUBLIC_URL: ${TXSTORE_PUBLIC_URL:-}
    TXSTORE_TRACE_URL: ${TXSTORE_TRACE_URL:-}
    TXSTORE_HOME: /var/lib/txstore-django
    TXSTORE_BROKER_URL_FILE: /run/secrets/broker-url

# `docker compose --profile monitoring up` also starts the services that have these settings.
x-monitoring: &monitoring
  profiles: [monitoring]
  stop_grace_period: 15s
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  logging: *logging
  networks: [monitoring]

services:
  n1:
    <<: *node
    environment: {<<: *node-environment, TXSTORE_NODE: "1"}
    volumes: ["n1-data:/var/lib/txstore"]
  n2:
    <<: *node
    environment: {<<: *node-environment, TXSTORE_NODE: "2"}
    volumes: ["n2-data:/var/lib/txstore"]
  n3:
    <<: *node
    environment: {<<: *node-environment, TXSTORE_NODE: "3"}
    volumes: ["n3-data:/var/lib/txstore"]

  # Creates Django's tables and the user admin, and then exits.
  prepare:
    <<: *front
    build: {context: .., dockerfile: docker/Dockerfile}
    pull_policy: build
    command: [python, manage.py, prepare]
    secrets: [admin-password, django-secret-key, broker-url]
    restart: "no"

  web:
    <<: *front
    command: [python, -m, txstore.server.web, --address, 0.0.0.0]
    secrets: [api-token, cluster-secret, django-secret-key, broker-url, alertmanager-password]
    networks: [store, front, monitoring]
    environment:
      <<: *front-environment
      TXSTORE_WEB_PORT: "8000"
      TXSTORE_SERVERS: postgresql://sql:5433
      TXSTORE_ALLOWED_HOSTS: ${TXSTORE_ALLOWED_HOSTS:-localhost,127.0.0.1,[::1]},web
      TXSTORE_ALERTMANAGER_PASSWORD_FILE: /run/secrets/alertmanager-password
      TXSTORE_PROXIES: ${TXSTORE_PROXIES:-0}
      OTEL_EXPORTER_OTLP_ENDPOINT: ${OTEL_EXPORTER_OTLP_ENDPOINT:-}
      OTEL_TRACES_SAMPLER: ${OTEL_TRACES_SAMPLER:-parentbased_traceidratio}
      OTEL_TRACES_SAMPLER_ARG: ${OTEL_TRACES_SAMPLER_ARG:-1}
    ports: ["127.0.0.1:${TXSTORE_WEB_PORT:-8000}:8000"]
    volumes: [*django-data, "backups:/var/lib/txstore"]
    depends_on:
      prepare: {condition: service_completed_successfully}
    healthcheck:
      # podman splits each argument of CMD at its spaces, so a shell runs this one.
      test: [CMD-SHELL, "python -c \"import urllib.request as r; r.urlopen('http://web:8000/healthz', timeout=4)\""]
      interval: 15s
      timeout: 5s
      start_period: 60s

  sql:
    <<: *front
    command: [python, -m, txstore.server.pgwire, --address, 0.0.0.0]
    secrets: [cluster-secret, django-secret-key, broker-url]
    environment: {<<: *front-environment, TXSTORE_SQL_PORT: "5433", TXSTORE_SERVERS: "postgresql://sql:5433"}
    ports: ["127.0.0.1:${TXSTORE_SQL_PORT:-5433}:5433"]
    depends_on:
      prepare: {condition: service_completed_successfully}
    healthcheck:
      test: [CMD, pg_isready, --host=sql, --port=5433, --username=ping, --timeout=4]
      interval: 15s
      timeout: 5s
      start_period: 60s

  worker:
    <<: *front
    command: [python, -m, celery, --app, txstore.celery, worker, --pool=threads, --concurrency=8, --without-gossip,
              --without-mingle]
    # The worker executes the admin's operations. Without operator-secret, only `manage.py cluster` can run them.
    secrets: [cluster-secret, operator-secret, django-secret-key, broker-url]
    environment:
      <<: *front-environment
      TXSTORE_SERVERS: http://web:8000,postgresql://sql:5433
    volumes: [*django-data, "backups:/var/lib/txstore"]
    # The nodes are named so that they stop later. A running task would else wait for them until its timeout.
    depends_on: &after-broker
      prepare: {condition: service_completed_successfully}
      redis: {condition: service_started}
      n1: {condition: service_started}
      n2: {condition: service_started}
      n3: {condition: service_started}
    healthcheck:
      test: [CMD-SHELL, "python -m celery --app txstore.celery inspect ping --destination celery@$$(uname -n) --timeout 10"]
      interval: 60s
      timeout: 20s
      start_period: 60s

  beat:
    <<: *front
    command: [python, -m, celery, --app, txstore.celery, beat, --pidfile=]
    secrets: [cluster-secret, django-secret-key, broker-url]
    depends_on: *after-broker

  archiver:
    <<: *front
    command: [python, -m, txstore.server.backups]
    secrets: [cluster-secret, django-secret-key, broker-url]
    volumes: [*django-data, "backups:/var/lib/txstore"]

  redis:
    image: docker.io/library/redis:7-bookworm
    user: redis
    command: [redis-server, /run/secrets/redis.conf, --bind, 0.0.0.0]
    read_only: true
    tmpfs: [/data]
    stop_grace_period: 15s
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    logging: *logging
    networks: [front]
    secrets: [redis.conf, redis-password]
    healthcheck:
      test: [CMD-SHELL, "REDISCLI_AUTH=$$(cat /run/secrets/redis-password) redis-cli -h redis ping | grep -q PONG"]
      interval: 15s
      timeout: 5s
      start_period: 30s

  prometheus:
    <<: *monitoring
    image: docker.io/prom/prometheus:v2.53.4
    command: [--config.file=/config/prometheus.yml, --storage.tsdb.path=/prometheus, "--web.listen-address=0.0.0.0:9090"]
    networks: [store, monitoring]
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./prometheus:/config:ro", "prometheus-data:/prometheus"]
    healthcheck:
      test: [CMD, promtool, query, instant, "http://prometheus:9090", "1"]
      interval: 15s
      timeout: 5s
      start_period: 60s

  alertmanager:
    <<: *monitoring
    image: docker.io/prom/alertmanager:v0.28.1
    command: [--config.file=/config/alertmanager.yml, --storage.path=/alertmanager, --cluster.listen-address=,
              "--web.listen-address=0.0.0.0:9093"]
    ports: ["127.0.0.1:9093:9093"]
    secrets: [alertmanager-password]
    volumes: ["./alertmanager:/config:ro", "alertmanager-data:/alertmanager"]
    healthcheck:
      test: [CMD, amtool, "--alertmanager.url=http://alertmanager:9093", alert, query]
      interval: 15s
      timeout: 5s
      start_period: 60s

  grafana:
    <<: *monitoring
    image: docker.io/grafana/grafana:11.6.0
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana-password
    ports: ["127.0.0.1:3000:3000"]
    secrets: [grafana-password]
    volumes:
      - ./grafana/datasources:/etc/grafana/provisioning/datasources:ro
      - ./grafana/dashboards:/etc/grafana/provisioning/dashboards:ro
      - grafana-data:/var/lib/grafana
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://grafana:3000/api/health"]
      interval: 15s
      timeout: 5s
      start_period: 60s

networks:
  # Only services in this network can reach the nodes or be reached by them.
  store: {}
  front: {}
  monitoring: {}

volumes:
  n1-data: {}
  n2-data: {}
  n3-data: {}
  backups: {}
  django-data: {}
  prometheus-data: {}
  alertmanager-data: {}
  grafana-data: {}

secrets:
  api-token: {file: secrets/api-token}
  admin-password: {file: secrets/admin-password}
  node-secret: {file: secrets/node-secret}
  cluster-secret: {file: secrets/cluster-secret}
  operator-secret: {file: secrets/operator-secret}
  django-secret-key: {file: secrets/django-secret-key}
  redis-password: {file: secrets/redis-password}
  alertmanager-password: {file: secrets/alertmanager-password}
  grafana-password: {file: secrets/grafana-password}
  broker-url: {file: secrets/broker-url}
  redis.conf: {file: secrets/redis.conf}
