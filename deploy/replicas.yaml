# Compose override for replicated groups of 1 primary and 2 standbys. Workers 1 to 3 form group g1.
# With the `more-workers` profile, workers 4 to 6 form group g2. The replica count is fixed when a
# cluster is created, so use a separate project:
#
#   COMPOSE_PROJECT_NAME=atoll-replicas ATOLL_PORT=8700 \
#     docker compose -f deploy/compose.yaml -f deploy/replicas.yaml up -d

services:
  coordinator-1:
    environment:
      ATOLL__CLUSTER__REPLICAS: 3
      ATOLL__CLUSTER__INITIAL_GROUPS: 1
  worker-1:
    environment: {ATOLL_AGENT__GROUP: g1}
  worker-2:
    environment: {ATOLL_AGENT__GROUP: g1}
  worker-3:
    environment: {ATOLL_AGENT__GROUP: g1}
  worker-4:
    environment: {ATOLL_AGENT__GROUP: g2}
  worker-5:
    environment: {ATOLL_AGENT__GROUP: g2}
  worker-6:
    environment: {ATOLL_AGENT__GROUP: g2}
