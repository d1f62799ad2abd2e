#!/usr/bin/env bash
# Serves all-MiniLM-L6-v2 with Ollama, and checks that a temporary cluster embeds entries and
# answers questions in English. Requires micromamba, curl, jq, access to conda-forge and Hugging
# Face, and the debug binaries (cargo build --workspace).
#
# usage: tests/embedder.sh
#
# EMBEDDER_CACHE_DIR stores Ollama and the model between runs. It defaults to target/embedder.
set -euo pipefail
cd "$(dirname "$0")/.."

bin_dir=${CARGO_TARGET_DIR:-target}/debug
cache_dir=$(realpath -m "${EMBEDDER_CACHE_DIR:-${CARGO_TARGET_DIR:-target}/embedder}")
port=${PORT:-18700}
url=http://127.0.0.1:$port
model_url=https://huggingface.co/sentence-transformers/all-MiniLM-L6-v2/resolve/main
export OLLAMA_HOST=127.0.0.1:$((port - 1))
startup_timeout_seconds=240
work_dir=$(mktemp -d /tmp/embedder.XXXXXX)
# PostgreSQL may run as another user, which must be able to enter this directory.
chmod 755 "$work_dir"

pids=()
stop() {
    status=$?
    for pid in "${pids[@]}"; do
        kill "$pid" 2>/dev/null || true
        wait "$pid" 2>/dev/null || true
    done
    if [ "$status" -eq 0 ]; then rm -rf "$work_dir"; else echo "the logs are in $work_dir" >&2; fi
}
trap stop EXIT

# Runs a command until it succeeds. Fails if the most recently started process exits first.
wait_until() {
    local deadline=$((SECONDS + startup_timeout_seconds))
    until "$@"; do
        if ! kill -0 "${pids[-1]}" 2>/dev/null || [ "$SECONDS" -ge "$deadline" ]; then
            echo "a process failed to start; the check was: $*" >&2
            exit 1
        fi
        sleep 0.2
    done
}

# usage: expect DESCRIPTION EXPECTED ACTUAL
expect() {
    if [ "$2" != "$3" ]; then
        echo "FAILED: $1: expected $2, got $3" >&2
        exit 1
    fi
    echo "ok: $1"
}

download() {
    local file=$cache_dir/model/$1
    [ ! -f "$file" ] || return 0
    curl --fail --silent --show-error --location --retry 3 --create-dirs --output "$file.partial" "$model_url/$1"
    mv "$file.partial" "$file"
}

start_ollama() {
    local ollama=$cache_dir/env/bin/ollama model=$work_dir/model file
    if [ ! -x "$ollama" ]; then
        micromamba create --yes --quiet --prefix "$cache_dir/env" --override-channels --channel conda-forge 'ollama=*=cpu*'
    fi
    for file in model.safetensors config.json 1_Pooling/config.json modules.json tokenizer.json \
        tokenizer_config.json special_tokens_map.json; do
        download "$file"
    done
    # Ollama does not import subdirectories, so the pooling settings move into config.json.
    cp -r "$cache_dir/model" "$model"
    rm -r "$model/1_Pooling"
    jq --slurp add "$cache_dir/model/config.json" "$cache_dir/model/1_Pooling/config.json" >"$model/config.json"
    jq 'map(.path = ".")' "$cache_dir/model/modules.json" >"$model/modules.json"
    echo 'FROM .' >"$model/Modelfile"

    HOME=$work_dir OLLAMA_MODELS=$work_dir/models "$ollama" serve >"$work_dir/ollama.log" 2>&1 &
    pids+=($!)
    wait_until curl --fail --silent --output /dev/null "http://$OLLAMA_HOST/api/version"
    (cd "$model" && HOME=$work_dir "$ollama" create minilm >"$work_dir/create.log" 2>&1)
    expect "the model's dimensions" 384 "$(curl --silent --show-error --data '{"model":"minilm","input":["a lynx"]}' \
        "http://$OLLAMA_HOST/v1/embeddings" | jq '.data[0].embedding | length')"
}

start_cluster() {
    ATOLL__EMBEDDERS__OLLAMA__URL=http://$OLLAMA_HOST/v1/embeddings ATOLL__EMBEDDERS__OLLAMA__MODEL=minilm \
        "$bin_dir/atoll" dev --workers 2 --port "$port" --data-dir "$work_dir/cluster" \
        >"$work_dir/dev.out" 2>"$work_dir/dev.err" &
    pids+=($!)
    wait_until grep --quiet --no-messages '^ready: ' "$work_dir/dev.out"
}

# usage: api METHOD PATH [CURL_OPTION...]      The JSON body is read from standard input.
api() {
    curl --silent --show-error --request "$1" --header 'content-type: application/json' --data-binary @- \
        "${@:3}" "$url/v1/collections/$2"
}

# usage: expect_answer MODE QUESTION KEY
expect_answer() {
    expect "$1: $2" "$3" "$(jq --null-input --arg mode "$1" --arg text "$2" '{$mode, $text, all: true, k: 1}' |
        api POST facts/search --header 'x-timeout-ms: 60000' | jq --raw-output '.hits[0].key // .')"
}

start_ollama
start_cluster

expect "create a collection" ollama "$(api PUT facts \
    <<<'{"dimensions":384,"embedder":"ollama","text_index":{"language":"english"}}' | jq --raw-output '.embedder // .')"

# Embedding this batch on a CPU can take longer than the default deadline, which must not apply.
expect "write a large batch" 200 "$(jq --null-input '{entries: [range(200) | {namespace: "invoices\(. % 7)",
    key: "invoice\(.)", value: "Invoice \(.) for office supplies was approved and paid within thirty days."}]}' |
    api POST facts/entries | jq '.written // .')"

expect "import text" 4 "$(curl --silent --show-error --header 'content-type: application/x-ndjson' --data-binary @- \
    "$url/v1/collections/facts/import" <<'LINES' | jq --slurp 'last | .problem // .written'
{"namespace":"nature","key":"lynx","value":"The lynx is a feline predator of northern forests with tufted ears."}
{"namespace":"nature","key":"volcano","value":"A volcano erupts when magma rises through the crust."}
{"namespace":"home","key":"bread","value":"Knead flour, water and yeast, let the dough rise, and put it in the oven."}
{"namespace":"home","key":"note","value":"The violin has four strings and is played with a bow."}
LINES
)"

for mode in vector hybrid; do
    expect_answer "$mode" "a wild cat with a short tail" lynx
    expect_answer "$mode" "where does lava come from?" volcano
    expect_answer "$mode" "how do I bake a loaf?" bread
    expect_answer "$mode" "which musical instrument is in an orchestra?" note
done

expect "patch a value" 1 "$(api PATCH facts/namespaces/home/entries/note \
    <<<'{"value":"Jupiter is the largest planet that orbits the Sun."}' | jq '.written // .')"
expect_answer vector "a gas giant in the solar system" note

expect "wrong dimensions are rejected" validation-failed "$(api PUT narrow <<<'{"dimensions":3,"embedder":"ollama"}' |
    jq --raw-output .code)"
expect "the embedder sets the dimensions" 384 "$(api PUT wide <<<'{"embedder":"ollama"}' | jq .dimensions)"
