{{- if not (or .Values.existingSecret (lookup "v1" "Secret" .Release.Namespace .Release.Name)) }}
# A hook is not a part of the release. Upgrades and rollbacks therefore never change this Secret, and
# it outlasts `helm uninstall`, as the volumes do.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
stringData:
  cluster.secret: {{ randAlphaNum 43 | quote }}
  postgres.password: {{ randAlphaNum 43 | quote }}
  admin.key: atoll_{{ randAlphaNum 43 | sha256sum | trunc 12 }}_{{ randAlphaNum 43 }}
{{- end }}
