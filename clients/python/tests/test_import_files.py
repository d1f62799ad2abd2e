"""`atoll import` with the files of other tools, with several files, and with damaged files."""

import gzip
import json
import re
from datetime import datetime, timezone
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import atoll

from .command_line import CommandLine
from .conftest import REPOSITORY

# `generate.py` in this directory has the files' contents.
FILES = REPOSITORY / "tests/data/import"
VECTORS: list[list[float]] = [[1, 0, 0, 0.5], [0, 1, 0, -0.5], [0, 0, 1, 0.25], [1, 1, 0, 0]]
TEXTS = ["café, crème; tea", 'a "large"\nseaweed', "coral", "reef"]
TAGS = [["x", "y z"], [], ["it's"], ["x"]]
METADATA = [
    {"page": 0, "draft": False, "lang": "fr", "stocked": True, "price": 1.5},
    {"page": 1, "draft": False, "lang": "en", "stocked": False},
    {"page": 2, "draft": False, "lang": "en", "stocked": True, "price": 2.5},
    {"page": 3, "draft": False, "lang": "en/us", "stocked": False, "price": 3.5},
]
NOON = datetime(2024, 5, 6, 12, tzinfo=timezone.utc)
COMPLETE_FILES = [
    *("pandas.csv", "pandas.csv.gz", "pandas-arrays.csv", "pandas.jsonl", "pandas.parquet"),
    *(f"pandas-{orient}.json" for orient in ("columns", "records", "split", "index", "table")),
    *("polars.parquet", "polars.json", "polars.jsonl"),
    *("duckdb.csv", "duckdb.csv.zst", "duckdb.json", "duckdb-array.json", "duckdb.parquet"),
    *("pandas-hive", "polars-hive", "duckdb-hive"),
]


@pytest.fixture
def target(atoll_client: atoll.Client, collection_name: str) -> atoll.Collection:
    return atoll_client.create_collection(collection_name, dimensions=4)


@pytest.fixture
def cli(atoll_url: str, collection_name: str, tmp_path: Path) -> CommandLine:
    return CommandLine(atoll_url, collection_name, tmp_path)


def _entries(target: atoll.Collection) -> list[atoll.Entry]:
    return list(
        target.list_entries(namespace="default", include=["value", "metadata", "tags", "vector"])
    )


def test_default_files_of_data_tools_have_the_same_entries(
    cli: CommandLine, target: atoll.Collection
) -> None:
    for name in COMPLETE_FILES:
        cli.load(str(FILES / name))

        found = [(e.key, e.value, e.vector, e.tags, e.metadata) for e in _entries(target)]
        assert found == list(zip("abcd", TEXTS, VECTORS, TAGS, METADATA, strict=True)), name
        assert {entry.created_at for entry in _entries(target)} == {NOON}, name
        target.delete_namespace("default")


def test_excel_csv_with_semicolons_is_read(cli: CommandLine, target: atoll.Collection) -> None:
    cli.load(str(FILES / "excel-utf8.csv"))

    entries = _entries(target)
    assert [(e.value, e.vector) for e in entries] == list(zip(TEXTS, VECTORS, strict=True))
    assert entries[0].metadata == {"lang": "fr", "price": "1,5", "stocked": True}


def test_matrix_columns_are_the_vector(cli: CommandLine, target: atoll.Collection) -> None:
    for name in ("pandas-matrix.csv", "pandas-matrix.parquet", "pandas-matrix.npy"):
        cli.load(str(FILES / name), "--row-keys")
        assert [(e.vector, e.metadata) for e in _entries(target)] == [(v, {}) for v in VECTORS]
        target.delete_namespace("default")

    cli.load(str(FILES / "polars-matrix.csv"))
    assert [(e.key, e.vector) for e in _entries(target)] == list(zip("abcd", VECTORS, strict=True))

    (cli.directory / "narrow.csv").write_text("0,1,2\n1,2,3\n")
    assert "3 dimensions" in cli.run("import", "narrow.csv", "--row-keys", status=1)[1]


def test_unusable_files_name_the_next_step(cli: CommandLine, target: atoll.Collection) -> None:
    for name, step in [
        ("pandas.xlsx", "CSV UTF-8"),
        ("pandas.feather", "to_parquet"),
        ("polars.arrow", "to_parquet"),
        ("pandas-abbreviated.csv", "tolist()"),
        ("excel-ansi.csv", "iconv -f cp1252"),
        ("generate.py", "--format"),
    ]:
        assert step in cli.run("import", str(FILES / name), status=1)[1], name


@pytest.mark.parametrize("sources", [["data"], ["data/train-2.parquet", "data/train-10.parquet"]])
def test_several_files_are_one_source(
    cli: CommandLine, target: atoll.Collection, sources: list[str]
) -> None:
    (cli.directory / "data").mkdir()
    (cli.directory / "data/README.md").write_text("# A data set")
    pq.write_table(pa.table({"emb": VECTORS[:2]}), cli.directory / "data/train-2.parquet")
    pq.write_table(pa.table({"emb": VECTORS[2:]}), cli.directory / "data/train-10.parquet")

    cli.load(*sources, "--row-keys")

    assert [(e.key, e.vector) for e in _entries(target)] == list(zip("0123", VECTORS, strict=True))


def test_problems_name_their_file(cli: CommandLine, target: atoll.Collection) -> None:
    (cli.directory / "a.csv").write_text('id,vector\n1,"[1,0,0,0]"\n')
    (cli.directory / "b.csv").write_text('vector,id\n"[1,0,0,0]",2\n"[1]",3\n')
    (cli.directory / "c.csv").write_text('id,emb\n4,"[1,0,0,0]"\n')

    stderr = cli.run("import", "a.csv", "c.csv", status=1)[1]
    assert "cannot read c.csv" in stderr and "`emb`" in stderr and target.count() == 0

    stderr = cli.run("import", "a.csv", "b.csv", "--rejects", "bad.jsonl", status=1)[1]
    assert "b.csv: row 2: " in stderr and target.count() == 2
    assert json.loads((cli.directory / "bad.jsonl").read_text())["file"] == "b.csv"


def test_duplicate_keys_fail_unless_allowed(cli: CommandLine, target: atoll.Collection) -> None:
    (cli.directory / "rows.csv").write_text("id,chunk,text,vector\n1,0,a,\n1,1,b,\n2,0,c,\n")

    stderr = cli.run("import", "rows.csv", status=1)[1]
    assert "row 2: " in stderr and "--allow-duplicates" in stderr
    assert [entry.value for entry in _entries(target)] == ["a", "c"]

    cli.load("rows.csv", "--allow-duplicates")
    assert [entry.value for entry in _entries(target)] == ["b", "c"]

    target.delete_namespace("default")
    cli.load("rows.csv", "--key-column", "id,chunk")
    assert [entry.key for entry in _entries(target)] == ["1:0", "1:1", "2:0"]


def test_create_takes_the_dimensions_from_the_source(
    cli: CommandLine, atoll_client: atoll.Client
) -> None:
    source = str(FILES / "duckdb.csv")
    assert "would create" in cli.run("import", source, "--create", "--dry-run")[1]
    assert "--create" in cli.run("import", source, status=1)[1]

    assert "4 dimensions" in cli.run("import", source, "--create")[1]
    assert "created" not in cli.run("import", source, "--create")[1].replace("created_at", "")

    hits = atoll_client.collection(cli.collection).search(vector=VECTORS[1], namespace="default")
    assert hits.hits[0].key == "b"


def test_entries_that_no_search_could_find_are_not_written(
    cli: CommandLine, atoll_client: atoll.Client
) -> None:
    (cli.directory / "rows.csv").write_text("id,title,body\n1,Kelp,a large seaweed\n")
    (cli.directory / "rows.jsonl").write_text('{"id":1,"payload":{"data":"kelp"}}')
    target = atoll_client.create_collection(cli.collection, dimensions=None, text_index="english")

    assert "--value-column body" in cli.run("import", "rows.csv", status=2)[1]
    cli.run("import", "rows.jsonl", "--value-column", "payload.dta", status=2)
    assert target.count() == 0

    cli.load("rows.csv", "--value-column", "")
    assert target.count() == 1


def test_source_without_vectors_is_not_sent(cli: CommandLine, target: atoll.Collection) -> None:
    (cli.directory / "rows.csv").write_text("id,text\n1,kelp\n")
    assert "--vector-column" in cli.run("import", "rows.csv", status=2)[1]


def test_empty_export_is_imported(cli: CommandLine, target: atoll.Collection) -> None:
    cli.run("export", "--output", "none.jsonl.gz")
    assert cli.load("none.jsonl.gz")["source_rows"] == 0


def test_fortran_array_is_read_across_blocks(cli: CommandLine, target: atoll.Collection) -> None:
    # The first block of 16 MiB ends after this many rows.
    boundary = 2**19
    array = np.asfortranarray(np.arange((boundary + 1) * 4, dtype="f8").reshape(-1, 4))
    np.save(cli.directory / "v.npy", array)

    cli.load("v.npy", "--skip", str(boundary - 1))

    assert [entry.vector for entry in _entries(target)] == array[-2:].tolist()


def test_truncated_files_fail_before_anything_is_written(
    cli: CommandLine, target: atoll.Collection
) -> None:
    for name in COMPLETE_FILES:
        if (FILES / name).is_file() and name != "pandas-arrays.csv":
            content = (FILES / name).read_bytes()
            for length in (len(content) // 2, len(content) - 3):
                (cli.directory / name).write_bytes(content[:length])
                cli.run("import", name, status=1)

    assert target.count() == 0


def test_vector_cut_in_its_last_cell_is_rejected(
    cli: CommandLine, target: atoll.Collection
) -> None:
    (cli.directory / "rows.csv").write_bytes((FILES / "pandas-arrays.csv").read_bytes()[:-3])
    assert "truncated" in cli.run("import", "rows.csv", status=1)[1]


def test_wrong_checksum_fails_before_anything_is_written(
    cli: CommandLine, target: atoll.Collection
) -> None:
    rows = "".join(f'{{"id":{i},"text":"kelp","vector":[1,0,0,0]}}\n' for i in range(20_000))
    # Without compression, the changed text is still valid, and only the checksum reveals it.
    damaged = gzip.compress(rows.encode(), compresslevel=0).replace(b"kelp", b"help", 1)
    (cli.directory / "rows.jsonl.gz").write_bytes(damaged)
    # This is the output of `echo '{"id":1,"text":"kelp","vector":null}' | zstd`.
    frame = bytes.fromhex("28b52ffd0458290100")
    frame += b'{"id":1,"text":"kelp","vector":null}\n' + bytes.fromhex("76334a3e")
    (cli.directory / "rows.jsonl.zst").write_bytes(frame.replace(b"kelp", b"help"))
    table = pa.table({"id": [1], "text": ["kelp"], "vector": VECTORS[:1]})
    path = cli.directory / "rows.parquet"
    pq.write_table(table, path, compression="none", write_page_checksum=True)
    path.write_bytes(path.read_bytes().replace(b"kelp", b"help"))

    for name in ("rows.jsonl.gz", "rows.jsonl.zst", "rows.parquet"):
        stderr = cli.run("import", name, "--limit", "1", status=1)[1]
        assert re.search("corrupt.*checksum", stderr), stderr

    assert target.count() == 0
