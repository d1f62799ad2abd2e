# The operator's settings. The chart passes its own as environment variables.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
data:
  coordinator.toml: {{ .Values.coordinator.config | default "" | quote }}
  agent.toml: {{ .Values.worker.config | default "" | quote }}
