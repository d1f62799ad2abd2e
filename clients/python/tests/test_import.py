"""`atoll import` and `atoll export` with files that pyarrow and NumPy write and read."""

import gzip
import json
import signal
import time
from datetime import datetime, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import atoll

from .command_line import TIMEOUT_SECONDS, CommandLine

DIMENSIONS = 4
# Each value is exact as a half-precision float.
VECTORS = np.random.default_rng(1).normal(size=(200, DIMENSIONS)).astype("f2").astype("f4")
NOON = datetime(2024, 5, 6, 12, tzinfo=timezone.utc)
LONG_DECIMAL = Decimal("12345678901234567890.12")


@pytest.fixture
def target(atoll_client: atoll.Client, collection_name: str) -> atoll.Collection:
    return atoll_client.create_collection(collection_name, dimensions=DIMENSIONS)


@pytest.fixture
def cli(atoll_url: str, collection_name: str, tmp_path: Path) -> CommandLine:
    return CommandLine(atoll_url, collection_name, tmp_path)


def _stored(target: atoll.Collection, key: str, namespace: str = "default") -> atoll.Entry:
    entry = target.get(namespace, key)
    assert entry is not None
    return entry


def _write_lines(path: Path, rows: int) -> None:
    entries = ({"namespace": "n", "key": str(i), "vector": [1, i, 0, 0]} for i in range(rows))
    path.write_text("".join(json.dumps(entry) + "\n" for entry in entries))


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8"])
@pytest.mark.parametrize("size", [-1, DIMENSIONS])
def test_parquet_has_equal_counts_and_neighbours(
    cli: CommandLine, target: atoll.Collection, dtype: str, size: int
) -> None:
    vectors = pa.FixedSizeListArray.from_arrays(VECTORS.astype(dtype).ravel(), DIMENSIONS)
    vectors = vectors.cast(pa.list_(vectors.type.value_type, size))
    table = pa.table({"id": range(200), "features": vectors})
    pq.write_table(table, cli.directory / "rows.parquet", row_group_size=64)

    report = cli.load("rows.parquet")

    assert report["source_rows"] == report["written"] == report["entries_after"] == 200
    assert target.count() == 200
    for query in VECTORS[:3]:
        similarity = VECTORS @ query / np.linalg.norm(VECTORS, axis=1)
        hits = target.search(vector=query.tolist(), k=5, namespace="default").hits
        assert [int(hit.key) for hit in hits] == np.argsort(-similarity)[:5].tolist()


def test_parquet_columns_are_mapped(cli: CommandLine, target: atoll.Collection) -> None:
    columns = {
        "url": ["a", "b"],
        "text": ["kelp", None],
        "emb": [[1.0, 0, 0, 0], None],
        "tags": [["x", "y"], []],
        "created_at": pa.array([NOON, None], pa.timestamp("ns")),
        "author": [{"name": "Mira", "seen": NOON}, None],
    }
    pq.write_table(pa.table(columns), cli.directory / "rows", compression="zstd")

    cli.load("rows", "--key-column", "url", "--namespace", "wiki")

    first, second = _stored(target, "a", "wiki"), _stored(target, "b", "wiki")
    assert (first.value, first.tags, first.created_at) == ("kelp", ["x", "y"], NOON)
    assert first.metadata == {"author": {"name": "Mira", "seen": "2024-05-06T12:00:00Z"}}
    assert (second.value, second.vector, second.metadata) == (None, None, {})


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8"])
def test_npy_is_read_alone_and_with_csv(
    cli: CommandLine, target: atoll.Collection, dtype: str
) -> None:
    np.save(cli.directory / "v.npy", VECTORS[:2].astype(dtype))
    (cli.directory / "rows.csv").write_text("key,year\na,2020\nb,2021\n")

    cli.load("v.npy")
    cli.load("rows.csv", "--vectors", "v.npy")

    for key in ("1", "b"):
        assert np.array_equal(np.array(_stored(target, key).vector, "f4"), VECTORS[1])
    assert _stored(target, "b").metadata == {"year": 2021}


def test_csv_cells_keep_their_text(cli: CommandLine, target: atoll.Collection) -> None:
    rows = "id,vector,tags,sku,version,zip\n1.0,,2020,12E3,1.10,10115\n2,,,7,1.5,01067\n"
    (cli.directory / "rows.csv").write_text(rows)

    cli.load("rows.csv", "--text-columns", "zip")

    assert _stored(target, "1.0").tags == ["2020"]
    assert _stored(target, "1.0").metadata == {"sku": "12E3", "version": "1.10", "zip": "10115"}
    assert _stored(target, "2").metadata == {"sku": 7, "version": 1.5, "zip": "01067"}


def test_parquet_special_numbers_are_kept(cli: CommandLine, target: atoll.Collection) -> None:
    columns = {
        "id": [1.0, 2.5],
        "vector": [[1.0, 0, 0, 0], None],
        "score": [np.nan, -np.inf],
        "price": [LONG_DECIMAL, None],
    }
    pq.write_table(pa.table(columns), cli.directory / "rows.parquet")

    cli.load("rows.parquet", "--text-columns", "price")

    assert _stored(target, "1").metadata == {"price": str(LONG_DECIMAL)}
    assert _stored(target, "2.5").metadata == {"score": "-Infinity"}


def test_rejection_names_the_column(cli: CommandLine, target: atoll.Collection) -> None:
    cases: list[tuple[str, Any, str]] = [
        ("id", None, "column `id` is null"),
        ("emb", [np.nan, 0, 0, 1], "column `emb` has a NaN"),
        ("tags", ["a", None], "field `tags/1`: invalid type: null"),
        ("price", LONG_DECIMAL, "column `price` has a number with more digits"),
        ("created_at", 17, "column `created_at` is not a time"),
    ]
    valid = {name: None for name, _, _ in cases} | {"id": "a", "emb": [1.0, 0, 0, 0]}
    rows = [{**valid, name: value} for name, value, _ in cases]
    pq.write_table(pa.Table.from_pylist(rows), cli.directory / "rows.parquet")

    _, stderr = cli.run("import", "rows.parquet", status=1)

    for row, (_, _, reason) in enumerate(cases, 1):
        assert f"row {row}: validation-failed: {reason}" in stderr
    assert "--key-column" not in stderr


def test_malformed_row_stays_rejected_until_it_is_corrected(
    cli: CommandLine, target: atoll.Collection
) -> None:
    rows = 'id,vector,metadata,a\n1,,,x,surplus\n2,\n3,,"{""a"":1}",2\n'
    (cli.directory / "rows.csv").write_text(rows)
    cli.load("rows.csv", "--rejects", "bad.jsonl", status=1)
    lines = (cli.directory / "bad.jsonl").read_text().splitlines()
    entries = [json.loads(line)["entry"] for line in lines]
    assert entries[0]["rejected_row"] == ["1", "", "", "x", "surplus"]

    (cli.directory / "again.jsonl").write_text("\n".join(map(json.dumps, entries)))

    assert cli.load("again.jsonl", status=1)["failed"] == 3
    assert target.count() == 0


def test_summary_counts_missing_vectors_and_the_namespace(
    cli: CommandLine, target: atoll.Collection
) -> None:
    _write_lines(cli.directory / "other.jsonl", 5)
    cli.load("other.jsonl")
    # The coordinator would list only 20 of these rejections.
    invalid = "".join(f"x{i},,0\n" for i in range(30))
    rows = f'id,vector,ttl_seconds\n{invalid}a,,\nb,"[1,0,0,0]",\n'
    (cli.directory / "rows.csv").write_text(rows)
    arguments = ("import", "rows.csv", "--namespace", "wiki")

    assert "2 valid (1 without a vector)" in cli.run(*arguments, "--dry-run", status=1)[0]
    stdout, _ = cli.run(*arguments, status=1)

    assert "2 imported (1 without a vector), 30 rejected" in stdout
    assert "namespace wiki: 0 entries before, 2 now" in stdout


@pytest.mark.parametrize(
    ("rows", "options", "written"),
    [(3, [], "no"), (3, ["--namespace", "n"], "no"), (10_002, [], "at least 10000")],
)
def test_truncated_line_reports_the_written_entries(
    cli: CommandLine, target: atoll.Collection, rows: int, options: list[str], written: str
) -> None:
    path = cli.directory / "rows.jsonl"
    _write_lines(path, rows)
    path.write_bytes(path.read_bytes()[:-10])

    _, stderr = cli.run("import", path.name, *options, status=1)

    assert f"{written} entries were written; it is safe" in stderr


def test_json_lines_are_mapped_without_options(cli: CommandLine, target: atoll.Collection) -> None:
    row = {"id": 17, "title": "Kelp", "text": "a large seaweed", "emb": [1, 0, 0, 0], "x": np.nan}
    (cli.directory / "hub.jsonl").write_text(json.dumps(row))

    stdout, _ = cli.run("import", "hub.jsonl", "--dry-run")
    assert "vector: column `emb`" in stdout and "1 valid, 0 rejected" in stdout
    assert target.count() == 0

    cli.load("hub.jsonl")
    assert _stored(target, "17").metadata == {"title": "Kelp"}


def test_missing_collection_names_the_command(cli: CommandLine) -> None:
    np.save(cli.directory / "v.npy", VECTORS)
    _, stderr = cli.run("import", "v.npy", status=1)
    assert "--create" in stderr
    assert f"atoll collection create {cli.collection} --dimensions 4" in stderr


def test_all_rejected_rows_are_saved(cli: CommandLine, target: atoll.Collection) -> None:
    rows = [f'{i},"[1,2,3{",4" * (i % 2)}]"' for i in range(100)]
    (cli.directory / "rows.csv").write_text("\n".join(["id,vector", *rows]))

    stdout, _ = cli.run("import", "rows.csv", "--rejects", "bad.jsonl", status=1)

    assert "100 rows, 50 imported, 50 rejected" in stdout
    rejects = [json.loads(line) for line in (cli.directory / "bad.jsonl").read_text().splitlines()]
    assert [reject["key"] for reject in rejects] == [str(i) for i in range(0, 100, 2)]
    assert all("dimensions" in reject["reason"] for reject in rejects)
    assert target.count() == 50


@pytest.mark.parametrize("name", ["a.parquet", "a.npy", "a.fvecs", "a.csv", "a.jsonl", "a.gz"])
def test_truncated_file_fails_and_rerun_completes(
    cli: CommandLine, target: atoll.Collection, name: str
) -> None:
    path = cli.directory / name
    if name == "a.parquet":
        pq.write_table(pa.table({"id": range(200), "vector": VECTORS.tolist()}), path)
    elif name == "a.npy":
        np.save(path, VECTORS)
    elif name == "a.fvecs":
        np.hstack([np.full((200, 1), DIMENSIONS, "<i4"), VECTORS.view("<i4")]).tofile(path)
    elif name == "a.csv":
        path.write_text("id,vector\n" + "".join(f'{i},"[1,{i},0,0]"\n' for i in range(200)))
    else:
        _write_lines(path, 200)
    complete = gzip.compress(path.read_bytes()) if name == "a.gz" else path.read_bytes()

    path.write_bytes(complete[:-10])
    assert "truncated" in cli.run("import", name, status=1)[1]

    path.write_bytes(complete)
    cli.load(name)
    assert target.count() == 200


def test_unreadable_parquet_is_explained(cli: CommandLine, target: atoll.Collection) -> None:
    path = cli.directory / "rows.parquet"
    table = pa.table({"id": range(200), "vector": VECTORS.tolist()})
    pq.write_table(table, path, compression="brotli")
    assert "Brotli" in cli.run("import", path.name, status=1)[1]

    pq.write_table(table, path)
    path.write_bytes(b"PAR1" + b"\xff" * 100 + path.read_bytes()[104:])
    assert "corrupt" in cli.run("import", path.name, status=1)[1]


@pytest.mark.parametrize("is_recreated", [False, True])
def test_killed_import_completes_without_duplicates(
    cli: CommandLine, atoll_client: atoll.Client, target: atoll.Collection, is_recreated: bool
) -> None:
    rows = 60_000
    _write_lines(cli.directory / "rows.jsonl", rows)
    # The second run must know the keys before its checkpoint to detect this duplicate.
    with (cli.directory / "rows.jsonl").open("a") as file:
        file.write('{"namespace":"n","key":"0","vector":[1,0,0,0]}\n')
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with cli.start("import", "rows.jsonl") as process:
        while process.poll() is None and time.monotonic() < deadline:
            if any(cli.directory.glob("atoll/import-*.json")):
                break
            time.sleep(0.005)
        process.kill()
    assert process.returncode == -signal.SIGKILL
    assert 0 < target.count() < rows
    if is_recreated:
        atoll_client.delete_collection(target.name)
        atoll_client.create_collection(target.name, dimensions=DIMENSIONS)

    report = cli.load("rows.jsonl", status=1)

    assert (report["resumed"] == 0) == is_recreated
    assert (report["written"], report["failed"], target.count()) == (rows, 1, rows)
    assert not any(cli.directory.glob("atoll/import-*.json"))


def test_parquet_export_round_trips(cli: CommandLine, target: atoll.Collection) -> None:
    full: dict[str, Any] = {
        "namespace": "n",
        "key": "a",
        "value": "é",
        "vector": [0.1, 2, 3, 4],
        "metadata": {"n": 2**60, "list": [None, 0.1]},
        "tags": ["x", "y"],
        "ttl_seconds": 86_400,
        "created_at": NOON.isoformat(),
    }
    lines = [full, {"namespace": "m", "key": "b", "vector": None}]
    (cli.directory / "rows.jsonl").write_text("\n".join(map(json.dumps, lines)))
    cli.load("rows.jsonl")
    before = sorted(cli.run("export")[0].splitlines())

    cli.run("export", "--output", "all.parquet")

    first, second = pq.read_table(cli.directory / "all.parquet").sort_by("key").to_pylist()
    assert first["vector"] == pytest.approx(full["vector"])
    assert json.loads(first["metadata"]) == full["metadata"]
    assert (first["created_at"], second["vector"], second["tags"]) == (NOON, None, [])
    for namespace in ("n", "m"):
        target.delete_namespace(namespace)
    assert target.count() == 0
    cli.load("all.parquet")
    assert sorted(cli.run("export")[0].splitlines()) == before
