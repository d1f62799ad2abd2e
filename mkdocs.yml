# The documentation site. Install docs/requirements.txt, then run `mkdocs build` or `mkdocs serve`.
site_name: Atoll
site_description: A shard coordinator for vector search on plain PostgreSQL
site_dir: target/site

# A broken link, a broken anchor or a page that is missing from `nav` fails the build.
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

exclude_docs: |
  /requirements*.txt
  /test-tutorials
  *.py
  __pycache__/

not_in_nav: |
  /explanation/adr/[0-9]*.md

theme:
  name: material
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle:
        icon: material/weather-night
        name: Switch to dark mode
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle:
        icon: material/weather-sunny
        name: Switch to light mode

markdown_extensions:
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Home: index.md
  - Tutorials:
      - tutorial/first-search.md
      - tutorial/question-answering.md
      - tutorial/docker-cluster.md
      - tutorial/rebalance.md
      - tutorial/failover.md
  - How-to guides:
      - Deploy:
          - how-to/capacity.md
          - how-to/install.md
          - how-to/hosts.md
          - how-to/kubernetes.md
          - how-to/external-postgresql.md
          - how-to/pgbouncer.md
          - how-to/patroni.md
          - how-to/replicas.md
          - how-to/secure.md
          - how-to/api-keys.md
          - how-to/shared-cache.md
      - Use:
          - how-to/console.md
          - how-to/python.md
          - how-to/typescript.md
          - how-to/frameworks.md
          - how-to/mcp.md
          - how-to/import.md
          - how-to/import-documents.md
          - how-to/migrate-without-downtime.md
          - how-to/migrate-from-ruvector.md
          - how-to/embedders.md
          - how-to/search-by-text.md
          - how-to/tune-recall.md
          - how-to/vectorchord.md
          - how-to/event-log.md
          - how-to/partition.md
          - how-to/sql.md
          - how-to/sql-link.md
          - how-to/benchmark.md
      - Operate:
          - how-to/monitor.md
          - how-to/tracing.md
          - how-to/backup.md
          - how-to/point-in-time-recovery.md
          - how-to/rebalance.md
          - how-to/reshard.md
          - how-to/drain.md
          - how-to/coordinators.md
          - how-to/upgrade.md
      - Runbooks:
          - how-to/runbooks/index.md
          - how-to/runbooks/routine.md
          - how-to/runbooks/coordinators.md
          - how-to/runbooks/workers.md
          - how-to/runbooks/replication.md
          - how-to/runbooks/moves.md
          - how-to/runbooks/search.md
          - how-to/runbooks/postgresql.md
  - Reference:
      - reference/http-api.md
      - reference/errors.md
      - reference/cli.md
      - reference/import-formats.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/findings.md
      - reference/guarantees.md
      - reference/limits.md
      - reference/compatibility.md
      - reference/glossary.md
      - reference/benchmarks.md
      - reference/benchmarks/wordnet.md
      - reference/benchmarks/million.md
  - Explanation:
      - explanation/architecture.md
      - explanation/search.md
      - explanation/keyword-search.md
      - explanation/namespace-directory.md
      - explanation/indexes.md
      - explanation/inverted-lists.md
      - explanation/saved-indexes.md
      - explanation/consistency.md
      - explanation/following.md
      - explanation/moves.md
      - explanation/resharding.md
      - explanation/failover.md
      - explanation/replica-count.md
      - explanation/partitions.md
      - explanation/catalog-recovery.md
      - explanation/point-in-time-recovery.md
      - explanation/scaling.md
      - explanation/growth.md
      - explanation/security.md
      - explanation/comparison.md
      - explanation/adr/index.md
  - Development:
      - development/code-map.md
      - development/testing.md
      - development/style.md
      - development/releasing.md
