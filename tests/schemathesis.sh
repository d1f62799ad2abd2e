#!/usr/bin/env bash
# Starts a temporary cluster and fuzzes its API with Schemathesis, using the OpenAPI document. Fails
# on any 5xx response. Requires curl, python3 and the debug binaries (cargo build --workspace).
#
# usage: tests/schemathesis.sh [SECONDS]      SECONDS defaults to 120
set -euo pipefail
cd "$(dirname "$0")/.."

seconds=${1:-120}
bin_dir=${CARGO_TARGET_DIR:-target}/debug
port=${PORT:-17700}
url=http://127.0.0.1:$port
startup_timeout_seconds=240
work_dir=$(mktemp -d /tmp/schemathesis.XXXXXX)
# PostgreSQL may run as another user, which must be able to enter this directory.
chmod 755 "$work_dir"

python3 -m venv "$work_dir/venv"
# 4.32 is the oldest release known to support --max-time.
"$work_dir/venv/bin/pip" --quiet install 'schemathesis>=4.32,<5'

"$bin_dir/atoll" dev --workers 2 --port "$port" --data-dir "$work_dir/cluster" >"$work_dir/dev.out" 2>"$work_dir/dev.err" &
dev_pid=$!
importer_pid=
stop() {
    status=$?
    kill $importer_pid "$dev_pid" 2>/dev/null || true
    wait "$dev_pid" 2>/dev/null || true
    if [ "$status" -eq 0 ]; then rm -rf "$work_dir"; else echo "the logs are in $work_dir" >&2; fi
}
trap stop EXIT
SECONDS=0
until grep -q '^ready: ' "$work_dir/dev.out"; do
    if ! kill -0 "$dev_pid" 2>/dev/null || [ "$SECONDS" -ge "$startup_timeout_seconds" ]; then
        cat "$work_dir/dev.err" >&2
        echo "the cluster failed to start" >&2
        exit 1
    fi
    sleep 0.2
done

# Create an API key first. The fuzzer creates keys, and once any key exists, unauthenticated
# requests are rejected.
atoll() {
    "$bin_dir/atoll" --url "$url" "$@"
}
atoll key create fuzzer --access admin --out "$work_dir/key"
ATOLL_KEY=$(cat "$work_dir/key")
export ATOLL_KEY

# Give the fuzzer entries to read and modify. Reimport them regularly, because it also deletes them.
printf '{"namespace":"%s","key":"%s","value":"an entry","vector":[1]}\n' 0 0 0 1 0 2 1 0 1 1 2 0 3 0 >"$work_dir/entries"
put() {
    curl -fsS -o /dev/null -X PUT "$url$1" -H "Authorization: Bearer $ATOLL_KEY" -H 'Content-Type: application/json' -d "$2"
}
# The fuzzer also changes the collection's settings and removes the alias, so they are restored too.
configure() {
    put /v1/collections/a '{"dimensions":1,"metric":"l2","text_index":{"language":"english"}}' &&
        put /v1/aliases/b '{"collection":"a"}'
}
configure
while sleep 2; do configure || true; atoll import --collection a "$work_dir/entries" || true; done >"$work_dir/import.log" 2>&1 &
importer_pid=$!

# Use --max-time instead of a signal, because an interrupted Schemathesis run prints no report.
exit_code=0
PYTHONPATH=tests "$work_dir/venv/bin/schemathesis" --config-file tests/schemathesis.toml --no-color run "$url/openapi.json" \
    --max-time "$seconds" || exit_code=$?
if ! atoll status | grep '^ready  *yes'; then
    echo "the cluster is no longer ready" >&2
    exit_code=1
fi
if grep -h '"level":"ERROR"\|panicked at' "$work_dir"/cluster/logs/*.log; then
    echo "the cluster logged errors; see above" >&2
    exit_code=1
fi
exit "$exit_code"
