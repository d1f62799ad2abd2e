# The API for clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "atoll.labels" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
  # A rebalance plan exists only on the coordinator that created it.
  sessionAffinity: ClientIP
  ports:
    - {name: api, port: 7700, targetPort: api, appProtocol: {{ include "atoll.scheme" . }}}
---
# The DNS names of all pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-pods
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Pods must reach each other in order to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "atoll.labels" . | nindent 4 }}
  ports:
    - {name: internal, port: 7750}
