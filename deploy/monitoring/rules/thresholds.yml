# All alert thresholds, as series that the rules in alerts.yml compare against. Values are seconds,
# bytes, counts or ratios from 0 to 1. The `for` durations are in alerts.yml.

groups:
  - name: atoll-thresholds
    rules:
      - {record: "atoll:threshold", labels: {of: search_p95_warning}, expr: vector(0.05)}
      - {record: "atoll:threshold", labels: {of: search_p95_critical}, expr: vector(0.1)}
      - {record: "atoll:threshold", labels: {of: search_p99_critical}, expr: vector(0.5)}
      # The minimum share of requests that return neither 5xx nor 429.
      - {record: "atoll:threshold", labels: {of: success_ratio}, expr: vector(0.95)}
      # The same share over 30 days. It defines the error budget, and raises no alert.
      - {record: "atoll:threshold", labels: {of: availability_objective}, expr: vector(0.999)}
      # The result cache's hit ratio. The alert also requires the minimum of lookups per second.
      - {record: "atoll:threshold", labels: {of: cache_hit_ratio}, expr: vector(0.9)}
      - {record: "atoll:threshold", labels: {of: cache_min_lookups}, expr: vector(100)}
      # The average number of requests that wait for a connection of one pool.
      - {record: "atoll:threshold", labels: {of: pool_waiting}, expr: vector(1)}
      - {record: "atoll:threshold", labels: {of: pool_used_warning}, expr: vector(0.7)}
      - {record: "atoll:threshold", labels: {of: pool_used_critical}, expr: vector(0.95)}
      # Queries per minute and shard that take over 100 ms. The 100 ms limit is a histogram bucket
      # boundary, selected in records.yml.
      - {record: "atoll:threshold", labels: {of: slow_shard_queries_per_minute}, expr: vector(10)}
      # The coordinators' calls per minute and worker of statements that average over 100 ms.
      - {record: "atoll:threshold", labels: {of: slow_statements_per_minute}, expr: vector(10)}
      # A group's relative deviation from the mean. A rebalance corrects deviations above 0.2, so
      # exceeding this value means that no rebalance ran or that none can help.
      - {record: "atoll:threshold", labels: {of: imbalance}, expr: vector(0.3)}
      # The imbalance alert ignores clusters smaller than this.
      - {record: "atoll:threshold", labels: {of: imbalance_min_bytes}, expr: vector(1e9)}
      # The minimum free share of a file system.
      - {record: "atoll:threshold", labels: {of: disk_free}, expr: vector(0.1)}
      # AtollDiskFullSoon fires if a disk is predicted to fill within this time, and its free share
      # is below disk_forecast_max_free.
      - {record: "atoll:threshold", labels: {of: disk_forecast_seconds}, expr: vector(3600)}
      - {record: "atoll:threshold", labels: {of: disk_forecast_max_free}, expr: vector(0.5)}
      # Also applies to multixact IDs. Autovacuum freezes rows at an age of 200 million, and
      # PostgreSQL rejects writes at about 2.1 billion.
      - {record: "atoll:threshold", labels: {of: transaction_id_age}, expr: vector(5e8)}
      # Half of the 4 GB at which a managed server invalidates a slot.
      - {record: "atoll:threshold", labels: {of: slot_retained_bytes}, expr: vector(2e9)}
      - {record: "atoll:threshold", labels: {of: connections_used}, expr: vector(0.9)}
      # The share of dead rows per table kind. The alert also requires the minimum count.
      - {record: "atoll:threshold", labels: {of: dead_rows_ratio}, expr: vector(0.2)}
      - {record: "atoll:threshold", labels: {of: dead_rows_min_count}, expr: vector(1e5)}
      - {record: "atoll:threshold", labels: {of: transaction_seconds}, expr: vector(3600)}
      # The shared buffer hit ratio. The alert also requires the minimum of block reads per second.
      - {record: "atoll:threshold", labels: {of: buffer_hit_ratio}, expr: vector(0.95)}
      - {record: "atoll:threshold", labels: {of: buffer_hit_min_reads}, expr: vector(100)}
      - {record: "atoll:threshold", labels: {of: replication_lag_warning}, expr: vector(10)}
      - {record: "atoll:threshold", labels: {of: replication_lag_critical}, expr: vector(60)}
      # Seconds that a quantized or text index lags behind its table.
      - {record: "atoll:threshold", labels: {of: index_lag}, expr: vector(60)}
      # 14 days.
      - {record: "atoll:threshold", labels: {of: certificate_remaining_seconds}, expr: vector(1209600)}
      # The replay lag of a group's standby, in seconds.
      - {record: "atoll:threshold", labels: {of: standby_lag}, expr: vector(10)}
      # A machine's busy share of CPU time, and its minimum shares of available memory and disk space.
      - {record: "atoll:threshold", labels: {of: host_cpu_used}, expr: vector(0.8)}
      - {record: "atoll:threshold", labels: {of: host_memory_available}, expr: vector(0.1)}
      - {record: "atoll:threshold", labels: {of: host_disk_free}, expr: vector(0.1)}
