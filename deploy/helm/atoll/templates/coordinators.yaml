{{- define "atoll.coordinator.container" -}}
command: [atoll, serve, --config, /etc/atoll/coordinator.toml]
ports:
  - {name: api, containerPort: 7700}
  - {name: internal, containerPort: 7750}
# /healthz also responds while the coordinator joins or restores its cluster.
livenessProbe:
  httpGet: {path: /healthz, port: api, scheme: {{ include "atoll.scheme" . | upper }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: api, scheme: {{ include "atoll.scheme" . | upper }}}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 2
{{- end }}

{{- define "atoll.coordinator.environment" -}}
{{- $url := printf "%s://$(POD_NAME).%s" (include "atoll.scheme" .) (include "atoll.podDomain" .) -}}
ATOLL__SERVER__LISTEN: 0.0.0.0:7700
ATOLL__SERVER__INTERNAL_LISTEN: 0.0.0.0:7750
ATOLL__SERVER__ADVERTISE: {{ $url }}:7700
ATOLL__SERVER__INTERNAL_ADVERTISE: {{ $url }}:7750
ATOLL__SERVER__SHUTDOWN_DELAY_MS: 5000
ATOLL__SERVER__WATCH_CREDENTIALS: true
ATOLL__CLUSTER__DATA_DIR: /var/lib/atoll/coordinator
# With both settings, pod 0 creates a cluster only after the others have reported empty volumes.
ATOLL__CLUSTER__BOOTSTRAP: true
ATOLL__CLUSTER__JOIN: {{ include "atoll.coordinatorUrls" . }}
ATOLL__CLUSTER__SHARDS: {{ .Values.shards }}
ATOLL__CLUSTER__REPLICAS: {{ .Values.replicas }}
ATOLL__CLUSTER__INITIAL_GROUPS: {{ min (len .Values.groups) .Values.shards }}
ATOLL__CLUSTER__SECRET_FILE: /run/atoll/cluster.secret
ATOLL__CLUSTER__FIRST_KEY_FILE: /run/atoll/admin.key
ATOLL__POSTGRES__PASSWORD_FILE: /run/atoll/postgres.password
# The CLI uses these under `kubectl exec`.
ATOLL_URL: {{ $url }}:7700
ATOLL_KEY_FILE: /run/atoll/admin.key
{{- if .Values.tlsSecret }}
ATOLL_CA_FILE: /run/atoll-tls/ca.crt
ATOLL__SERVER__TLS__CERT_FILE: /run/atoll-tls/tls.crt
ATOLL__SERVER__TLS__KEY_FILE: /run/atoll-tls/tls.key
ATOLL__TLS__CA_FILE: /run/atoll-tls/ca.crt
ATOLL__TLS__CERT_FILE: /run/atoll-tls/tls.crt
ATOLL__TLS__KEY_FILE: /run/atoll-tls/tls.key
ATOLL__POSTGRES__TLS: verify-full
ATOLL__POSTGRES__CA_FILE: /run/atoll-tls/ca.crt
{{- else }}
# The API still requires a key, because a first key is configured.
ATOLL__SERVER__INSECURE: true
{{- end }}
{{- end }}

{{- include "atoll.statefulSet" (dict
  "root" .
  "component" "coordinator"
  "replicas" (include "atoll.coordinatorCount" .)
  "graceSeconds" 30
  "container" (include "atoll.coordinator.container" .)
  "environment" (include "atoll.coordinator.environment" .)
) }}
