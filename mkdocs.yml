# `make docs` has Zensical build the site from docs/. It reads MkDocs' format.
site_name: txstore
site_description: A distributed SQL store with strictly serializable transactions
site_dir: build/site
use_directory_urls: false

theme:
  font: false  # the pages load nothing from other servers
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - navigation.top
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences:
      relaxed_headers: true  # the tests read a second word, as in "sql refused"
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the anchors that GitHub makes

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/griffe_blocking.py]
            heading_level: 3
            inherited_members: true
            members_order: source
            filters: ["!^_"]
            merge_init_into_class: false
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            separate_signature: true
            show_source: false

nav:
  - Home: README.md
  - Tutorials:
      - tutorials/first-steps.md
      - tutorials/postgres.md
      - tutorials/demo.md
      - examples/shop/README.md
      - examples/telecom/README.md
      - examples/analytics/README.md
  - How-to guides:
      - Build an application:
          - how-to/install.md
          - how-to/connecting.md
          - how-to/django.md
          - how-to/databases.md
          - how-to/loading.md
          - how-to/moving.md
          - how-to/large-tables.md
          - how-to/large-transactions.md
          - how-to/feeds.md
          - how-to/locks.md
          - how-to/services.md
          - how-to/mapreduce.md
      - Run a cluster:
          - how-to/production.md
          - how-to/deploying.md
          - how-to/docker.md
          - how-to/access.md
          - how-to/privileges.md
          - how-to/certificates.md
          - how-to/cluster.md
          - how-to/growing.md
          - how-to/backups.md
          - how-to/lost-majority.md
          - how-to/upgrading.md
      - Find and fix problems:
          - how-to/troubleshooting.md
          - how-to/alerts.md
          - how-to/workload.md
          - how-to/monitoring-tools.md
          - how-to/tracing.md
          - how-to/invariants.md
          - how-to/self-check.md
      - Contribute:
          - how-to/development.md
  - Reference:
      - reference/sql.md
      - reference/isolation.md
      - reference/unsupported.md
      - reference/client.md
      - reference/python-api.md
      - reference/rest.md
      - reference/errors.md
      - reference/commands.md
      - reference/configuration.md
      - reference/limits.md
      - reference/data-directory.md
      - reference/admin.md
      - reference/status.md
      - reference/monitoring.md
      - reference/metrics.md
      - reference/glossary.md
  - Explanation:
      - explanation/security.md
      - explanation/benchmarks.md
      - explanation/capacity.md
      - explanation/applications.md
      - explanation/failover.md
      - explanation/history.md
      - Architecture:
          - architecture/1-shape.md
          - architecture/2-wire-and-journal.md
          - architecture/3-replicated-logs.md
          - architecture/4-engine.md
          - architecture/5-shard-transactions.md
          - architecture/6-two-phase-commit.md
          - architecture/7-node.md
          - architecture/8-sql.md
          - architecture/9-tests.md
          - architecture/10-members.md
          - architecture/11-clocks.md
          - architecture/12-other-databases.md
          - architecture/13-monitoring.md
          - architecture/14-invariants.md
          - architecture/15-postgresql-protocol.md
          - architecture/16-locks.md
          - architecture/17-change-feeds.md
          - architecture/18-backups.md
          - architecture/19-hosts.md
          - architecture/20-shared-state.md
          - architecture/21-splits.md
          - architecture/22-balancer.md
          - architecture/23-undo.md
          - architecture/24-moving.md
      - Design decisions:
          - decisions/001-one-shard-aborts-are-logged.md
          - decisions/002-five-nodes.md
          - decisions/003-clients-get-the-id-first.md
          - decisions/004-a-failed-leadership-transfer-ends-the-term.md
          - decisions/005-in-doubt-asks-soon.md
          - decisions/006-one-member-at-a-time.md
          - decisions/007-clients-prefer-the-commit-group-leader.md
          - decisions/008-stores-are-written-once-a-second.md
          - decisions/009-an-added-column-does-not-end-the-past.md
          - decisions/010-the-web-server-reads-before-it-takes-a-thread.md
          - decisions/011-long-statements-run-in-worker-processes.md
          - decisions/012-the-web-server-is-no-operator.md
          - decisions/013-large-transactions-write-in-place.md
          - decisions/014-postgresql-understands-the-sql.md
          - decisions/015-long-work-sends-heartbeats.md
          - decisions/016-deferred-checks-prepare-tentatively.md
          - decisions/017-a-survivor-is-rewound-to-a-closed-timestamp.md
          - decisions/018-schema-changes-are-spilled.md
          - decisions/019-a-database-is-a-namespace.md
          - decisions/020-postgresql-checks-the-privileges.md
          - decisions/021-code-runs-until-it-has-its-rows.md
          - decisions/022-equal-texts-are-folded.md
          - decisions/023-the-session-travels-with-the-statement.md
          - decisions/024-a-split-retires-its-shard.md
          - decisions/025-one-balancer-logs-its-moves.md
          - decisions/026-a-removed-replica-leaves-a-tombstone.md
          - decisions/027-idle-shards-quiesce.md
          - decisions/028-clients-and-decisions-spread.md
          - decisions/029-sessions-live-in-the-gateway.md
          - decisions/030-writes-wait-only-for-their-errors.md
          - decisions/031-a-block-on-one-shard-commits-in-one-phase.md
          - decisions/032-load-and-unload-send-copy-in-requests.md
          - decisions/033-hangs-and-readiness.md
          - decisions/034-survivors-are-gathered-on-one-host.md
          - decisions/035-hosts-share-a-log.md
          - decisions/036-statements-ask-for-statistics.md
