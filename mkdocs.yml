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
          - how-to/connecting.md
          - how-to/django.md
          - how-to/loading.md
          - how-to/moving.md
          - how-to/large-tables.md
          - how-to/feeds.md
          - how-to/locks.md
          - how-to/mapreduce.md
      - Run a cluster:
          - how-to/install.md
          - how-to/access.md
          - how-to/cluster.md
          - how-to/backups.md
          - how-to/lost-majority.md
          - how-to/upgrading.md
      - Find and fix problems:
          - how-to/troubleshooting.md
          - how-to/observability.md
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
      - explanation/applications.md
      - Architecture:
          - architecture/overview.md
          - architecture/replication.md
          - architecture/storage.md
          - architecture/transactions.md
          - architecture/sql.md
          - architecture/cluster.md
          - architecture/servers.md
          - architecture/features.md
          - architecture/testing.md
