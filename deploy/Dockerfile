# The images for compose.yaml, one target each:
#   coordinator   the `atoll` binary, which is both the server and the CLI
#   worker        the agent, PostgreSQL and pgBackRest
#   balancer      HAProxy
#   embedder      the embedder of `atoll dev`, for text searches of the sample
#   prometheus    Prometheus with Atoll's rules
#   node-exporter the host's CPU, memory and disk metrics
#
# The build context is the repository root. This file must also build without BuildKit, so it uses
# no cache mounts.

ARG RUST_IMAGE=rust:1.100-slim-bookworm
ARG BASE_IMAGE=debian:forky-slim
ARG POSTGRES_IMAGE=debian:forky-slim

# Collect the build inputs in small stages, because some Docker engines take 10 seconds for each
# COPY on top of a large build layer.
FROM scratch AS manifests
COPY Cargo.toml Cargo.lock /
COPY proto/Cargo.toml /proto/
COPY common/Cargo.toml /common/
COPY text/Cargo.toml /text/
COPY clients/rust/Cargo.toml /clients/rust/
COPY coordinator/Cargo.toml /coordinator/
COPY coordinator/cli/Cargo.toml /coordinator/cli/
COPY coordinator/core/Cargo.toml /coordinator/core/
COPY coordinator/core/benches /coordinator/core/benches
COPY coordinator/fairness/Cargo.toml /coordinator/fairness/
COPY coordinator/postgres/Cargo.toml /coordinator/postgres/
COPY coordinator/raft/Cargo.toml /coordinator/raft/
COPY worker-agent/Cargo.toml /worker-agent/
COPY worker-agent/index/Cargo.toml /worker-agent/index/
COPY worker-agent/index/benches /worker-agent/index/benches
COPY bench/Cargo.toml /bench/
COPY tests/Cargo.toml /tests/

FROM scratch AS sources
COPY proto /proto
COPY common /common
COPY text /text
COPY clients/rust /clients/rust
COPY coordinator /coordinator
COPY worker-agent /worker-agent

# Build on an older Debian than the runtime images, because a binary runs on a newer glibc but not
# on an older one. If RUST_IMAGE already has both binaries in /binaries, nothing is compiled. A
# separate stage could not achieve that, because only BuildKit skips unused stages.
FROM ${RUST_IMAGE} AS build
ARG CARGO_PROFILE=fast
WORKDIR /src
# Build the dependencies against stub crates first, so that a source change does not recompile them.
COPY --from=manifests / .
RUN [ ! -d /binaries ] || exit 0; \
    for crate in proto common text clients/rust coordinator coordinator/cli coordinator/core \
        coordinator/fairness coordinator/postgres coordinator/raft worker-agent worker-agent/index bench tests; do \
        mkdir -p "$crate/src" \
            && echo '//! Stub.' > "$crate/src/lib.rs" \
            && printf '//! Stub.\nfn main() {}\n' > "$crate/src/main.rs" || exit 1; \
    done \
    && CARGO_INCREMENTAL=0 cargo build --locked --profile "$CARGO_PROFILE" --package atoll --package atoll-agent --bins
COPY --from=sources / .
# Touch the sources, because Cargo compares modification times and they may be older than the stubs.
# Delete the target directory, which would add about 1 GB to each build's layer.
RUN [ ! -d /binaries ] || exit 0; \
    find proto common text clients coordinator worker-agent -name '*.rs' -exec touch {} + \
    && CARGO_INCREMENTAL=0 cargo build --locked --profile "$CARGO_PROFILE" --package atoll --package atoll-agent --bins \
    && install -D -t /binaries target/*/atoll target/*/atoll-agent \
    && rm -rf target

FROM ${BASE_IMAGE} AS coordinator
# Hosted embedders, trace collectors and Redis servers have certificates from public CAs. `atoll sql`
# runs psql.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates postgresql-client \
    && rm -rf /var/lib/apt/lists/*
# Both images use the same UID, because they share secret files that only the owner can read.
RUN groupadd --gid 7700 atoll \
    && useradd --uid 7700 --gid 7700 --no-create-home --home-dir /var/lib/atoll --shell /usr/sbin/nologin atoll \
    && install -d -o atoll -g atoll -m 0700 /var/lib/atoll /run/atoll
COPY --from=build /binaries/atoll /usr/local/bin/
COPY deploy/healthy deploy/load-sample deploy/make-secrets /usr/local/bin/
COPY deploy/coordinator.toml /etc/atoll/
# Set the modes explicitly, because they depend on the umask of the checkout.
RUN chmod 0755 /usr/local/bin/* /etc/atoll && chmod 0644 /etc/atoll/*
USER atoll
EXPOSE 7700 7750
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["healthy", "7700", "/readyz", "\"reasons\":[]"]
ENTRYPOINT ["atoll"]
CMD ["serve", "--config", "/etc/atoll/coordinator.toml"]

FROM ${POSTGRES_IMAGE} AS worker
# To pin versions, use for example "postgresql-18=18.6-3 postgresql-18-pgvector=0.8.7-1". This works
# only while the mirror has these versions.
ARG POSTGRES_PACKAGES="postgresql-18 postgresql-18-pgvector"
# Install PostgreSQL unless the base image contains it. Disable Debian's default cluster, because
# the agent runs initdb.
RUN if [ ! -d /usr/lib/postgresql ]; then \
        mkdir -p /etc/postgresql-common/createcluster.d \
        && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.d/none.conf \
        && apt-get update \
        && apt-get install --yes --no-install-recommends $POSTGRES_PACKAGES \
        && rm -rf /var/lib/apt/lists/*; \
    fi
# pgBackRest runs only if the agent has an [archive] section. It needs the CAs to verify S3.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends pgbackrest ca-certificates \
    && rm -rf /var/lib/apt/lists/*
RUN groupadd --gid 7700 atoll \
    && useradd --uid 7700 --gid 7700 --no-create-home --home-dir /var/lib/atoll --shell /usr/sbin/nologin atoll \
    && install -d -o atoll -g atoll -m 0700 /var/lib/atoll /var/lib/atoll-archive /run/atoll
COPY --from=build /binaries/atoll-agent /usr/local/bin/
COPY deploy/healthy /usr/local/bin/
COPY deploy/agent.toml /etc/atoll/
RUN chmod 0755 /usr/local/bin/healthy /etc/atoll && chmod 0644 /etc/atoll/*
USER atoll
# Fail at build time if PostgreSQL is missing, or if its pgvector version corrupts indexes.
RUN atoll-agent pg --no-fetch
EXPOSE 5432 7800
HEALTHCHECK --interval=5s --timeout=5s --start-period=120s --retries=3 CMD ["healthy", "7800", "/healthz", "\"postgres_up\":true"]
ENTRYPOINT ["atoll-agent"]
CMD ["--config", "/etc/atoll/agent.toml"]

FROM ${BASE_IMAGE} AS balancer
ARG HAPROXY_PACKAGE=haproxy
RUN apt-get update \
    && apt-get install --yes --no-install-recommends $HAPROXY_PACKAGE \
    && rm -rf /var/lib/apt/lists/*
COPY deploy/healthy /usr/local/bin/
COPY deploy/haproxy.cfg /etc/haproxy/haproxy.cfg
RUN chmod 0755 /usr/local/bin/healthy && chmod 0644 /etc/haproxy/haproxy.cfg && haproxy -c -f /etc/haproxy/haproxy.cfg
USER haproxy
EXPOSE 7700
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["healthy", "7700", "/readyz", "\"reasons\":[]"]
# On SIGUSR1, HAProxy finishes in-flight requests before it exits. SIGTERM would abort them.
STOPSIGNAL SIGUSR1
ENTRYPOINT ["haproxy"]
CMD ["-db", "-f", "/etc/haproxy/haproxy.cfg"]

# The model and ONNX Runtime are downloaded at the first start, so that the build does not depend on
# Hugging Face.
FROM ${BASE_IMAGE} AS embedder
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates python3 python3-pip \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -o nobody -m 0755 /var/cache/atoll
COPY coordinator/cli/src/dev/embedder/server.py /usr/local/lib/embedder.py
RUN chmod 0644 /usr/local/lib/embedder.py
USER nobody
ENV ATOLL_CACHE_DIR=/var/cache/atoll PIP_NO_CACHE_DIR=1
EXPOSE 7799
ENTRYPOINT ["python3", "-I", "/usr/local/lib/embedder.py", "7799", "0.0.0.0"]

FROM ${BASE_IMAGE} AS prometheus
ARG PROMETHEUS_PACKAGE=prometheus
# policy-rc.d prevents the package from starting Prometheus during the build.
RUN printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d && chmod 0755 /usr/sbin/policy-rc.d \
    && apt-get update \
    && apt-get install --yes --no-install-recommends $PROMETHEUS_PACKAGE \
    && rm -rf /var/lib/apt/lists/* /var/lib/prometheus/* \
    && install -d -o prometheus -g prometheus -m 0700 /var/lib/prometheus
COPY deploy/healthy /usr/local/bin/
COPY deploy/monitoring/prometheus.yml /etc/prometheus/prometheus.yml
COPY deploy/monitoring/rules /etc/prometheus/rules
RUN chmod 0755 /usr/local/bin/healthy /etc/prometheus/rules && chmod 0644 /etc/prometheus/prometheus.yml /etc/prometheus/rules/* \
    && promtool check config /etc/prometheus/prometheus.yml
USER prometheus
EXPOSE 9090
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["healthy", "9090", "/-/ready", "Ready"]
ENTRYPOINT ["prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/var/lib/prometheus"]
CMD ["--storage.tsdb.retention.time=15d"]

FROM ${BASE_IMAGE} AS node-exporter
ARG NODE_EXPORTER_PACKAGE=prometheus-node-exporter
RUN printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d && chmod 0755 /usr/sbin/policy-rc.d \
    && apt-get update \
    && apt-get install --yes --no-install-recommends $NODE_EXPORTER_PACKAGE \
    && rm -rf /var/lib/apt/lists/*
COPY deploy/healthy /usr/local/bin/
RUN chmod 0755 /usr/local/bin/healthy
USER prometheus
EXPOSE 9100
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["healthy", "9100", "/metrics", "node_exporter_build_info"]
ENTRYPOINT ["prometheus-node-exporter"]
