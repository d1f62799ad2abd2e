{{/* The labels of every object. They are also selectors, so they must never change. */}}
{{- define "atoll.labels" -}}
app.kubernetes.io/name: atoll
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The DNS suffix of every pod. Processes advertise names, because a pod's IP address changes. */}}
{{- define "atoll.podDomain" -}}
{{ .Release.Name }}-pods.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "atoll.scheme" -}}
{{ if .Values.tlsSecret }}https{{ else }}http{{ end }}
{{- end }}

{{- define "atoll.secretName" -}}
{{ .Values.existingSecret | default .Release.Name }}
{{- end }}

{{- define "atoll.coordinatorCount" -}}
3
{{- end }}

{{/* The coordinators' internal URLs, separated by commas. */}}
{{- define "atoll.coordinatorUrls" -}}
{{- range $ordinal := until (include "atoll.coordinatorCount" . | int) }}
{{- if $ordinal }},{{ end }}
{{- include "atoll.scheme" $ }}://{{ $.Release.Name }}-coordinator-{{ $ordinal }}.{{ include "atoll.podDomain" $ }}:7750
{{- end }}
{{- end }}
