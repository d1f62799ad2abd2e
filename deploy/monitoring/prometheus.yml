# Prometheus configuration for deploy/compose.yaml. Scrapes each target by its service name.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules/*.yml]

scrape_configs:
  - job_name: atoll-coordinator
    static_configs:
      - targets: [coordinator-1:7700, coordinator-2:7700, coordinator-3:7700]

  - job_name: atoll-agent
    static_configs:
      - targets: [worker-1:7800, worker-2:7800, worker-3:7800]
    # The workers of the `more-workers` profile are optional. With DNS discovery, a worker that is
    # not started is not a target, so it raises no alert.
    dns_sd_configs:
      - names: [worker-4, worker-5, worker-6]
        type: A
        port: 7800
        refresh_interval: 15s
    relabel_configs:
      - source_labels: [__meta_dns_name]
        regex: (.+)
        replacement: ${1}:7800
        target_label: instance

  - job_name: atoll-host
    static_configs:
      - targets: [node-exporter:9100]
