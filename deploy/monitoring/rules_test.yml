# Unit tests for the rules: `promtool test rules rules_test.yml`. Each alert has a case that fires,
# and a case that stays below the threshold or the `for` duration.

rule_files: [rules/thresholds.yml, rules/records.yml, rules/alerts.yml]
evaluation_interval: 15s
# Without a fixed order, an alert could read the recorded values of the previous evaluation.
group_eval_order: [atoll-thresholds, atoll-records, atoll-alerts]

tests:
  - name: a coordinator outage alerts, and a short restart does not
    interval: 15s
    input_series:
      - {series: 'up{job="atoll-coordinator",instance="c1:7700"}', values: "1x4 0x20"}
      - {series: 'up{job="atoll-coordinator",instance="c2:7700"}', values: "1x4 0x3 1x20"}
      - {series: 'up{job="atoll-agent",instance="w1:7800"}', values: "0x24"}
    alert_rule_test:
      - {eval_time: 2m, alertname: AtollCoordinatorDown, exp_alerts: []}
      - eval_time: 2m30s
        alertname: AtollCoordinatorDown
        exp_alerts:
          - exp_labels: {severity: critical, job: atoll-coordinator, instance: "c1:7700"}
            exp_annotations:
              summary: Coordinator c1:7700 cannot be scraped.
              runbook: docs/how-to/runbooks/coordinators.md#atollcoordinatordown

  - name: an agent outage alerts, and a short restart does not
    interval: 15s
    input_series:
      - {series: 'up{job="atoll-agent",instance="w1:7800"}', values: "1x4 0x40"}
      - {series: 'up{job="atoll-agent",instance="w2:7800"}', values: "1x4 0x10 1x30"}
      - {series: 'up{job="atoll-coordinator",instance="c1:7700"}', values: "0x44"}
    alert_rule_test:
      - {eval_time: 6m, alertname: AtollAgentNotScraped, exp_alerts: []}
      - eval_time: 6m30s
        alertname: AtollAgentNotScraped
        exp_alerts:
          - exp_labels: {severity: warning, job: atoll-agent, instance: "w1:7800"}
            exp_annotations:
              summary: Agent w1:7800 cannot be scraped. Its disk and PostgreSQL server are not monitored.
              runbook: docs/how-to/runbooks/workers.md#atollagentnotscraped

  # w1 is up without metrics, w2 is up with metrics, and w3 is a standby.
  - name: missing PostgreSQL metrics alert only on a primary that is up
    interval: 15s
    input_series:
      - {series: 'postgres_up{job="atoll-agent",instance="w1"}', values: "1x40"}
      - {series: 'postgres_transaction_id_age{job="atoll-agent",instance="w1"}', values: "1e6x4 stale"}
      - {series: 'postgres_up{job="atoll-agent",instance="w2"}', values: "1x40"}
      - {series: 'postgres_transaction_id_age{job="atoll-agent",instance="w2"}', values: "1e6x40"}
      - {series: 'postgres_up{job="atoll-agent",instance="w3"}', values: "0x40"}
    alert_rule_test:
      - {eval_time: 6m, alertname: AtollPostgresMetricsMissing, exp_alerts: []}
      - eval_time: 6m30s
        alertname: AtollPostgresMetricsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: atoll-agent, instance: w1}
            exp_annotations:
              summary: PostgreSQL on w1 is up, but its agent cannot collect metrics.
              runbook: docs/how-to/runbooks/postgresql.md#atollpostgresmetricsmissing

  - name: a missing leader alerts, and a quick election does not
    interval: 15s
    input_series:
      - {series: 'atoll_raft_leader{instance="c1"}', values: "1x4 0x3 0x8 0x10"}
      - {series: 'atoll_raft_leader{instance="c2"}', values: "0x4 0x3 1x8 0x10"}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: AtollNoLeader, exp_alerts: []}
      - {eval_time: 4m30s, alertname: AtollNoLeader, exp_alerts: []}
      - eval_time: 5m45s
        alertname: AtollNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The coordinators have no Raft leader. The catalog cannot change.
              runbook: docs/how-to/runbooks/coordinators.md#atollnoleader

  - name: a catalog that is minutes stale alerts, and a lag of seconds does not
    interval: 15s
    input_series:
      - {series: 'atoll_catalog_version{instance="c1"}', values: "10+1x40"}
      - {series: 'atoll_catalog_version{instance="c2"}', values: "8+1x40"}
      - {series: 'atoll_catalog_version{instance="c3"}', values: "10x40"}
    alert_rule_test:
      - {eval_time: 2m15s, alertname: AtollCatalogStale, exp_alerts: []}
      - eval_time: 5m
        alertname: AtollCatalogStale
        exp_alerts:
          - exp_labels: {severity: warning, instance: c3}
            exp_annotations:
              summary: The catalog on coordinator c3 is more than 2 minutes out of date.
              runbook: docs/how-to/runbooks/coordinators.md#atollcatalogstale

  - name: a worker that is down is distinguished from a partitioned worker
    interval: 15s
    input_series:
      - {series: 'atoll_worker_up{instance="c1",worker="w1"}', values: "0x20"}
      - {series: 'atoll_worker_up{instance="c2",worker="w1"}', values: "0x20"}
      - {series: 'atoll_worker_up{instance="c1",worker="w2"}', values: "0x20"}
      - {series: 'atoll_worker_up{instance="c2",worker="w2"}', values: "1x20"}
      - {series: 'atoll_worker_up{instance="c1",worker="w3"}', values: "1x20"}
      - {series: 'atoll_worker_up{instance="c2",worker="w3"}', values: "1x20"}
    alert_rule_test:
      - {eval_time: 45s, alertname: AtollWorkerDown, exp_alerts: []}
      - {eval_time: 1m45s, alertname: AtollWorkerPartitioned, exp_alerts: []}
      - eval_time: 3m
        alertname: AtollWorkerDown
        exp_alerts:
          - exp_labels: {severity: critical, worker: w1}
            exp_annotations:
              summary: Worker w1 is down or unreachable from all coordinators.
              runbook: docs/how-to/runbooks/workers.md#atollworkerdown
      - eval_time: 3m
        alertname: AtollWorkerPartitioned
        exp_alerts:
          - exp_labels: {severity: warning, worker: w2}
            exp_annotations:
              summary: Worker w2 is unreachable from some coordinators.
              runbook: docs/how-to/runbooks/workers.md#atollworkerpartitioned

  # On each of 2 coordinators, 96 % of searches finish within 50 ms.
  - name: fast searches do not alert
    interval: 15s
    input_series:
      - {series: 'vector_search_duration_seconds_bucket{instance="c1",scope="one",le="0.02"}', values: "0+90x80"}
      - {series: 'vector_search_duration_seconds_bucket{instance="c1",scope="one",le="0.05"}', values: "0+96x80"}
      - {series: 'vector_search_duration_seconds_bucket{instance="c1",scope="one",le="+Inf"}', values: "0+100x80"}
      - {series: 'vector_search_duration_seconds_count{instance="c1",scope="one"}', values: "0+100x80"}
      - {series: 'vector_search_duration_seconds_bucket{instance="c2",scope="all",le="0.02"}', values: "0+90x80"}
      - {series: 'vector_search_duration_seconds_bucket{instance="c2",scope="all",le="0.05"}', values: "0+96x80"}
      - {series: 'vector_search_duration_seconds_bucket{instance="c2",scope="all",le="+Inf"}', values: "0+100x80"}
      - {series: 'vector_search_duration_seconds_count{instance="c2",scope="all"}', values: "0+100x80"}
    promql_expr_test:
      - {expr: "round(1e6 * atoll:search_seconds:p95)", eval_time: 10m, exp_samples: [{value: 45000}]}
      - {expr: "round(1e6 * atoll:search_seconds:p50)", eval_time: 10m, exp_samples: [{value: 11111}]}
      - {expr: "round(15 * atoll:searches:rate)", eval_time: 10m, exp_samples: [{value: 200}]}
    alert_rule_test:
      - {eval_time: 19m, alertname: AtollSearchSlow, exp_alerts: []}
      - {eval_time: 19m, alertname: AtollSearchVerySlow, exp_alerts: []}
      - {eval_time: 19m, alertname: AtollSearchTailSlow, exp_alerts: []}

  - name: a p95 of 75 ms raises only the warning
    interval: 15s
    input_series:
      - {series: 'vector_search_duration_seconds_bucket{le="0.05"}', values: "0+90x80"}
      - {series: 'vector_search_duration_seconds_bucket{le="0.1"}', values: "0+100x80"}
      - {series: 'vector_search_duration_seconds_bucket{le="+Inf"}', values: "0+100x80"}
    alert_rule_test:
      - {eval_time: 9m, alertname: AtollSearchSlow, exp_alerts: []}
      - {eval_time: 15m, alertname: AtollSearchVerySlow, exp_alerts: []}
      - eval_time: 15m
        alertname: AtollSearchSlow
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The p95 search latency is 75ms.
              runbook: docs/how-to/runbooks/search.md#atollsearchslow

  - name: a p95 of 190 ms and a p99 of 750 ms are critical
    interval: 15s
    input_series:
      - {series: 'vector_search_duration_seconds_bucket{le="0.1"}', values: "0+92x80"}
      - {series: 'vector_search_duration_seconds_bucket{le="0.25"}', values: "0+97x80"}
      - {series: 'vector_search_duration_seconds_bucket{le="0.5"}', values: "0+98x80"}
      - {series: 'vector_search_duration_seconds_bucket{le="1"}', values: "0+100x80"}
      - {series: 'vector_search_duration_seconds_bucket{le="+Inf"}', values: "0+100x80"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollSearchVerySlow, exp_alerts: []}
      - {eval_time: 4m, alertname: AtollSearchTailSlow, exp_alerts: []}
      - eval_time: 8m
        alertname: AtollSearchVerySlow
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The p95 search latency is 190ms.
              runbook: docs/how-to/runbooks/search.md#atollsearchveryslow
      - eval_time: 8m
        alertname: AtollSearchTailSlow
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The p99 search latency is 750ms.
              runbook: docs/how-to/runbooks/search.md#atollsearchtailslow

  # Of 200 searches per minute, 12 are slow on shard 1 and 8 on shard 2. Slow writes do not count.
  - name: only a shard above the slow query rate alerts
    interval: 15s
    input_series:
      - {series: 'shard_query_latency_seconds_bucket{shard_id="1",query_type="exact",le="0.1"}', values: "0+47x60"}
      - {series: 'shard_query_latency_seconds_count{shard_id="1",query_type="exact"}', values: "0+50x60"}
      - {series: 'shard_query_latency_seconds_bucket{shard_id="2",query_type="hnsw",le="0.1"}', values: "0+48x60"}
      - {series: 'shard_query_latency_seconds_count{shard_id="2",query_type="hnsw"}', values: "0+50x60"}
      - {series: 'shard_query_latency_seconds_bucket{shard_id="2",query_type="write",le="0.1"}', values: "0x60"}
      - {series: 'shard_query_latency_seconds_count{shard_id="2",query_type="write"}', values: "0+50x60"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollShardSlow, exp_alerts: []}
      - eval_time: 12m
        alertname: AtollShardSlow
        exp_alerts:
          - exp_labels: {severity: warning, shard_id: "1"}
            exp_annotations:
              summary: Shard 1 has 12 queries per minute that take over 100 ms.
              runbook: docs/how-to/runbooks/search.md#atollshardslow

  # c1 stays below target, c2 recovers, and c3 has only an unrelated finding.
  - name: recall alerts only after an hour below target
    interval: 15s
    input_series:
      - {series: 'atoll_findings{instance="c1",code="recall-below-target",severity="warning"}', values: "2x280"}
      - {series: 'atoll_findings{instance="c2",code="recall-below-target",severity="warning"}', values: "1x200 stale"}
      - {series: 'atoll_findings{instance="c3",code="index-lag",severity="warning"}', values: "1x280"}
    alert_rule_test:
      - {eval_time: 59m, alertname: AtollRecallLow, exp_alerts: []}
      - eval_time: 62m
        alertname: AtollRecallLow
        exp_alerts:
          - exp_labels: {severity: warning, instance: c1}
            exp_annotations:
              summary: The estimated recall on c1 has been below target for 1 hour.
              runbook: docs/how-to/runbooks/search.md#atollrecalllow

  # 4 % of client requests fail. Health probes and 404 responses are not failures.
  - name: a success rate of 96 % does not alert
    interval: 15s
    input_series:
      - {series: 'atoll_http_requests_total{route="/readyz",status="503"}', values: "0+900x40"}
      - {series: 'atoll_http_requests_total{route="/v1/collections/{c}/search",status="200"}', values: "0+90x40"}
      - {series: 'atoll_http_requests_total{route="/v1/collections/{c}/search",status="404"}', values: "0+6x40"}
      - {series: 'atoll_http_requests_total{route="/v1/collections/{c}/search",status="503"}', values: "0+4x40"}
    promql_expr_test:
      - expr: atoll:requests:success_ratio
        eval_time: 5m
        exp_samples: [{labels: "atoll:requests:success_ratio", value: 0.96}]
    alert_rule_test:
      - {eval_time: 9m, alertname: AtollRequestsFailing, exp_alerts: []}

  - name: the success ratio is 1 without an error series
    interval: 15s
    input_series:
      - {series: 'atoll_http_requests_total{route="/v1/collections",status="200"}', values: "0+5x40"}
    promql_expr_test:
      - expr: atoll:requests:success_ratio
        eval_time: 5m
        exp_samples: [{labels: "atoll:requests:success_ratio", value: 1}]
    alert_rule_test:
      - {eval_time: 9m, alertname: AtollRequestsFailing, exp_alerts: []}

  - name: both 5xx and 429 responses count as failures
    interval: 15s
    input_series:
      - {series: 'atoll_http_requests_total{route="/v1/collections/{c}/search",status="200"}', values: "0+93x40"}
      - {series: 'atoll_http_requests_total{route="/v1/collections/{c}/search",status="503"}', values: "0+3x40"}
      - {series: 'atoll_http_requests_total{route="/v1/collections/{c}/search",status="429"}', values: "0+4x40"}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: AtollRequestsFailing, exp_alerts: []}
      - eval_time: 5m
        alertname: AtollRequestsFailing
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The request success rate is 93%.
              runbook: docs/how-to/runbooks/search.md#atollrequestsfailing

  # w1: c1's pool is full from the second minute, and c2's is idle. w2: 80 % used. w3: 70 % used.
  # w4: full at occasional scrapes only. w5: 39 of 40 connections used after 5 minutes.
  - name: sustained pool utilization alerts, and spikes do not
    interval: 15s
    input_series:
      - {series: 'db_connections_active{instance="c1",worker="w1"}', values: "0x4 20x40"}
      - {series: 'db_connections_max{instance="c1",worker="w1"}', values: "20x44"}
      - {series: 'db_connections_active{instance="c2",worker="w1"}', values: "0x44"}
      - {series: 'db_connections_max{instance="c2",worker="w1"}', values: "20x44"}
      - {series: 'db_connections_active{instance="c1",worker="w2"}', values: "16x44"}
      - {series: 'db_connections_max{instance="c1",worker="w2"}', values: "20x44"}
      - {series: 'db_connections_active{instance="c1",worker="w3"}', values: "14x44"}
      - {series: 'db_connections_max{instance="c1",worker="w3"}', values: "20x44"}
      - {series: 'db_connections_active{instance="c1",worker="w4"}', values: "20 0 0 20 0 0 0 20 20 0 0 0 20 0 0 20 0 0 20 0 0 0 20 0 20 0 0 0 20 0 0 20 0x12"}
      - {series: 'db_connections_max{instance="c1",worker="w4"}', values: "20x44"}
      - {series: 'db_connections_active{instance="c1",worker="w5"}', values: "0x20 39x24"}
      - {series: 'db_connections_max{instance="c1",worker="w5"}', values: "40x44"}
    alert_rule_test:
      - {eval_time: 2m, alertname: AtollPoolExhausted, exp_alerts: []}
      - {eval_time: 45s, alertname: AtollPoolBusy, exp_alerts: []}
      - eval_time: 3m
        alertname: AtollPoolExhausted
        exp_alerts:
          - exp_labels: {severity: critical, worker: w1}
            exp_annotations:
              summary: A coordinator's connection pool for worker w1 is 100% utilized on average.
              runbook: docs/how-to/runbooks/workers.md#atollpoolexhausted
      - eval_time: 3m
        alertname: AtollPoolBusy
        exp_alerts:
          - exp_labels: {severity: warning, worker: w2}
            exp_annotations:
              summary: A coordinator's connection pool for worker w2 is 80% utilized on average.
              runbook: docs/how-to/runbooks/workers.md#atollpoolbusy
      - eval_time: 8m15s
        alertname: AtollPoolExhausted
        exp_alerts:
          - exp_labels: {severity: critical, worker: w1}
            exp_annotations:
              summary: A coordinator's connection pool for worker w1 is 100% utilized on average.
              runbook: docs/how-to/runbooks/workers.md#atollpoolexhausted
          - exp_labels: {severity: critical, worker: w5}
            exp_annotations:
              summary: A coordinator's connection pool for worker w5 is 97.5% utilized on average.
              runbook: docs/how-to/runbooks/workers.md#atollpoolexhausted

  # The groups hold 10, 10 and 20 GB per 100 units of capacity, and the mean is 12.5 GB. g4 is
  # draining and excluded. Two coordinators report the sizes, which must not be counted twice.
  - name: a group that is too large for its capacity alerts
    interval: 15s
    input_series:
      - {series: 'atoll_group_size_bytes{instance="c1",group="g1"}', values: "10e9x100"}
      - {series: 'atoll_group_size_bytes{instance="c1",group="g2"}', values: "20e9x100"}
      - {series: 'atoll_group_size_bytes{instance="c1",group="g3"}', values: "20e9x100"}
      - {series: 'atoll_group_size_bytes{instance="c1",group="g4"}', values: "90e9x100"}
      - {series: 'atoll_group_size_bytes{instance="c2",group="g1"}', values: "10e9x100"}
      - {series: 'atoll_group_size_bytes{instance="c2",group="g2"}', values: "20e9x100"}
      - {series: 'atoll_group_size_bytes{instance="c2",group="g3"}', values: "20e9x100"}
      - {series: 'atoll_group_capacity{instance="c1",group="g1"}', values: "100x100"}
      - {series: 'atoll_group_capacity{instance="c1",group="g2"}', values: "200x100"}
      - {series: 'atoll_group_capacity{instance="c1",group="g3"}', values: "100x100"}
      - {series: 'atoll_group_capacity{instance="c1",group="g4"}', values: "0x100"}
      - {series: 'atoll_moves_active{instance="c1"}', values: "0x100"}
    promql_expr_test:
      - expr: round(100 * atoll:group:imbalance)
        eval_time: 5m
        exp_samples:
          - {labels: '{group="g1"}', value: -20}
          - {labels: '{group="g2"}', value: -20}
          - {labels: '{group="g3"}', value: 60}
    alert_rule_test:
      - {eval_time: 14m, alertname: AtollImbalance, exp_alerts: []}
      - eval_time: 16m
        alertname: AtollImbalance
        exp_alerts:
          - exp_labels: {severity: warning, group: g3}
            exp_annotations:
              summary: The utilization of group g3 differs from the mean by 60%.
              runbook: docs/how-to/runbooks/moves.md#atollimbalance

  - name: imbalance does not alert during a move
    interval: 15s
    input_series:
      - {series: 'atoll_group_size_bytes{group="g1"}', values: "10e9x100"}
      - {series: 'atoll_group_size_bytes{group="g2"}', values: "0x100"}
      - {series: 'atoll_group_capacity{group="g1"}', values: "100x100"}
      - {series: 'atoll_group_capacity{group="g2"}', values: "100x100"}
      - {series: 'atoll_moves_active', values: "0x20 1x80"}
    alert_rule_test:
      - {eval_time: 20m, alertname: AtollImbalance, exp_alerts: []}

  - name: a group of unknown size does not count as empty
    interval: 15s
    input_series:
      - {series: 'atoll_group_size_bytes{group="g1"}', values: "10e9x100"}
      - {series: 'atoll_group_size_bytes{group="g2"}', values: "10e9x100"}
      - {series: 'atoll_group_capacity{group="g1"}', values: "100x100"}
      - {series: 'atoll_group_capacity{group="g2"}', values: "100x100"}
      - {series: 'atoll_group_capacity{group="g3"}', values: "100x100"}
      - {series: 'atoll_moves_active', values: "0x100"}
    alert_rule_test:
      - {eval_time: 20m, alertname: AtollImbalance, exp_alerts: []}

  - name: a small deviation or a small cluster does not alert
    interval: 15s
    input_series:
      - {series: 'atoll_group_size_bytes{group="g1"}', values: "12e9x70 6e8x70"}
      - {series: 'atoll_group_size_bytes{group="g2"}', values: "8e9x70 0x70"}
      - {series: 'atoll_group_capacity{group="g1"}', values: "100x140"}
      - {series: 'atoll_group_capacity{group="g2"}', values: "100x140"}
      - {series: 'atoll_moves_active', values: "0x140"}
    alert_rule_test:
      - {eval_time: 17m, alertname: AtollImbalance, exp_alerts: []}
      - {eval_time: 34m, alertname: AtollImbalance, exp_alerts: []}

  - name: a persistent error finding alerts, and a brief error or a warning does not
    interval: 15s
    input_series:
      - {series: 'atoll_findings{instance="c1",code="not-placed",severity="error"}', values: "1x20 stale"}
      - {series: 'atoll_findings{instance="c1",code="pgvector-old",severity="error"}', values: "2x80"}
      - {series: 'atoll_findings{instance="c2",code="pgvector-old",severity="error"}', values: "2x80"}
      - {series: 'atoll_findings{instance="c1",code="index-lag",severity="warning"}', values: "1x80"}
    alert_rule_test:
      - {eval_time: 9m, alertname: AtollErrorFinding, exp_alerts: []}
      - eval_time: 11m
        alertname: AtollErrorFinding
        exp_alerts:
          - exp_labels: {severity: critical, code: pgvector-old}
            exp_annotations:
              summary: atoll doctor has reported the error pgvector-old for 10 minutes.
              runbook: docs/how-to/runbooks/coordinators.md#atollerrorfinding

  - name: only an index that lags for minutes alerts
    interval: 15s
    input_series:
      - {series: 'atoll_agent_index_lag_seconds{instance="w1",collection="a"}', values: "30x100"}
      - {series: 'atoll_agent_index_lag_seconds{instance="w1",collection="b"}', values: "120x100"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollIndexLag, exp_alerts: []}
      - eval_time: 7m
        alertname: AtollIndexLag
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1, collection: b}
            exp_annotations:
              summary: The index of collection b on w1 lags by 2m 0s.
              runbook: docs/how-to/runbooks/search.md#atollindexlag

  - name: an unavailable index alerts, and one that is building does not
    interval: 15s
    input_series:
      - {series: 'atoll_agent_index_tables{instance="w1",state="building"}', values: "3x100"}
      - {series: 'atoll_agent_index_tables{instance="w2",state="unavailable"}', values: "0x100"}
      - {series: 'atoll_agent_index_tables{instance="w1",state="unavailable"}', values: "2x100"}
    alert_rule_test:
      - {eval_time: 1m, alertname: AtollIndexUnavailable, exp_alerts: []}
      - eval_time: 3m
        alertname: AtollIndexUnavailable
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1, state: unavailable}
            exp_annotations:
              summary: 2 indexes on w1 are in state unavailable.
              runbook: docs/how-to/runbooks/search.md#atollindexunavailable

  - name: queued HNSW builds alert only while none is running
    interval: 15s
    input_series:
      - {series: 'hnsw_index_builds_waiting{instance="w1:7800"}', values: "3x100"}
      - {series: 'hnsw_index_builds_active{instance="w1:7800"}', values: "1x100"}
      - {series: 'hnsw_index_builds_waiting{instance="w2:7800"}', values: "3x100"}
      - {series: 'hnsw_index_builds_active{instance="w2:7800"}', values: "0x100"}
    alert_rule_test:
      - {eval_time: 14m, alertname: AtollIndexBuildFailing, exp_alerts: []}
      - eval_time: 16m
        alertname: AtollIndexBuildFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: "w2:7800"}
            exp_annotations:
              summary: HNSW builds are queued on w2:7800, and none is running.
              runbook: docs/how-to/runbooks/search.md#atollindexbuildfailing

  - name: the cache hit ratio covers all coordinators
    interval: 15s
    input_series:
      - {series: 'cache_hits_total{instance="c1"}', values: "0+3x40"}
      - {series: 'cache_misses_total{instance="c1"}', values: "0+1x40"}
      - {series: 'cache_hits_total{instance="c2"}', values: "0+3x40"}
      - {series: 'cache_misses_total{instance="c2"}', values: "0+1x40"}
    promql_expr_test:
      - expr: atoll:cache:hit_ratio
        eval_time: 8m
        exp_samples: [{labels: "atoll:cache:hit_ratio", value: 0.75}]

  # The hit ratio is 75 % at 4 lookups per second, then 95 % at 200, then 75 % at 200.
  - name: a low cache hit ratio alerts only with many lookups
    interval: 1m
    input_series:
      - {series: 'cache_hits_total{instance="c1"}', values: "0+180x25 15900+11400x24 298500+9000x24"}
      - {series: 'cache_misses_total{instance="c1"}', values: "0+60x25 2100+600x24 19500+3000x24"}
    alert_rule_test:
      - {eval_time: 25m, alertname: AtollCacheHitRatioLow, exp_alerts: []}
      - {eval_time: 50m, alertname: AtollCacheHitRatioLow, exp_alerts: []}
      - eval_time: 72m
        alertname: AtollCacheHitRatioLow
        exp_alerts:
          - exp_labels: {severity: info}
            exp_annotations:
              summary: The result cache serves 75% of cacheable searches.
              runbook: docs/how-to/runbooks/search.md#atollcachehitratiolow

  - name: a lasting queue for connections alerts, and a burst does not
    interval: 15s
    input_series:
      - {series: 'db_connections_waiting{instance="c1",worker="w1"}', values: "3x40"}
      - {series: 'db_connections_waiting{instance="c2",worker="w1"}', values: "0x40"}
      - {series: 'db_connections_waiting{instance="c1",worker="w2"}', values: "0x4 100x4 0x30"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollPoolQueueing, exp_alerts: []}
      - eval_time: 6m30s
        alertname: AtollPoolQueueing
        exp_alerts:
          - exp_labels: {severity: warning, worker: w1}
            exp_annotations:
              summary: On average, 3 requests wait for a connection to worker w1.
              runbook: docs/how-to/runbooks/workers.md#atollpoolqueueing

  - name: 4 failures in 10,000 requests leave 60 % of the error budget
    interval: 15s
    input_series:
      - {series: 'atoll_http_requests_total{route="/v1/x",status="200"}', values: "0+9996x40"}
      - {series: 'atoll_http_requests_total{route="/v1/x",status="503"}', values: "0+4x40"}
      - {series: 'atoll_http_requests_total{route="/readyz",status="503"}', values: "0+100x40"}
    promql_expr_test:
      - {expr: "round(100 * atoll:error_budget:remaining_ratio)", eval_time: 10m, exp_samples: [{value: 60}]}

  # Free space: w1 8 %, w2 12 %, coordinator c1 4 %. w1 has old transaction IDs, w2 has old
  # multixact IDs, and w3 has neither.
  - name: low disk space and old transaction IDs alert
    interval: 15s
    input_series:
      - {series: 'postgres_disk_bytes{instance="w1"}', values: "100e9x80"}
      - {series: 'postgres_disk_free_bytes{instance="w1"}', values: "8e9x80"}
      - {series: 'postgres_disk_bytes{instance="w2"}', values: "100e9x80"}
      - {series: 'postgres_disk_free_bytes{instance="w2"}', values: "12e9x80"}
      - {series: 'atoll_disk_bytes{instance="c1"}', values: "50e9x80"}
      - {series: 'atoll_disk_free_bytes{instance="c1"}', values: "2e9x80"}
      - {series: 'postgres_transaction_id_age{instance="w1"}', values: "6e8x80"}
      - {series: 'postgres_multixact_id_age{instance="w1"}', values: "1e6x80"}
      - {series: 'postgres_transaction_id_age{instance="w2"}', values: "2e8x80"}
      - {series: 'postgres_multixact_id_age{instance="w2"}', values: "7e8x80"}
      - {series: 'postgres_transaction_id_age{instance="w3"}', values: "2e8x80"}
      - {series: 'postgres_multixact_id_age{instance="w3"}', values: "2e8x80"}
    alert_rule_test:
      - {eval_time: 45s, alertname: AtollDiskFilling, exp_alerts: []}
      - {eval_time: 9m, alertname: AtollWraparoundRisk, exp_alerts: []}
      - eval_time: 1m30s
        alertname: AtollDiskFilling
        exp_alerts:
          - exp_labels: {severity: critical, instance: c1}
            exp_annotations:
              summary: The disk on c1 has 4% free space.
              runbook: docs/how-to/runbooks/workers.md#atolldiskfilling
          - exp_labels: {severity: critical, instance: w1}
            exp_annotations:
              summary: The disk on w1 has 8% free space.
              runbook: docs/how-to/runbooks/workers.md#atolldiskfilling
      - eval_time: 12m
        alertname: AtollWraparoundRisk
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1}
            exp_annotations:
              summary: The oldest unfrozen transaction or multixact ID on w1 has an age of 600M.
              runbook: docs/how-to/runbooks/postgresql.md#atollwraparoundrisk
          - exp_labels: {severity: critical, instance: w2}
            exp_annotations:
              summary: The oldest unfrozen transaction or multixact ID on w2 has an age of 700M.
              runbook: docs/how-to/runbooks/postgresql.md#atollwraparoundrisk

  # w1 grows by 100 MB/s and is full after 10 minutes. w2 grows as fast, but only for 2 minutes. w3
  # is mostly empty. w4 would take a day to fill.
  - name: the disk forecast alerts only on sustained growth with little free space
    interval: 15s
    input_series:
      - {series: 'postgres_disk_bytes{instance="w1"}', values: "100e9x60"}
      - {series: 'postgres_disk_free_bytes{instance="w1"}', values: "60e9-1.5e9x40 0x20"}
      - {series: 'postgres_disk_bytes{instance="w2"}', values: "1000e9x60"}
      - {series: 'postgres_disk_free_bytes{instance="w2"}', values: "400e9x20 400e9-1.5e9x8 388e9x32"}
      - {series: 'postgres_disk_bytes{instance="w3"}', values: "400e9x60"}
      - {series: 'postgres_disk_free_bytes{instance="w3"}', values: "300e9-1.5e9x60"}
      - {series: 'postgres_disk_bytes{instance="w4"}', values: "100e9x60"}
      - {series: 'postgres_disk_free_bytes{instance="w4"}', values: "30e9-5e6x60"}
    alert_rule_test:
      - {eval_time: 6m, alertname: AtollDiskFullSoon, exp_alerts: []}
      - eval_time: 7m30s
        alertname: AtollDiskFullSoon
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1}
            exp_annotations:
              summary: At the current rate, the disk on w1 will be full within 1 hour.
              runbook: docs/how-to/runbooks/workers.md#atolldiskfullsoon
      # 1.5 GB remain.
      - eval_time: 9m45s
        alertname: AtollDiskFilling
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1}
            exp_annotations:
              summary: The disk on w1 has 1.5% free space.
              runbook: docs/how-to/runbooks/workers.md#atolldiskfilling

  # The certificates expire in 7 and 30 days. promtool's clock starts at 0.
  - name: only a certificate that expires within 14 days alerts
    interval: 15s
    input_series:
      - {series: 'atoll_certificate_expires_at_seconds{instance="w1",setting="tls"}', values: "604800x40"}
      - {series: 'atoll_certificate_expires_at_seconds{instance="w1",setting="postgres"}', values: "2592000x40"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollCertificateExpiring, exp_alerts: []}
      - eval_time: 6m
        alertname: AtollCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1, setting: tls}
            exp_annotations:
              summary: The tls certificate on w1 expires in 6d 23h 54m 0s.
              runbook: docs/how-to/runbooks/coordinators.md#atollcertificateexpiring

  # w1 has an active slot that retains 3 GiB. w2 has an inactive slot that retains 1 GB.
  - name: retained WAL and inactive slots alert separately
    interval: 15s
    input_series:
      - {series: 'postgres_slot_retained_bytes{instance="w1",purpose="other"}', values: "3221225472x160"}
      - {series: 'postgres_slots_inactive{instance="w1",purpose="other"}', values: "0x160"}
      - {series: 'postgres_slot_retained_bytes{instance="w2",purpose="other"}', values: "1e9x160"}
      - {series: 'postgres_slots_inactive{instance="w2",purpose="other"}', values: "1x160"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollSlotRetainsWal, exp_alerts: []}
      - {eval_time: 29m, alertname: AtollSlotInactive, exp_alerts: []}
      - eval_time: 6m
        alertname: AtollSlotRetainsWal
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1, purpose: other}
            exp_annotations:
              summary: A replication slot on w1 retains 3GiB of WAL.
              runbook: docs/how-to/runbooks/replication.md#atollslotretainswal
      - eval_time: 31m
        alertname: AtollSlotInactive
        exp_alerts:
          - exp_labels: {severity: warning, instance: w2, purpose: other}
            exp_annotations:
              summary: A replication slot on w2 is inactive.
              runbook: docs/how-to/runbooks/replication.md#atollslotinactive

  - name: one checksum failure alerts at once
    interval: 1m
    input_series:
      - {series: 'postgres_checksum_failures_total{instance="w1",database="atoll"}', values: "0x4 1x10"}
      - {series: 'postgres_checksum_failures_total{instance="w2",database="atoll"}', values: "0x15"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollChecksumFailures, exp_alerts: []}
      - eval_time: 6m
        alertname: AtollChecksumFailures
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1}
            exp_annotations:
              summary: PostgreSQL on w1 has read corrupt pages.
              runbook: docs/how-to/runbooks/postgresql.md#atollchecksumfailures

  # Both expect a backup every hour. The last one of w1 ended after 10 minutes, and w2 keeps up.
  - name: a failing archive and an old base backup alert
    interval: 1m
    input_series:
      - {series: 'atoll_agent_archive_failing{instance="w1",stanza="a"}', values: "1x200"}
      - {series: 'atoll_agent_archive_failing{instance="w2",stanza="b"}', values: "1x2 0x198"}
      - {series: 'atoll_agent_base_backup_finished_at_seconds{instance="w1",stanza="a"}', values: "600x200"}
      - {series: 'atoll_agent_base_backup_finished_at_seconds{instance="w2",stanza="b"}', values: "0+60x200"}
      - {series: 'atoll_agent_base_backup_interval_seconds{instance="w1",stanza="a"}', values: "3600x200"}
      - {series: 'atoll_agent_base_backup_interval_seconds{instance="w2",stanza="b"}', values: "3600x200"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollArchiveFailing, exp_alerts: []}
      - {eval_time: 185m, alertname: AtollBaseBackupOld, exp_alerts: []}
      - eval_time: 6m
        alertname: AtollArchiveFailing
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1, stanza: a}
            exp_annotations:
              summary: PostgreSQL on w1 is not archiving its WAL.
              runbook: docs/how-to/runbooks/postgresql.md#atollarchivefailing
      - eval_time: 195m
        alertname: AtollBaseBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1, stanza: a}
            exp_annotations:
              summary: The group of w1 has no recent base backup.
              runbook: docs/how-to/runbooks/postgresql.md#atollbasebackupold

  - name: a damaged archive alerts, and another archive finding does not
    interval: 1m
    input_series:
      - {series: 'atoll_findings{instance="c1",code="archive-verification-failed",severity="error"}', values: "1x10"}
      - {series: 'atoll_findings{instance="c1",code="base-backup-damaged",severity="warning"}', values: "1x10"}
      - {series: 'atoll_findings{instance="c1",code="archive-incomplete",severity="warning"}', values: "1x10"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollArchiveDamaged, exp_alerts: []}
      - eval_time: 6m
        alertname: AtollArchiveDamaged
        exp_alerts:
          - exp_labels: {severity: warning, code: archive-verification-failed}
            exp_annotations:
              summary: The archive has the finding archive-verification-failed. Run atoll doctor for the files and the next step.
              runbook: docs/how-to/runbooks/postgresql.md#atollarchivedamaged
          - exp_labels: {severity: warning, code: base-backup-damaged}
            exp_annotations:
              summary: The archive has the finding base-backup-damaged. Run atoll doctor for the files and the next step.
              runbook: docs/how-to/runbooks/postgresql.md#atollarchivedamaged

  - name: an archive that is never verified alerts
    interval: 1m
    input_series:
      - {series: 'atoll_agent_archive_verified_at_seconds{instance="w1",stanza="a"}', values: "0x380"}
      - {series: 'atoll_agent_archive_verified_at_seconds{instance="w2",stanza="b"}', values: "0+60x380"}
      - {series: 'atoll_agent_base_backup_interval_seconds{instance="w1",stanza="a"}', values: "300x380"}
      - {series: 'atoll_agent_base_backup_interval_seconds{instance="w2",stanza="b"}', values: "300x380"}
    alert_rule_test:
      - {eval_time: 365m, alertname: AtollArchiveNotVerified, exp_alerts: []}
      - eval_time: 375m
        alertname: AtollArchiveNotVerified
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1, stanza: a}
            exp_annotations:
              summary: The archive of the group of w1 has not been verified recently.
              runbook: docs/how-to/runbooks/postgresql.md#atollarchivenotverified

  - name: only the coordinators' slow statements alert
    interval: 15s
    input_series:
      - {series: 'postgres_statement_slow_calls_total{instance="w1",role="coordinator"}', values: "0+3x100"}
      - {series: 'postgres_statement_slow_calls_total{instance="w2",role="coordinator"}', values: "0+2x100"}
      - {series: 'postgres_statement_slow_calls_total{instance="w2",role="agent"}', values: "0+9x100"}
    alert_rule_test:
      - {eval_time: 14m, alertname: AtollStatementsSlow, exp_alerts: []}
      - eval_time: 22m
        alertname: AtollStatementsSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1}
            exp_annotations:
              summary: PostgreSQL on w1 runs 12 statements per minute that take over 100 ms.
              runbook: docs/how-to/runbooks/postgresql.md#atollstatementsslow

  # Summed over all states, w1 uses 95 of 100 connections and w2 uses 85.
  - name: high connection usage and a long transaction alert
    interval: 15s
    input_series:
      - {series: 'postgres_connections{instance="w1",state="active"}', values: "35x40"}
      - {series: 'postgres_connections{instance="w1",state="idle"}', values: "60x40"}
      - {series: 'postgres_connections_max{instance="w1"}', values: "100x40"}
      - {series: 'postgres_connections{instance="w2",state="active"}', values: "85x40"}
      - {series: 'postgres_connections_max{instance="w2"}', values: "100x40"}
      - {series: 'postgres_oldest_transaction_seconds{instance="w1"}', values: "7200x40"}
      - {series: 'postgres_oldest_transaction_seconds{instance="w2"}', values: "3000x40"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollPostgresConnectionsHigh, exp_alerts: []}
      - {eval_time: 4m, alertname: AtollLongTransaction, exp_alerts: []}
      - eval_time: 7m
        alertname: AtollPostgresConnectionsHigh
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1}
            exp_annotations:
              summary: PostgreSQL on w1 uses 95% of max_connections.
              runbook: docs/how-to/runbooks/postgresql.md#atollpostgresconnectionshigh
      - eval_time: 7m
        alertname: AtollLongTransaction
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1}
            exp_annotations:
              summary: A transaction on w1 has been open for 2h 0m 0s.
              runbook: docs/how-to/runbooks/postgresql.md#atolllongtransaction

  # Dead rows: 25 % of a large table, 25 % of a small table, and 10 % of a large table.
  - name: dead rows alert only above both the ratio and the count
    interval: 15s
    input_series:
      - {series: 'postgres_live_rows{instance="w1",kind="entries"}', values: "3e6x280"}
      - {series: 'postgres_dead_rows{instance="w1",kind="entries"}', values: "1e6x280"}
      - {series: 'postgres_live_rows{instance="w1",kind="idempotency"}', values: "300x280"}
      - {series: 'postgres_dead_rows{instance="w1",kind="idempotency"}', values: "100x280"}
      - {series: 'postgres_live_rows{instance="w2",kind="entries"}', values: "9e6x280"}
      - {series: 'postgres_dead_rows{instance="w2",kind="entries"}', values: "1e6x280"}
    alert_rule_test:
      - {eval_time: 59m, alertname: AtollDeadRowsHigh, exp_alerts: []}
      - eval_time: 62m
        alertname: AtollDeadRowsHigh
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1, kind: entries}
            exp_annotations:
              summary: 25% of the rows in entries tables on w1 are dead.
              runbook: docs/how-to/runbooks/postgresql.md#atolldeadrowshigh

  # Hit ratios: w1 93 % over 2 busy databases, w2 80 % with few reads, w3 96 % with many reads.
  - name: a low buffer hit ratio alerts only with many reads
    interval: 15s
    input_series:
      - {series: 'postgres_blocks_hit_total{instance="w1",database="atoll"}', values: "0+83000x100"}
      - {series: 'postgres_blocks_read_total{instance="w1",database="atoll"}', values: "0+7000x100"}
      - {series: 'postgres_blocks_hit_total{instance="w1",database="others"}', values: "0+10000x100"}
      - {series: 'postgres_blocks_read_total{instance="w1",database="others"}', values: "0x100"}
      - {series: 'postgres_blocks_hit_total{instance="w2",database="atoll"}', values: "0+80x100"}
      - {series: 'postgres_blocks_read_total{instance="w2",database="atoll"}', values: "0+20x100"}
      - {series: 'postgres_blocks_hit_total{instance="w3",database="atoll"}', values: "0+96000x100"}
      - {series: 'postgres_blocks_read_total{instance="w3",database="atoll"}', values: "0+4000x100"}
      - {series: 'postgres_scans_total{instance="w1",kind="entries",method="heap"}', values: "0+10x100"}
      - {series: 'postgres_scans_total{instance="w1",kind="entries",method="hnsw"}', values: "0+60x100"}
      - {series: 'postgres_scans_total{instance="w1",kind="entries",method="btree"}', values: "0+30x100"}
      - {series: 'postgres_scans_total{instance="w1",kind="idempotency",method="heap"}', values: "0+90x100"}
    promql_expr_test:
      - expr: round(100 * atoll:postgres:cache_hit_ratio)
        eval_time: 10m
        exp_samples:
          - {labels: '{instance="w1"}', value: 93}
          - {labels: '{instance="w2"}', value: 80}
          - {labels: '{instance="w3"}', value: 96}
      - {expr: round(100 * atoll:postgres:index_scans_ratio), eval_time: 10m, exp_samples: [{labels: '{instance="w1"}', value: 90}]}
    alert_rule_test:
      - {eval_time: 14m, alertname: AtollBufferHitRatioLow, exp_alerts: []}
      - eval_time: 17m
        alertname: AtollBufferHitRatioLow
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1}
            exp_annotations:
              summary: The shared buffer hit ratio on w1 is 93%.
              runbook: docs/how-to/runbooks/postgresql.md#atollbufferhitratiolow

  # AtollStandbyLagHigh covers a group's standbys.
  - name: replication lag alerts only for external consumers
    interval: 15s
    input_series:
      - {series: 'postgres_replication_lag_seconds{instance="w1",purpose="other"}', values: "30x20 90x20"}
      - {series: 'postgres_replication_lag_seconds{instance="w2",purpose="other"}', values: "5x40"}
      - {series: 'postgres_replication_lag_seconds{instance="w3",purpose="standby"}', values: "500x40"}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: AtollReplicationLagHigh, exp_alerts: []}
      - {eval_time: 6m30s, alertname: AtollReplicationLagCritical, exp_alerts: []}
      - eval_time: 3m
        alertname: AtollReplicationLagHigh
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1, purpose: other}
            exp_annotations:
              summary: An external subscriber or standby of w1 lags by 30s.
              runbook: docs/how-to/runbooks/replication.md#atollreplicationlaghigh
      - eval_time: 8m
        alertname: AtollReplicationLagCritical
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1, purpose: other}
            exp_annotations:
              summary: An external subscriber or standby of w1 lags by 1m 30s.
              runbook: docs/how-to/runbooks/replication.md#atollreplicationlagcritical

  - name: a missing primary alerts, and a quick failover does not
    interval: 15s
    input_series:
      - {series: 'atoll_group_has_primary{instance="c1",group="g1"}', values: "1x4 0x1 1x20"}
      - {series: 'atoll_group_has_primary{instance="c1",group="g2"}', values: "1x4 0x20"}
      - {series: 'atoll_group_has_primary{instance="c2",group="g2"}', values: "1x4 0x20"}
      - {series: 'atoll_group_has_primary{instance="c1",group="g3"}', values: "0x24"}
      - {series: 'atoll_group_has_primary{instance="c2",group="g3"}', values: "1x24"}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: AtollGroupNoPrimary, exp_alerts: []}
      - eval_time: 2m15s
        alertname: AtollGroupNoPrimary
        exp_alerts:
          - exp_labels: {severity: critical, group: g2}
            exp_annotations:
              summary: Group g2 has no primary and accepts no writes.
              runbook: docs/how-to/runbooks/replication.md#atollgroupnoprimary

  # g1 has exactly a quorum. g2's standbys reconnect quickly, and g3's do not. g4 is still forming
  # and owns no shards, so it has no write quorum.
  - name: blocked writes alert only while a group stays below its write quorum
    interval: 15s
    input_series:
      - {series: 'atoll_group_write_quorum{instance="c1",group="g1"}', values: "2x20"}
      - {series: 'atoll_group_in_sync{instance="c1",group="g1"}', values: "2x20"}
      - {series: 'atoll_group_write_quorum{instance="c1",group="g2"}', values: "2x20"}
      - {series: 'atoll_group_in_sync{instance="c1",group="g2"}', values: "3x4 1 3x15"}
      - {series: 'atoll_group_write_quorum{instance="c1",group="g3"}', values: "2x20"}
      - {series: 'atoll_group_in_sync{instance="c1",group="g3"}', values: "3x4 1x15"}
      - {series: 'atoll_group_in_sync{instance="c1",group="g4"}', values: "1x20"}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: AtollWritesBlocked, exp_alerts: []}
      - eval_time: 2m15s
        alertname: AtollWritesBlocked
        exp_alerts:
          - exp_labels: {severity: critical, group: g3}
            exp_annotations:
              summary: Quorum writes to group g3 are blocked. Its in-sync replica count is 1.
              runbook: docs/how-to/runbooks/replication.md#atollwritesblocked

  - name: a degraded group alerts unless it recovers within 5 minutes
    interval: 15s
    input_series:
      - {series: 'atoll_group_members{instance="c1",group="g1"}', values: "3x40"}
      - {series: 'atoll_group_in_sync{instance="c1",group="g1"}', values: "3x40"}
      - {series: 'atoll_group_members{instance="c1",group="g2"}', values: "3x40"}
      - {series: 'atoll_group_in_sync{instance="c1",group="g2"}', values: "3x4 2x16 3x20"}
      - {series: 'atoll_group_members{instance="c1",group="g3"}', values: "3x40"}
      - {series: 'atoll_group_in_sync{instance="c1",group="g3"}', values: "3x4 2x36"}
    alert_rule_test:
      - {eval_time: 5m45s, alertname: AtollGroupDegraded, exp_alerts: []}
      - eval_time: 6m30s
        alertname: AtollGroupDegraded
        exp_alerts:
          - exp_labels: {severity: warning, group: g3}
            exp_annotations:
              summary: Group g3 is degraded. Its in-sync replica count is 2.
              runbook: docs/how-to/runbooks/replication.md#atollgroupdegraded

  - name: standby lag alerts only when it is sustained
    interval: 15s
    input_series:
      - {series: 'replication_lag_seconds{instance="c1",group="g1",worker="w2"}', values: "0x10 9x30"}
      - {series: 'replication_lag_seconds{instance="c1",group="g1",worker="w3"}', values: "0x10 11x7 0x30"}
      - {series: 'replication_lag_seconds{instance="c1",group="g2",worker="w5"}', values: "0x10 12x30"}
      - {series: 'replication_lag_seconds{instance="c2",group="g2",worker="w5"}', values: "0x10 15x30"}
    alert_rule_test:
      - {eval_time: 4m15s, alertname: AtollStandbyLagHigh, exp_alerts: []}
      - eval_time: 5m
        alertname: AtollStandbyLagHigh
        exp_alerts:
          - exp_labels: {severity: warning, group: g2, worker: w5}
            exp_annotations:
              summary: Standby w5 of group g2 lags by 15s.
              runbook: docs/how-to/runbooks/replication.md#atollstandbylaghigh

  - name: a busy host alerts, and one that waits for its disk does not
    interval: 1m
    input_series:
      - {series: 'node_cpu_seconds_total{job="atoll-host",instance="h1",cpu="0",mode="idle"}', values: "0x20"}
      - {series: 'node_cpu_seconds_total{job="atoll-host",instance="h1",cpu="1",mode="idle"}', values: "0+12x20"}
      - {series: 'node_cpu_seconds_total{job="atoll-host",instance="h2",cpu="0",mode="idle"}', values: "0+6x20"}
      - {series: 'node_cpu_seconds_total{job="atoll-host",instance="h2",cpu="0",mode="iowait"}', values: "0+12x20"}
    alert_rule_test:
      - {eval_time: 9m, alertname: AtollHostCpuHigh, exp_alerts: []}
      - eval_time: 18m
        alertname: AtollHostCpuHigh
        exp_alerts:
          - exp_labels: {severity: warning, instance: h1}
            exp_annotations:
              summary: The CPUs of h1 are 90% busy.
              runbook: docs/how-to/runbooks/workers.md#atollhostcpuhigh

  - name: a host with little memory or without a scrape alerts
    interval: 1m
    input_series:
      - {series: 'node_memory_MemAvailable_bytes{job="atoll-host",instance="h1"}', values: "5x10"}
      - {series: 'node_memory_MemTotal_bytes{job="atoll-host",instance="h1"}', values: "100x10"}
      - {series: 'node_memory_MemAvailable_bytes{job="atoll-host",instance="h2"}', values: "15x10"}
      - {series: 'node_memory_MemTotal_bytes{job="atoll-host",instance="h2"}', values: "100x10"}
      - {series: 'up{job="atoll-host",instance="h2"}', values: "1x10"}
      - {series: 'up{job="atoll-host",instance="h3"}', values: "0x10"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollHostMemoryLow, exp_alerts: []}
      - eval_time: 6m
        alertname: AtollHostMemoryLow
        exp_alerts:
          - exp_labels: {severity: warning, instance: h1}
            exp_annotations:
              summary: Only 5% of the memory of h1 is available.
              runbook: docs/how-to/runbooks/workers.md#atollhostmemorylow
      - {eval_time: 4m, alertname: AtollHostNotScraped, exp_alerts: []}
      - eval_time: 6m
        alertname: AtollHostNotScraped
        exp_alerts:
          - exp_labels: {severity: warning, job: atoll-host, instance: h3}
            exp_annotations:
              summary: node_exporter on h3 cannot be scraped.
              runbook: docs/how-to/runbooks/workers.md#atollhostnotscraped

  - name: a host's full disk alerts, unless it is read-only
    interval: 1m
    input_series:
      - {series: 'node_filesystem_avail_bytes{job="atoll-host",instance="h1",mountpoint="/",fstype="ext4"}', values: "5x10"}
      - {series: 'node_filesystem_size_bytes{job="atoll-host",instance="h1",mountpoint="/",fstype="ext4"}', values: "100x10"}
      - {series: 'node_filesystem_readonly{job="atoll-host",instance="h1",mountpoint="/",fstype="ext4"}', values: "0x10"}
      - {series: 'node_filesystem_avail_bytes{job="atoll-host",instance="h1",mountpoint="/data",fstype="ext4"}', values: "15x10"}
      - {series: 'node_filesystem_size_bytes{job="atoll-host",instance="h1",mountpoint="/data",fstype="ext4"}', values: "100x10"}
      - {series: 'node_filesystem_readonly{job="atoll-host",instance="h1",mountpoint="/data",fstype="ext4"}', values: "0x10"}
      - {series: 'node_filesystem_avail_bytes{job="atoll-host",instance="h1",mountpoint="/media",fstype="ext4"}', values: "0x10"}
      - {series: 'node_filesystem_size_bytes{job="atoll-host",instance="h1",mountpoint="/media",fstype="ext4"}', values: "100x10"}
      - {series: 'node_filesystem_readonly{job="atoll-host",instance="h1",mountpoint="/media",fstype="ext4"}', values: "1x10"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollHostDiskFilling, exp_alerts: []}
      - eval_time: 6m
        alertname: AtollHostDiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, instance: h1, mountpoint: /}
            exp_annotations:
              summary: The file system / on h1 has 5% free space.
              runbook: docs/how-to/runbooks/workers.md#atollhostdiskfilling
