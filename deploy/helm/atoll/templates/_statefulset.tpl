{{/*
A StatefulSet and its disruption budget. The argument is a dictionary:
  root          the chart's context
  component     `coordinator` or `worker`, which also selects the values
  group         the workers' group, which coordinators omit
  replicas      the number of pods
  graceSeconds  the time between SIGTERM and SIGKILL
  container     YAML with the container's ports and probes
  environment   YAML that maps variables to values, which may refer to $(POD_NAME) and $(NODE_NAME)
*/}}
{{- define "atoll.statefulSet" -}}
{{- $root := .root }}
{{- $values := get $root.Values .component }}
{{- $name := printf "%s-%s" $root.Release.Name (.group | default .component) }}
{{- if gt (len $name) 52 }}
{{- fail (printf "the StatefulSet name %s exceeds 52 characters: choose a shorter release name" $name) }}
{{- end }}
{{- $labels := include "atoll.labels" $root | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/component" .component }}
{{- with .group }}
{{- $_ := set $labels "atoll/group" . }}
{{- end }}
{{- $otherNode := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $labels) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  replicas: {{ .replicas }}
  serviceName: {{ $root.Release.Name }}-pods
  # No pod of a new cluster becomes ready alone. An update still replaces one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- toYaml $labels | nindent 8 }}
      annotations:
        checksum/config: {{ $values.config | default "" | sha256sum }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The images have no init process. With this setting, the pause container reaps orphaned processes.
      shareProcessNamespace: true
      terminationGracePeriodSeconds: {{ .graceSeconds }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7700
        runAsGroup: 7700
        fsGroup: 7700
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          {{- if eq $root.Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $otherNode | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $otherNode | nindent 16 }}
          {{- end }}
      {{- with $values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $root.Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: {{ .component }}
          {{- $noImage := printf "set %s.image to an image that you have built from deploy/Dockerfile" .component }}
          image: {{ required $noImage $values.image | quote }}
          {{- .container | nindent 10 }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- range $variable, $value := fromYaml .environment }}
            - name: {{ $variable }}
              value: {{ quote $value }}
            {{- end }}
          {{- with $values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/atoll}
            # This replaces the image's configuration file, which is meant for Compose.
            - {name: config, mountPath: /etc/atoll, readOnly: true}
            - {name: secrets, mountPath: /run/atoll, readOnly: true}
            {{- if $root.Values.tlsSecret }}
            - {name: tls, mountPath: /run/atoll-tls, readOnly: true}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: config
          configMap: {name: {{ quote $root.Release.Name }}}
        - name: secrets
          secret: {secretName: {{ include "atoll.secretName" $root | quote }}, defaultMode: 0440}
        {{- with $root.Values.tlsSecret }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        - name: tmp
          emptyDir: {}
        # Parallel index builds need more than the default of 64 MiB.
        - name: shm
          emptyDir: {medium: Memory}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $root.Values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $values.storage }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
{{- end }}
