{{- define "atoll.worker.container" -}}
command: [atoll-agent, --config, /etc/atoll/agent.toml]
ports:
  - {name: postgres, containerPort: 5432}
  - {name: agent, containerPort: 7800}
  - {name: probes, containerPort: 7801}
# /healthz depends only on the agent, so a restore, a base backup or crash recovery may take any time.
livenessProbe:
  httpGet: {path: /healthz, port: probes}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
# A standby is ready once it is in sync. Rolling updates and evictions wait for that.
readinessProbe:
  httpGet: {path: /readyz, port: probes}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 2
{{- end }}

{{- define "atoll.worker.environment" -}}
{{- $host := printf "$(POD_NAME).%s" (include "atoll.podDomain" .) -}}
ATOLL_AGENT__NAME: $(POD_NAME)
# `atoll doctor` reports a group that the loss of one node would stop.
ATOLL_AGENT__HOST: $(NODE_NAME)
ATOLL_AGENT__MODE: managed
ATOLL_AGENT__LISTEN: 0.0.0.0:7800
ATOLL_AGENT__PROBE_LISTEN: 0.0.0.0:7801
ATOLL_AGENT__ADVERTISE: {{ include "atoll.scheme" . }}://{{ $host }}:7800
ATOLL_AGENT__COORDINATORS: {{ include "atoll.coordinatorUrls" . }}
ATOLL_AGENT__CLUSTER_SECRET_FILE: /run/atoll/cluster.secret
ATOLL_AGENT__POSTGRES_PASSWORD_FILE: /run/atoll/postgres.password
ATOLL_AGENT__WATCH_CREDENTIALS: true
ATOLL_AGENT__POSTGRES__DATA_DIR: /var/lib/atoll/postgres
ATOLL_AGENT__POSTGRES__HOST: 0.0.0.0
ATOLL_AGENT__POSTGRES__PORT: 5432
ATOLL_AGENT__POSTGRES__ADVERTISE_HOST: {{ $host }}
{{- if .Values.tlsSecret }}
ATOLL_AGENT__TLS__CA_FILE: /run/atoll-tls/ca.crt
ATOLL_AGENT__TLS__CERT_FILE: /run/atoll-tls/tls.crt
ATOLL_AGENT__TLS__KEY_FILE: /run/atoll-tls/tls.key
ATOLL_AGENT__POSTGRES__TLS: verify-full
ATOLL_AGENT__POSTGRES__CA_FILE: /run/atoll-tls/ca.crt
ATOLL_AGENT__POSTGRES__CERT_FILE: /run/atoll-tls/tls.crt
ATOLL_AGENT__POSTGRES__KEY_FILE: /run/atoll-tls/tls.key
{{- else }}
ATOLL_AGENT__INSECURE: true
{{- end }}
{{- end }}

{{- /* In its grace period, a primary hands over to a standby, and PostgreSQL writes a checkpoint. */}}
{{- range $group := .Values.groups }}
---
{{ include "atoll.statefulSet" (dict
  "root" $
  "component" "worker"
  "group" $group
  "replicas" $.Values.replicas
  "graceSeconds" 120
  "container" (include "atoll.worker.container" $)
  "environment" (printf "%s\nATOLL_AGENT__GROUP: %q" (include "atoll.worker.environment" $) $group)
) }}
{{- end }}
