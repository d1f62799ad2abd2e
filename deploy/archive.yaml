# Compose override for point-in-time recovery. All workers archive to one volume, which is external so
# that `down --volumes` keeps it. See docs/how-to/point-in-time-recovery.md.
#
#   docker volume create atoll-archive
#   docker compose -f deploy/compose.yaml -f deploy/archive.yaml up -d
#
# To restore, start a cluster with empty volumes, and set ATOLL__CLUSTER__RESTORE_TO in the shell.

x-archiving-worker: &archiving-worker
  environment: {ATOLL_AGENT__ARCHIVE__PATH: /var/lib/atoll-archive}
  volumes: ["archive:/var/lib/atoll-archive"]

services:
  coordinator-1:
    # A variable without a value is passed on only if the shell sets it.
    environment:
      ATOLL__CLUSTER__RESTORE_TO:
      ATOLL__CLUSTER__RESTORE_FROM:
  worker-1: *archiving-worker
  worker-2: *archiving-worker
  worker-3: *archiving-worker
  worker-4: *archiving-worker
  worker-5: *archiving-worker
  worker-6: *archiving-worker

volumes:
  archive: {external: true, name: atoll-archive}
