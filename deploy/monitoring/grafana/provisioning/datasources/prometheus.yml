apiVersion: 1
datasources:
  - name: Prometheus
    # The dashboards refer to this UID.
    uid: atoll-prometheus
    type: prometheus
    url: http://prometheus:9090
    isDefault: true
    editable: false
    jsonData:
      # Must match Prometheus' scrape interval. Grafana derives $__rate_interval from it.
      timeInterval: 15s
