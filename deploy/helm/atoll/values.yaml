# See docs/how-to/kubernetes.md.

# Each group is a StatefulSet of `replicas` workers: a primary and its standbys. Drain a group before
# you remove it from this list.
groups: [g1]
# The number of workers in each group. In a running cluster, also run `atoll group set-replicas`.
replicas: 3
# The number of shards in a new cluster. `atoll shard resize` adds more later.
shards: 12

coordinator:
  # Required. No image is published, so build the target `coordinator` of deploy/Dockerfile.
  image: ""
  # The size of each volume, which holds the catalog and spools backups. Helm cannot change it later.
  storage: 10Gi
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 1Gi}
  # Further settings in TOML, such as [embedders.NAME]. The chart's own settings override them.
  config: ""
  nodeSelector: {}
  tolerations: []

worker:
  # Required. Build the target `worker` of deploy/Dockerfile.
  image: ""
  # The size of each volume. Helm cannot change it later.
  storage: 50Gi
  # The agent derives PostgreSQL's memory settings from the memory limit.
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  # Further settings in TOML, such as [archive]. The chart's own settings override them.
  config: ""
  nodeSelector: {}
  tolerations: []

# A Secret with the keys cluster.secret, postgres.password and admin.key. By default, the first
# installation generates one with the release's name. Every pod has all of its keys in /run/atoll.
existingSecret: ""
# A Secret with the keys ca.crt, tls.crt and tls.key. Without it, no traffic is encrypted.
tlsSecret: ""

# `required` puts each coordinator, and each worker of a group, on a different node. `preferred` also
# runs on fewer nodes, where the loss of one node can stop the cluster.
antiAffinity: required
# Defaults to the default storage class.
storageClass: ""
imagePullSecrets: []
clusterDomain: cluster.local
