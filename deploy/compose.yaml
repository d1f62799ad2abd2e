# A cluster with one container per node: 3 coordinators behind a load balancer, and 3 workers, each
# a PostgreSQL server with its agent. An embedder computes vectors from text. The settings are in
# .env in this directory. Works with Compose v2 and docker-compose 1.29.
#
#   docker compose -f deploy/compose.yaml up                            start the cluster
#   docker compose -f deploy/compose.yaml run --rm sample               load and search the sample
#   docker compose -f deploy/compose.yaml --profile more-workers up -d  add workers 4 to 6
#   docker compose -f deploy/compose.yaml --profile monitoring up -d    add Prometheus and Grafana
#   docker compose -f deploy/compose.yaml exec coordinator-1 atoll status
#   docker compose -f deploy/compose.yaml exec coordinator-1 atoll sql --namespace noun.animal
#   docker compose -f deploy/compose.yaml down                          stop, and keep the data
#   docker compose -f deploy/compose.yaml down --volumes                stop, and delete the data

# Only one service builds each image, because Compose would repeat the build for every service with
# a `build` section. The other services that use the image depend on that service.
x-build-arguments: &build-arguments
  RUST_IMAGE: ${RUST_IMAGE}
  BASE_IMAGE: ${BASE_IMAGE}
  POSTGRES_IMAGE: ${POSTGRES_IMAGE}
  POSTGRES_PACKAGES: ${POSTGRES_PACKAGES}
  HAPROXY_PACKAGE: ${HAPROXY_PACKAGE}
  PROMETHEUS_PACKAGE: ${PROMETHEUS_PACKAGE}
  NODE_EXPORTER_PACKAGE: ${NODE_EXPORTER_PACKAGE}
  CARGO_PROFILE: ${ATOLL_CARGO_PROFILE}

x-container-defaults: &container-defaults
  init: true
  restart: unless-stopped
  read_only: true
  tmpfs: /tmp
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-atoll-image: &atoll-image
  <<: *container-defaults
  image: atoll-coordinator:${ATOLL_TAG}
  pull_policy: never

x-coordinator: &coordinator
  <<: *atoll-image
  mem_limit: ${ATOLL_COORDINATOR_MEMORY}
  stop_grace_period: 30s
  networks: [clients, cluster]
  depends_on:
    secrets: {condition: service_completed_successfully}

x-embedder-settings: &embedder-settings
  ATOLL__EMBEDDERS__MINILM__URL: http://embedder:7799/v1/embeddings
  ATOLL__EMBEDDERS__MINILM__MODEL: all-MiniLM-L6-v2
  NO_PROXY: embedder

x-coordinator-environment: &coordinator-environment
  <<: *embedder-settings
  RUST_LOG: ${ATOLL_LOG}
  # The coordinators to contact on the first start. Ignored once the data directory is initialized.
  ATOLL__CLUSTER__JOIN: http://coordinator-1:7750,http://coordinator-2:7750,http://coordinator-3:7750

x-worker-image: &worker-image
  <<: *container-defaults
  image: atoll-worker:${ATOLL_TAG}
  pull_policy: never

x-worker: &worker
  <<: *worker-image
  mem_limit: ${ATOLL_WORKER_MEMORY}
  shm_size: ${ATOLL_WORKER_SHARED_MEMORY}
  # PostgreSQL writes a checkpoint when it stops.
  stop_grace_period: 2m
  networks: [cluster]
  depends_on:
    secrets: {condition: service_completed_successfully}
    check-postgres: {condition: service_completed_successfully}

x-worker-environment: &worker-environment
  RUST_LOG: ${ATOLL_LOG}
  ATOLL_AGENT__COORDINATORS: http://coordinator-1:7750,http://coordinator-2:7750,http://coordinator-3:7750

services:
  # Generates the secrets on the first start. Existing secrets are left unchanged.
  secrets:
    <<: *atoll-image
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      target: coordinator
      args: *build-arguments
    entrypoint: make-secrets
    command: []
    restart: "no"
    network_mode: none
    healthcheck: {disable: true}
    volumes: ["secrets:/run/atoll"]

  # Builds the workers' image, checks its PostgreSQL and pgvector, and exits.
  check-postgres:
    <<: *worker-image
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      target: worker
      args: *build-arguments
    command: [pg, --no-fetch]
    restart: "no"
    network_mode: none
    healthcheck: {disable: true}

  # Bootstraps a new cluster if its volume is empty. If only this volume is lost, replace
  # ATOLL__CLUSTER__BOOTSTRAP with the other coordinators' ATOLL__CLUSTER__JOIN before you start it.
  # Otherwise it creates a second cluster.
  coordinator-1:
    <<: *coordinator
    hostname: coordinator-1
    environment:
      <<: *embedder-settings
      RUST_LOG: ${ATOLL_LOG}
      ATOLL__CLUSTER__BOOTSTRAP: "true"
      ATOLL__CLUSTER__SHARDS: ${ATOLL_SHARDS}
      ATOLL__CLUSTER__INITIAL_GROUPS: 3
      ATOLL__SERVER__ADVERTISE: http://coordinator-1:7700
      ATOLL__SERVER__INTERNAL_ADVERTISE: http://coordinator-1:7750
    volumes: ["secrets:/run/atoll:ro", "coordinator-1:/var/lib/atoll"]

  coordinator-2:
    <<: *coordinator
    hostname: coordinator-2
    environment:
      <<: *coordinator-environment
      ATOLL__SERVER__ADVERTISE: http://coordinator-2:7700
      ATOLL__SERVER__INTERNAL_ADVERTISE: http://coordinator-2:7750
    volumes: ["secrets:/run/atoll:ro", "coordinator-2:/var/lib/atoll"]

  coordinator-3:
    <<: *coordinator
    hostname: coordinator-3
    environment:
      <<: *coordinator-environment
      ATOLL__SERVER__ADVERTISE: http://coordinator-3:7700
      ATOLL__SERVER__INTERNAL_ADVERTISE: http://coordinator-3:7750
    volumes: ["secrets:/run/atoll:ro", "coordinator-3:/var/lib/atoll"]

  worker-1:
    <<: *worker
    hostname: worker-1
    environment:
      <<: *worker-environment
      ATOLL_AGENT__NAME: w1
      ATOLL_AGENT__GROUP: g1
      ATOLL_AGENT__ADVERTISE: http://worker-1:7800
      ATOLL_AGENT__POSTGRES__ADVERTISE_HOST: worker-1
    volumes: ["secrets:/run/atoll:ro", "worker-1:/var/lib/atoll"]

  worker-2:
    <<: *worker
    hostname: worker-2
    environment:
      <<: *worker-environment
      ATOLL_AGENT__NAME: w2
      ATOLL_AGENT__GROUP: g2
      ATOLL_AGENT__ADVERTISE: http://worker-2:7800
      ATOLL_AGENT__POSTGRES__ADVERTISE_HOST: worker-2
    volumes: ["secrets:/run/atoll:ro", "worker-2:/var/lib/atoll"]

  worker-3:
    <<: *worker
    hostname: worker-3
    environment:
      <<: *worker-environment
      ATOLL_AGENT__NAME: w3
      ATOLL_AGENT__GROUP: g3
      ATOLL_AGENT__ADVERTISE: http://worker-3:7800
      ATOLL_AGENT__POSTGRES__ADVERTISE_HOST: worker-3
    volumes: ["secrets:/run/atoll:ro", "worker-3:/var/lib/atoll"]

  worker-4:
    <<: *worker
    profiles: [more-workers]
    hostname: worker-4
    environment:
      <<: *worker-environment
      ATOLL_AGENT__NAME: w4
      ATOLL_AGENT__GROUP: g4
      ATOLL_AGENT__ADVERTISE: http://worker-4:7800
      ATOLL_AGENT__POSTGRES__ADVERTISE_HOST: worker-4
    volumes: ["secrets:/run/atoll:ro", "worker-4:/var/lib/atoll"]

  worker-5:
    <<: *worker
    profiles: [more-workers]
    hostname: worker-5
    environment:
      <<: *worker-environment
      ATOLL_AGENT__NAME: w5
      ATOLL_AGENT__GROUP: g5
      ATOLL_AGENT__ADVERTISE: http://worker-5:7800
      ATOLL_AGENT__POSTGRES__ADVERTISE_HOST: worker-5
    volumes: ["secrets:/run/atoll:ro", "worker-5:/var/lib/atoll"]

  worker-6:
    <<: *worker
    profiles: [more-workers]
    hostname: worker-6
    environment:
      <<: *worker-environment
      ATOLL_AGENT__NAME: w6
      ATOLL_AGENT__GROUP: g6
      ATOLL_AGENT__ADVERTISE: http://worker-6:7800
      ATOLL_AGENT__POSTGRES__ADVERTISE_HOST: worker-6
    volumes: ["secrets:/run/atoll:ro", "worker-6:/var/lib/atoll"]

  balancer:
    <<: *container-defaults
    image: atoll-balancer:${ATOLL_TAG}
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      target: balancer
      args: *build-arguments
    hostname: balancer
    mem_limit: ${ATOLL_BALANCER_MEMORY}
    stop_grace_period: 30s
    networks: [clients]
    ports: ["${ATOLL_ADDRESS}:${ATOLL_PORT}:7700"]
    depends_on: [coordinator-1, coordinator-2, coordinator-3]

  # Serves all-MiniLM-L6-v2, which it downloads at its first start. The cluster works without this
  # service, except for requests that need a vector for a text.
  embedder:
    <<: *container-defaults
    image: atoll-embedder:${ATOLL_TAG}
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      target: embedder
      args: *build-arguments
    hostname: embedder
    mem_limit: ${ATOLL_EMBEDDER_MEMORY}
    # The server exits when its standard input is closed.
    stdin_open: true
    networks: [clients]
    volumes: ["embedder:/var/cache/atoll"]

  sample:
    <<: *atoll-image
    profiles: [sample]
    entrypoint: load-sample
    command: []
    restart: "no"
    healthcheck: {disable: true}
    networks: [clients]
    environment: {ATOLL_URL: "http://balancer:7700", ATOLL_KEY: "${ATOLL_KEY:-}", NO_PROXY: balancer}
    depends_on:
      balancer: {condition: service_healthy}
      embedder: {condition: service_started}

  prometheus:
    <<: *container-defaults
    profiles: [monitoring]
    image: atoll-prometheus:${ATOLL_TAG}
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      target: prometheus
      args: *build-arguments
    hostname: prometheus
    mem_limit: ${ATOLL_PROMETHEUS_MEMORY}
    command: ["--storage.tsdb.retention.time=${ATOLL_PROMETHEUS_RETENTION}"]
    stop_grace_period: 30s
    # Prometheus scrapes the agents on `cluster`, and needs `clients` to publish its port.
    networks: [clients, cluster]
    ports: ["${ATOLL_ADDRESS}:${ATOLL_PROMETHEUS_PORT}:9090"]
    volumes: ["prometheus:/var/lib/prometheus"]
    depends_on: [node-exporter]

  # Exports the Docker host's CPU, memory and disk metrics, which a container can read without any
  # privilege. Its empty volume reveals the file system that holds the other volumes.
  node-exporter:
    <<: *container-defaults
    profiles: [monitoring]
    image: atoll-node-exporter:${ATOLL_TAG}
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      target: node-exporter
      args: *build-arguments
    hostname: node-exporter
    mem_limit: ${ATOLL_NODE_EXPORTER_MEMORY}
    command:
      - --collector.disable-defaults
      - --collector.cpu
      - --collector.meminfo
      - --collector.diskstats
      - --collector.filesystem
      - --collector.filesystem.mount-points-include=^/docker-volumes
    networks: [cluster]
    volumes: ["node-exporter:/docker-volumes"]

  # Grafana allows anonymous, read-only access. Login is disabled.
  grafana:
    <<: *container-defaults
    profiles: [monitoring]
    image: ${GRAFANA_IMAGE}
    hostname: grafana
    mem_limit: ${ATOLL_GRAFANA_MEMORY}
    networks: [clients]
    ports: ["${ATOLL_ADDRESS}:${ATOLL_GRAFANA_PORT}:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - ./monitoring/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./monitoring/grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    depends_on: [prometheus]

networks:
  clients: {}
  # Connects coordinators and workers. It has no route to the outside.
  cluster: {internal: true}

volumes:
  secrets: {}
  coordinator-1: {}
  coordinator-2: {}
  coordinator-3: {}
  worker-1: {}
  worker-2: {}
  worker-3: {}
  worker-4: {}
  worker-5: {}
  worker-6: {}
  embedder: {}
  prometheus: {}
  node-exporter: {}
  grafana: {}
