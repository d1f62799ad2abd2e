# Alerting rules. Thresholds are in thresholds.yml and recording rules in records.yml. Each
# `runbook` annotation is a path in this repository.

groups:
  - name: atoll-alerts
    rules:
      - alert: AtollCoordinatorDown
        expr: up{job="atoll-coordinator"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Coordinator {{ $labels.instance }} cannot be scraped.
          runbook: docs/how-to/runbooks/coordinators.md#atollcoordinatordown

      # Most PostgreSQL and index alerts cannot fire without the agent's metrics, so the next two
      # rules alert on missing data.
      - alert: AtollAgentNotScraped
        expr: up{job="atoll-agent"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.instance }} cannot be scraped. Its disk and PostgreSQL server are not monitored.
          runbook: docs/how-to/runbooks/workers.md#atollagentnotscraped

      - alert: AtollPostgresMetricsMissing
        expr: postgres_up == 1 unless on (instance) postgres_transaction_id_age
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: PostgreSQL on {{ $labels.instance }} is up, but its agent cannot collect metrics.
          runbook: docs/how-to/runbooks/postgresql.md#atollpostgresmetricsmissing

      - alert: AtollNoLeader
        expr: sum(atoll_raft_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The coordinators have no Raft leader. The catalog cannot change.
          runbook: docs/how-to/runbooks/coordinators.md#atollnoleader

      - alert: AtollCatalogStale
        expr: atoll_catalog_version < on () group_left () max(atoll_catalog_version offset 2m)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The catalog on coordinator {{ $labels.instance }} is more than 2 minutes out of date.
          runbook: docs/how-to/runbooks/coordinators.md#atollcatalogstale

      - alert: AtollWorkerDown
        expr: max by (worker) (atoll_worker_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Worker {{ $labels.worker }} is down or unreachable from all coordinators.
          runbook: docs/how-to/runbooks/workers.md#atollworkerdown

      - alert: AtollWorkerPartitioned
        expr: min by (worker) (atoll_worker_up) == 0 and max by (worker) (atoll_worker_up) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.worker }} is unreachable from some coordinators.
          runbook: docs/how-to/runbooks/workers.md#atollworkerpartitioned

      - alert: AtollSearchSlow
        expr: atoll:search_seconds:p95 > scalar(atoll:threshold{of="search_p95_warning"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The p95 search latency is {{ $value | humanizeDuration }}.
          runbook: docs/how-to/runbooks/search.md#atollsearchslow

      - alert: AtollSearchVerySlow
        expr: atoll:search_seconds:p95 > scalar(atoll:threshold{of="search_p95_critical"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The p95 search latency is {{ $value | humanizeDuration }}.
          runbook: docs/how-to/runbooks/search.md#atollsearchveryslow

      - alert: AtollSearchTailSlow
        expr: atoll:search_seconds:p99 > scalar(atoll:threshold{of="search_p99_critical"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The p99 search latency is {{ $value | humanizeDuration }}.
          runbook: docs/how-to/runbooks/search.md#atollsearchtailslow

      - alert: AtollShardSlow
        expr: atoll:slow_shard_queries:per_minute > scalar(atoll:threshold{of="slow_shard_queries_per_minute"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Shard {{ $labels.shard_id }} has {{ $value | humanize }} queries per minute that take over 100 ms.
          runbook: docs/how-to/runbooks/search.md#atollshardslow

      # The finding is based on sampled live searches. An estimate expires after 1 hour without new
      # samples.
      - alert: AtollRecallLow
        expr: max by (instance) (atoll_findings{code="recall-below-target"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The estimated recall on {{ $labels.instance }} has been below target for 1 hour.
          runbook: docs/how-to/runbooks/search.md#atollrecalllow

      - alert: AtollRequestsFailing
        expr: atoll:requests:success_ratio < scalar(atoll:threshold{of="success_ratio"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The request success rate is {{ $value | humanizePercentage }}.
          runbook: docs/how-to/runbooks/search.md#atollrequestsfailing

      - alert: AtollCacheHitRatioLow
        expr: >-
          atoll:cache:hit_ratio < scalar(atoll:threshold{of="cache_hit_ratio"})
          and sum(rate(cache_hits_total[5m]) + rate(cache_misses_total[5m])) > scalar(atoll:threshold{of="cache_min_lookups"})
        for: 15m
        labels: {severity: info}
        annotations:
          summary: The result cache serves {{ $value | humanizePercentage }} of cacheable searches.
          runbook: docs/how-to/runbooks/search.md#atollcachehitratiolow

      # Connections are checked out for milliseconds, so a single scrape is noisy. The pool alerts
      # use an average, and `for` keeps the first sample from firing them.
      - alert: AtollPoolBusy
        expr: avg_over_time(atoll:pool:used_ratio[5m]) > scalar(atoll:threshold{of="pool_used_warning"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A coordinator's connection pool for worker {{ $labels.worker }} is {{ $value | humanizePercentage }} utilized on average.
          runbook: docs/how-to/runbooks/workers.md#atollpoolbusy

      - alert: AtollPoolExhausted
        expr: avg_over_time(atoll:pool:used_ratio[1m]) > scalar(atoll:threshold{of="pool_used_critical"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: A coordinator's connection pool for worker {{ $labels.worker }} is {{ $value | humanizePercentage }} utilized on average.
          runbook: docs/how-to/runbooks/workers.md#atollpoolexhausted

      - alert: AtollPoolQueueing
        expr: max by (worker) (avg_over_time(db_connections_waiting[2m])) > scalar(atoll:threshold{of="pool_waiting"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: On average, {{ $value | humanize }} requests wait for a connection to worker {{ $labels.worker }}.
          runbook: docs/how-to/runbooks/workers.md#atollpoolqueueing

      # Suppressed while a move is active, because rebalancing takes time.
      - alert: AtollImbalance
        expr: >-
          abs(atoll:group:imbalance) > scalar(atoll:threshold{of="imbalance"})
          and on () sum(max by (group) (atoll_group_size_bytes)) > scalar(atoll:threshold{of="imbalance_min_bytes"})
          and on () max(atoll_moves_active) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The utilization of group {{ $labels.group }} differs from the mean by {{ $value | humanizePercentage }}.
          runbook: docs/how-to/runbooks/moves.md#atollimbalance

      # A catch-all. Most error findings also have a dedicated alert that fires sooner.
      - alert: AtollErrorFinding
        expr: max by (code) (atoll_findings{severity="error"}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: atoll doctor has reported the error {{ $labels.code }} for 10 minutes.
          runbook: docs/how-to/runbooks/coordinators.md#atollerrorfinding

      - alert: AtollIndexLag
        expr: atoll_agent_index_lag_seconds > scalar(atoll:threshold{of="index_lag"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The index of collection {{ $labels.collection }} on {{ $labels.instance }} lags by {{ $value | humanizeDuration }}.
          runbook: docs/how-to/runbooks/search.md#atollindexlag

      - alert: AtollIndexUnavailable
        expr: atoll_agent_index_tables{state="unavailable"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} indexes on {{ $labels.instance }} are in state {{ $labels.state }}."
          runbook: docs/how-to/runbooks/search.md#atollindexunavailable

      - alert: AtollIndexBuildFailing
        expr: hnsw_index_builds_waiting > 0 and hnsw_index_builds_active == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: HNSW builds are queued on {{ $labels.instance }}, and none is running.
          runbook: docs/how-to/runbooks/search.md#atollindexbuildfailing

      - alert: AtollCertificateExpiring
        expr: atoll_certificate_expires_at_seconds - time() < scalar(atoll:threshold{of="certificate_remaining_seconds"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.setting }} certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: docs/how-to/runbooks/coordinators.md#atollcertificateexpiring

      # `for` is short, because the remaining space can fill in minutes.
      - alert: AtollDiskFilling
        expr: (atoll:postgres:disk_free_ratio or atoll:coordinator:disk_free_ratio) < scalar(atoll:threshold{of="disk_free"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk on {{ $labels.instance }} has {{ $value | humanizePercentage }} free space.
          runbook: docs/how-to/runbooks/workers.md#atolldiskfilling

      # Extrapolates the last 5 minutes. Ignores mostly empty disks, where an import usually
      # finishes before the disk is full.
      - alert: AtollDiskFullSoon
        expr: >-
          predict_linear(postgres_disk_free_bytes[5m], scalar(atoll:threshold{of="disk_forecast_seconds"})) < 0
          and atoll:postgres:disk_free_ratio < scalar(atoll:threshold{of="disk_forecast_max_free"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: At the current rate, the disk on {{ $labels.instance }} will be full within 1 hour.
          runbook: docs/how-to/runbooks/workers.md#atolldiskfullsoon

      - alert: AtollWraparoundRisk
        expr: >-
          postgres_transaction_id_age > scalar(atoll:threshold{of="transaction_id_age"})
          or postgres_multixact_id_age > scalar(atoll:threshold{of="transaction_id_age"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The oldest unfrozen transaction or multixact ID on {{ $labels.instance }} has an age of {{ $value | humanize }}.
          runbook: docs/how-to/runbooks/postgresql.md#atollwraparoundrisk

      - alert: AtollSlotRetainsWal
        expr: postgres_slot_retained_bytes > scalar(atoll:threshold{of="slot_retained_bytes"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A replication slot on {{ $labels.instance }} retains {{ $value | humanize1024 }}B of WAL.
          runbook: docs/how-to/runbooks/replication.md#atollslotretainswal

      - alert: AtollSlotInactive
        expr: postgres_slots_inactive > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A replication slot on {{ $labels.instance }} is inactive.
          runbook: docs/how-to/runbooks/replication.md#atollslotinactive

      - alert: AtollChecksumFailures
        expr: sum by (instance) (postgres_checksum_failures_total) > 0
        labels: {severity: critical}
        annotations:
          summary: PostgreSQL on {{ $labels.instance }} has read corrupt pages.
          runbook: docs/how-to/runbooks/postgresql.md#atollchecksumfailures

      - alert: AtollArchiveFailing
        expr: atoll_agent_archive_failing == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: PostgreSQL on {{ $labels.instance }} is not archiving its WAL.
          runbook: docs/how-to/runbooks/postgresql.md#atollarchivefailing

      # The end time is 0 if there is no backup. The delay lets a first backup finish.
      - alert: AtollBaseBackupOld
        expr: time() - atoll_agent_base_backup_finished_at_seconds > 2 * atoll_agent_base_backup_interval_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The group of {{ $labels.instance }} has no recent base backup.
          runbook: docs/how-to/runbooks/postgresql.md#atollbasebackupold

      # The findings cover both the verification of checksums and the check for missing files.
      - alert: AtollArchiveDamaged
        expr: max by (code) (atoll_findings{code=~"archive-verification-failed|base-backup-damaged"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The archive has the finding {{ $labels.code }}. Run atoll doctor for the files and the next step.
          runbook: docs/how-to/runbooks/postgresql.md#atollarchivedamaged

      # The end time is 0 after an agent's start. The delay lets the first verification finish.
      - alert: AtollArchiveNotVerified
        expr: time() - atoll_agent_archive_verified_at_seconds > 2 * atoll_agent_base_backup_interval_seconds
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: The archive of the group of {{ $labels.instance }} has not been verified recently.
          runbook: docs/how-to/runbooks/postgresql.md#atollarchivenotverified

      - alert: AtollPostgresConnectionsHigh
        expr: atoll:postgres:connections_used_ratio > scalar(atoll:threshold{of="connections_used"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: PostgreSQL on {{ $labels.instance }} uses {{ $value | humanizePercentage }} of max_connections.
          runbook: docs/how-to/runbooks/postgresql.md#atollpostgresconnectionshigh

      - alert: AtollDeadRowsHigh
        expr: >-
          atoll:postgres:dead_rows_ratio > scalar(atoll:threshold{of="dead_rows_ratio"})
          and postgres_dead_rows > scalar(atoll:threshold{of="dead_rows_min_count"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the rows in {{ $labels.kind }} tables on {{ $labels.instance }} are dead."
          runbook: docs/how-to/runbooks/postgresql.md#atolldeadrowshigh

      - alert: AtollLongTransaction
        expr: postgres_oldest_transaction_seconds > scalar(atoll:threshold{of="transaction_seconds"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A transaction on {{ $labels.instance }} has been open for {{ $value | humanizeDuration }}.
          runbook: docs/how-to/runbooks/postgresql.md#atolllongtransaction

      # The agent's index builds and the queries of SQL logins may be slow by design.
      - alert: AtollStatementsSlow
        expr: >-
          60 * sum by (instance) (rate(postgres_statement_slow_calls_total{role="coordinator"}[5m]))
          > scalar(atoll:threshold{of="slow_statements_per_minute"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: PostgreSQL on {{ $labels.instance }} runs {{ $value | humanize }} statements per minute that take over 100 ms.
          runbook: docs/how-to/runbooks/postgresql.md#atollstatementsslow

      - alert: AtollBufferHitRatioLow
        expr: >-
          atoll:postgres:cache_hit_ratio < scalar(atoll:threshold{of="buffer_hit_ratio"})
          and atoll:postgres:blocks_read_per_second > scalar(atoll:threshold{of="buffer_hit_min_reads"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The shared buffer hit ratio on {{ $labels.instance }} is {{ $value | humanizePercentage }}.
          runbook: docs/how-to/runbooks/postgresql.md#atollbufferhitratiolow

      - alert: AtollReplicationLagHigh
        expr: postgres_replication_lag_seconds{purpose="other"} > scalar(atoll:threshold{of="replication_lag_warning"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: An external subscriber or standby of {{ $labels.instance }} lags by {{ $value | humanizeDuration }}.
          runbook: docs/how-to/runbooks/replication.md#atollreplicationlaghigh

      - alert: AtollReplicationLagCritical
        expr: postgres_replication_lag_seconds{purpose="other"} > scalar(atoll:threshold{of="replication_lag_critical"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: An external subscriber or standby of {{ $labels.instance }} lags by {{ $value | humanizeDuration }}.
          runbook: docs/how-to/runbooks/replication.md#atollreplicationlagcritical

      # A normal failover takes seconds.
      - alert: AtollGroupNoPrimary
        expr: max by (group) (atoll_group_has_primary) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} has no primary and accepts no writes.
          runbook: docs/how-to/runbooks/replication.md#atollgroupnoprimary

      # After a failover, the standbys normally reconnect within seconds.
      - alert: AtollWritesBlocked
        expr: max by (group) (atoll_group_in_sync) < max by (group) (atoll_group_write_quorum)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Quorum writes to group {{ $labels.group }} are blocked. Its in-sync replica count is {{ $value }}.
          runbook: docs/how-to/runbooks/replication.md#atollwritesblocked

      - alert: AtollGroupDegraded
        expr: max by (group) (atoll_group_in_sync) < max by (group) (atoll_group_members)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} is degraded. Its in-sync replica count is {{ $value }}.
          runbook: docs/how-to/runbooks/replication.md#atollgroupdegraded

      - alert: AtollStandbyLagHigh
        expr: max by (group, worker) (replication_lag_seconds) > scalar(atoll:threshold{of="standby_lag"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Standby {{ $labels.worker }} of group {{ $labels.group }} lags by {{ $value | humanizeDuration }}.
          runbook: docs/how-to/runbooks/replication.md#atollstandbylaghigh

      - alert: AtollHostNotScraped
        expr: up{job="atoll-host"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: node_exporter on {{ $labels.instance }} cannot be scraped.
          runbook: docs/how-to/runbooks/workers.md#atollhostnotscraped

      - alert: AtollHostCpuHigh
        expr: atoll:host:cpu_used_ratio > scalar(atoll:threshold{of="host_cpu_used"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The CPUs of {{ $labels.instance }} are {{ $value | humanizePercentage }} busy.
          runbook: docs/how-to/runbooks/workers.md#atollhostcpuhigh

      - alert: AtollHostMemoryLow
        expr: atoll:host:memory_available_ratio < scalar(atoll:threshold{of="host_memory_available"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the memory of {{ $labels.instance }} is available.
          runbook: docs/how-to/runbooks/workers.md#atollhostmemorylow

      - alert: AtollHostDiskFilling
        expr: atoll:host:disk_free_ratio < scalar(atoll:threshold{of="host_disk_free"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The file system {{ $labels.mountpoint }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} free space.
          runbook: docs/how-to/runbooks/workers.md#atollhostdiskfilling
