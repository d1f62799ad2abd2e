# Recording rules for the alerts and dashboards. Counters are summed over all coordinators. Every
# coordinator exports the same cluster-wide gauges, so `max` deduplicates those.

groups:
  - name: atoll-records
    rules:
      - record: atoll:search_seconds:p50
        expr: histogram_quantile(0.5, sum by (le) (rate(vector_search_duration_seconds_bucket[5m])))
      - record: atoll:search_seconds:p95
        expr: histogram_quantile(0.95, sum by (le) (rate(vector_search_duration_seconds_bucket[5m])))
      - record: atoll:search_seconds:p99
        expr: histogram_quantile(0.99, sum by (le) (rate(vector_search_duration_seconds_bucket[5m])))
      - record: atoll:searches:rate
        expr: sum(rate(vector_search_duration_seconds_count[5m]))

      # The share of client requests that return neither 5xx nor 429. Health probes are excluded,
      # and other 4xx responses count as successes. `or vector(0)` is needed because the error
      # series does not exist before the first error.
      - record: atoll:requests:rate
        expr: sum(rate(atoll_http_requests_total{route=~"/v1/.*"}[2m]))
      - record: atoll:requests:failure_rate
        expr: sum(rate(atoll_http_requests_total{route=~"/v1/.*",status=~"5..|429"}[2m])) or vector(0)
      - record: atoll:requests:success_ratio
        expr: 1 - atoll:requests:failure_rate / atoll:requests:rate
      # The unspent share of the failures that the availability objective allows in 30 days.
      # Negative if the objective is missed.
      - record: atoll:error_budget:remaining_ratio
        expr: >-
          1 - sum_over_time(atoll:requests:failure_rate[30d]) / sum_over_time(atoll:requests:rate[30d])
          / (1 - scalar(atoll:threshold{of="availability_objective"}))

      - record: atoll:cache:hit_ratio
        expr: sum(rate(cache_hits_total[5m])) / (sum(rate(cache_hits_total[5m])) + sum(rate(cache_misses_total[5m])))

      # The utilization of each worker's busiest pool, across all coordinators.
      - record: atoll:pool:used_ratio
        expr: max by (worker) (db_connections_active / db_connections_max)

      # Only searches count, because large batches and counts are slow by design.
      - record: atoll:slow_shard_queries:per_minute
        expr: >-
          60 * (sum by (shard_id) (rate(shard_query_latency_seconds_count{query_type!~"read|write"}[5m]))
          - sum by (shard_id) (rate(shard_query_latency_seconds_bucket{query_type!~"read|write",le="0.1"}[5m])))

      # Each group's relative deviation from the mean of bytes per capacity, as in `atoll rebalance
      # plan`: 0.3 is 30 % above the mean, and -1 is an empty group. Excludes draining groups and
      # groups of unknown size.
      - record: atoll:group:imbalance
        expr: >-
          (max by (group) (atoll_group_size_bytes) / (max by (group) (atoll_group_capacity) > 0))
          / on () group_left () (sum(max by (group) (atoll_group_size_bytes) and max by (group) (atoll_group_capacity) > 0)
          / sum(max by (group) (atoll_group_capacity) and max by (group) (atoll_group_size_bytes))) - 1

      # Disk and PostgreSQL health, per instance.
      - record: atoll:postgres:disk_free_ratio
        expr: postgres_disk_free_bytes / postgres_disk_bytes
      - record: atoll:coordinator:disk_free_ratio
        expr: atoll_disk_free_bytes / atoll_disk_bytes
      - record: atoll:postgres:blocks_read_per_second
        expr: sum by (instance) (rate(postgres_blocks_read_total[5m]))
      - record: atoll:postgres:cache_hit_ratio
        expr: >-
          sum by (instance) (rate(postgres_blocks_hit_total[5m]))
          / (sum by (instance) (rate(postgres_blocks_hit_total[5m])) + sum by (instance) (rate(postgres_blocks_read_total[5m])))
      - record: atoll:postgres:connections_used_ratio
        expr: sum by (instance) (postgres_connections) / sum by (instance) (postgres_connections_max)
      - record: atoll:postgres:dead_rows_ratio
        expr: postgres_dead_rows / (postgres_dead_rows + postgres_live_rows)
      # The share of scans on entry tables that used an index.
      - record: atoll:postgres:index_scans_ratio
        expr: >-
          1 - sum by (instance) (rate(postgres_scans_total{kind="entries",method="heap"}[5m]))
          / sum by (instance) (rate(postgres_scans_total{kind="entries"}[5m]))

      # The machines, from node_exporter. A CPU that waits for I/O counts as idle.
      - record: atoll:host:cpu_used_ratio
        expr: 1 - avg by (instance) (sum by (instance, cpu) (rate(node_cpu_seconds_total{job="atoll-host",mode=~"idle|iowait"}[5m])))
      - record: atoll:host:memory_available_ratio
        expr: max by (instance) (node_memory_MemAvailable_bytes{job="atoll-host"} / node_memory_MemTotal_bytes)
      - record: atoll:host:disk_free_ratio
        expr: >-
          min by (instance, mountpoint) (node_filesystem_avail_bytes{job="atoll-host",fstype!~"tmpfs|ramfs"}
          / node_filesystem_size_bytes and node_filesystem_readonly == 0)
