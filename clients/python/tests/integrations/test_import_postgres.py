"""`atoll import` from tables in a separate database on the test cluster's worker."""

import json
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, urlsplit

import psycopg
import pytest
from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_core.vectorstores import VectorStore
from langchain_postgres import Column, PGEngine, PGVector, PGVectorStore
from llama_index.core.schema import TextNode
from llama_index.core.vector_stores.utils import node_to_metadata_dict

import atoll
from atoll.integrations.langchain import AtollVectorStore
from atoll.integrations.llama_index import AtollVectorStore as LlamaIndexStore
from tests.embedding import DIMENSIONS, embed

from ..command_line import CommandLine


class Embedder(Embeddings):
    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        return [embed(text) for text in texts]

    def embed_query(self, text: str) -> list[float]:
        return embed(text)


@dataclass
class Database:
    address: str
    password: str
    name: str

    def url(self, scheme: str = "postgresql") -> str:
        password = quote(self.password, safe="")
        return f"{scheme}://atoll_owner:{password}@{self.address}/{self.name}"

    def execute(self, statement: str) -> None:
        with psycopg.connect(self.url(), autocommit=True) as connection:
            connection.execute(statement)


@pytest.fixture
def database(data_directory: Path) -> Iterator[Database]:
    worker = json.loads((data_directory / "cluster.json").read_text())["workers"][0]
    password = Path(worker["data_dir"] + ".secret").read_text().strip()
    server = Database(f"127.0.0.1:{urlsplit(worker['dsn']).port}", password, "postgres")
    source = Database(server.address, password, f"source_{uuid.uuid4().hex}")
    server.execute(f"create database {source.name}")
    source.execute("create extension if not exists vector")
    yield source
    server.execute(f"drop database {source.name} with (force)")


@pytest.fixture
def target(atoll_client: atoll.Client, collection_name: str) -> atoll.Collection:
    return atoll_client.create_collection(collection_name, dimensions=DIMENSIONS)


@pytest.fixture
def cli(atoll_url: str, target: atoll.Collection, tmp_path: Path) -> CommandLine:
    return CommandLine(atoll_url, target.name, tmp_path)


def _documents(count: int) -> list[Document]:
    topics = ["tea", "train", "cat"]
    return [
        Document(
            id=str(uuid.uuid4()),
            page_content=f"{topics[i % 3]} {i}",
            metadata={"tags": topics[i % 3], "source": {"page": i, "weight": i / 7}},
        )
        for i in range(count)
    ]


def _assert_same_neighbours(original: VectorStore, copy: VectorStore) -> None:
    for query in ("coffee", "bus", "cat"):
        expected = original.similarity_search(query, k=5)
        assert len(expected) == 5
        assert copy.similarity_search(query, k=5) == expected


def test_pgvector_collections_become_namespaces(
    cli: CommandLine, database: Database, target: atoll.Collection
) -> None:
    sizes = {"notes": 60, "team b": 30}
    url = database.url("postgresql+psycopg")
    stores = {name: PGVector(Embedder(), connection=url, collection_name=name) for name in sizes}
    for name, store in stores.items():
        store.add_documents(_documents(sizes[name]))

    for _ in range(2):
        report = cli.load(url, "--table", "langchain_pg_embedding")
        assert report["source_rows"] == report["written"] == report["entries_after"] == 90

    for name, store in stores.items():
        assert target.count(namespace=name) == sizes[name]
        _assert_same_neighbours(store, AtollVectorStore(target, Embedder(), namespace=name))


def test_pgvector_store_table_has_the_same_documents(
    cli: CommandLine, database: Database, target: atoll.Collection
) -> None:
    engine = PGEngine.from_connection_string(database.url("postgresql+asyncpg"))
    # A metadata column stays in the metadata, although it has the name of an entry's field.
    engine.init_vectorstore_table("docs", DIMENSIONS, metadata_columns=[Column("tags", "text")])
    store = PGVectorStore.create_sync(engine, Embedder(), "docs", metadata_columns=["tags"])
    store.add_documents(_documents(60))

    assert cli.load(database.url(), "--table", "docs")["source_rows"] == target.count() == 60

    _assert_same_neighbours(store, AtollVectorStore(target, Embedder()))


@pytest.mark.parametrize("column_type", ["vector(6)", "halfvec(6)", "ruvector", "real[]"])
def test_vector_column_and_primary_key_are_detected(
    cli: CommandLine, database: Database, target: atoll.Collection, column_type: str
) -> None:
    # The extension is not installed. The domain has its type's name and text form.
    database.execute("create domain ruvector as vector")
    database.execute(
        f"""create table "My Rows" (number bigint primary key, "Body" text, v {column_type});
        insert into "My Rows"
        select i, 'row ' || i, array[i, 0.5, 0, 0, 0, -1]::real[]::vector::{column_type}
        from generate_series(1, 50) i"""
    )
    url = f"postgres://atoll_owner@{database.address}/{database.name}"

    cli.load(url, "--table", '"My Rows"', "--value-column", "Body", PGPASSWORD=database.password)

    entry = target.get("default", "7")
    assert entry is not None and target.count() == 50
    assert (entry.value, entry.vector, entry.metadata) == ("row 7", [7, 0.5, 0, 0, 0, -1], {})


def test_primary_key_of_several_columns_is_joined(
    cli: CommandLine, database: Database, target: atoll.Collection
) -> None:
    database.execute(
        """create table chunks (id int, chunk int, embedding vector(6), primary key (id, chunk));
        insert into chunks values (1, 0, '[1,0,0,0,0,0]'), (1, 1, '[0,1,0,0,0,0]')"""
    )

    cli.load(database.url(), "--table", "chunks")

    entries = [(entry.key, entry.metadata) for entry in target.list_entries(namespace="default")]
    assert entries == [("1:0", {"id": 1, "chunk": 0}), ("1:1", {"id": 1, "chunk": 1})]


def test_mem0_payload_is_mapped_by_paths(
    cli: CommandLine, database: Database, target: atoll.Collection
) -> None:
    key = str(uuid.uuid4())
    payload = json.dumps({"data": "likes tea", "user_id": "ada", "hash": "f00"})
    database.execute(
        f"""create table mem0 (id uuid primary key, vector vector(6), payload jsonb);
        insert into mem0 values ('{key}', '[1,0,0,0,0,0]', '{payload}')"""
    )
    paths = ["--namespace-column", "payload.user_id", "--value-column", "payload.data"]

    cli.load(database.url(), "--table", "mem0", *paths, "--metadata-column", "payload")

    entry = target.get("ada", key)
    assert entry is not None and (entry.value, entry.metadata) == ("likes tea", {"hash": "f00"})


def test_llama_index_table_has_the_same_nodes(
    cli: CommandLine, database: Database, target: atoll.Collection
) -> None:
    node = TextNode(id_="node-1", text="tea", metadata={"page": 3}, embedding=[1, 0, 0, 0, 0, 0])
    metadata = json.dumps(node_to_metadata_dict(node, remove_text=True))
    # LlamaIndex's `PGVectorStore` creates this table.
    database.execute(
        f"""create table data_docs (id bigserial primary key, text varchar not null,
            metadata_ json, node_id varchar, embedding vector(6));
        insert into data_docs values (default, 'tea', '{metadata}', 'node-1', '{node.embedding}')"""
    )

    cli.load(database.url(), "--table", "data_docs")

    assert LlamaIndexStore(target).get_nodes(["node-1"]) == [node]


def test_errors_omit_the_password(cli: CommandLine, database: Database) -> None:
    wrong = Database(database.address, "wrong-secret", database.name)
    for source, suffix, reason in [
        (wrong, "", "password authentication failed"),
        (database, "", "no table missing"),
        (database, "?sslmode=require", "with TLS"),
    ]:
        printed = "".join(cli.run("import", source.url() + suffix, "--table", "missing", status=1))
        assert reason in printed and source.password not in printed
