# The third-party programs that `deploy/test/ecosystem` tests Atoll against.
ARG BASE_IMAGE=debian:forky-slim
FROM ${BASE_IMAGE}
# policy-rc.d prevents the packages from starting their servers during the build.
RUN printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d && chmod 0755 /usr/sbin/policy-rc.d \
    && mkdir -p /etc/postgresql-common/createcluster.d \
    && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.d/none.conf \
    && apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        ca-certificates etcd-server patroni pgbackrest pgbouncer postgresql-18 postgresql-18-pgvector \
        procps python3-etcd \
    && rm -rf /var/lib/apt/lists/*
