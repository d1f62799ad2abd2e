# The images of compose.yaml, one target each: coordinator (with all commands), worker (agent and PostgreSQL), balancer (HAProxy), prometheus.
# Builds with BuildKit and without it, so there are no cache mounts here. The context is the root of the repository.

ARG RUST_IMAGE=rust:1.95-slim-bookworm
ARG BASE_IMAGE=debian:forky-slim
ARG POSTGRES_IMAGE=debian:forky-slim

# What is compiled, gathered here: some engines take ten seconds for a COPY onto what a build has left.
FROM scratch AS manifests
COPY Cargo.toml Cargo.lock /
COPY proto/Cargo.toml /proto/
COPY trust/Cargo.toml /trust/
COPY coordinator/Cargo.toml /coordinator/
COPY coordinator/core/Cargo.toml /coordinator/core/
COPY coordinator/core/benches /coordinator/core/benches
COPY worker-agent/Cargo.toml /worker-agent/
COPY worker-agent/index/Cargo.toml /worker-agent/index/
COPY worker-agent/index/benches /worker-agent/index/benches
COPY tests/Cargo.toml /tests/

FROM scratch AS sources
COPY proto /proto
COPY trust /trust
COPY sample /sample
COPY coordinator /coordinator
COPY worker-agent /worker-agent

# An older Debian than those below: what is linked here runs there, never the other way round.
FROM ${RUST_IMAGE} AS build
ARG CARGO_PROFILE=fast
WORKDIR /src
# The dependencies by themselves, so that a change of our own compiles none of them again.
COPY --from=manifests / .
RUN for crate in proto trust coordinator coordinator/core worker-agent worker-agent/index tests; do \
        mkdir -p "$crate/src" \
            && echo '//! Nothing yet.' > "$crate/src/lib.rs" \
            && printf '//! Nothing yet.\nfn main() {}\n' > "$crate/src/main.rs" || exit 1; \
    done \
    && CARGO_INCREMENTAL=0 cargo build --locked --profile "$CARGO_PROFILE" --package atoll --package atoll-agent --bins
COPY --from=sources / .
# Cargo goes by times, and the files may be older than the empty ones that were just compiled. What it makes of them is not kept: each
# build would leave a gigabyte behind.
RUN find proto trust coordinator worker-agent -name '*.rs' -exec touch {} + \
    && CARGO_INCREMENTAL=0 cargo build --locked --profile "$CARGO_PROFILE" --package atoll --package atoll-agent --bins \
    && install -D -t /programs target/*/atoll target/*/atoll-agent \
    && rm -rf target

FROM ${BASE_IMAGE} AS coordinator
# One id in both images: the secrets are in files that their owner alone may read, and both programs read them.
RUN groupadd --gid 7700 atoll \
    && useradd --uid 7700 --gid 7700 --no-create-home --home-dir /var/lib/atoll --shell /usr/sbin/nologin atoll \
    && install -d -o atoll -g atoll -m 0700 /var/lib/atoll /run/atoll
COPY --from=build /programs/atoll /usr/local/bin/
COPY deploy/healthy deploy/make-secrets /usr/local/bin/
COPY deploy/coordinator.toml /etc/atoll/
# Whatever the umask was under which the files were checked out.
RUN chmod 0755 /usr/local/bin/healthy /usr/local/bin/make-secrets /etc/atoll && chmod 0644 /etc/atoll/*
USER atoll
EXPOSE 7700 7750
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["healthy", "7700", "/readyz", "\"ready\":true"]
ENTRYPOINT ["atoll"]
CMD ["serve", "--config", "/etc/atoll/coordinator.toml"]

FROM ${POSTGRES_IMAGE} AS worker
# Append versions to have just these: "postgresql-18=18.6-3 postgresql-18-pgvector=0.8.7-1", as long as the mirror has them.
ARG POSTGRES_PACKAGES="postgresql-18 postgresql-18-pgvector"
# An image that brings PostgreSQL keeps its own. The package would make a server of its own at once: ours is the agent's to make.
RUN if [ ! -d /usr/lib/postgresql ]; then \
        mkdir -p /etc/postgresql-common/createcluster.d \
        && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.d/none.conf \
        && apt-get update \
        && apt-get install --yes --no-install-recommends $POSTGRES_PACKAGES \
        && rm -rf /var/lib/apt/lists/*; \
    fi
RUN groupadd --gid 7700 atoll \
    && useradd --uid 7700 --gid 7700 --no-create-home --home-dir /var/lib/atoll --shell /usr/sbin/nologin atoll \
    && install -d -o atoll -g atoll -m 0700 /var/lib/atoll /run/atoll
COPY --from=build /programs/atoll-agent /usr/local/bin/
COPY deploy/healthy /usr/local/bin/
COPY deploy/agent.toml /etc/atoll/
RUN chmod 0755 /usr/local/bin/healthy /etc/atoll && chmod 0644 /etc/atoll/*
USER atoll
# Fails here, and not in the cluster, where PostgreSQL is missing or its pgvector is one that damages indexes.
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
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["healthy", "7700", "/readyz", "\"ready\":true"]
# On this one it serves what is under way and then ends; on SIGTERM it would cut it off.
STOPSIGNAL SIGUSR1
ENTRYPOINT ["haproxy"]
CMD ["-db", "-f", "/etc/haproxy/haproxy.cfg"]

FROM ${BASE_IMAGE} AS prometheus
ARG PROMETHEUS_PACKAGE=prometheus
# The package would start a server of its own.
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
