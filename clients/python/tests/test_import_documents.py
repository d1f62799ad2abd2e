"""`atoll import` with directories of text and Markdown."""

from pathlib import Path

import pytest

import atoll

from .command_line import CommandLine

ANIMALS = ["seals", "whales", "otters", "turtles"]
SECTIONS = [
    f"# Topic {i}\n\n" + f"A sentence about {name}. " * 30 for i, name in enumerate(ANIMALS)
]


@pytest.fixture
def cli(atoll_url: str, collection_name: str, tmp_path: Path) -> CommandLine:
    (tmp_path / "docs/guide").mkdir(parents=True)
    (tmp_path / "docs/guide/long.md").write_text("\n\n".join(SECTIONS))
    (tmp_path / "docs/notes.txt").write_text("Kelp is a large seaweed.\n")
    (tmp_path / "docs/logo.png").write_bytes(b"\x89PNG")
    return CommandLine(atoll_url, collection_name, tmp_path)


@pytest.fixture
def target(cli: CommandLine, atoll_client: atoll.Client) -> atoll.Collection:
    cli.load("docs", "--create")
    return atoll_client.collection(cli.collection)


def _keys(target: atoll.Collection, namespace: str = "default") -> list[str]:
    return [entry.key for entry in target.list_entries(namespace=namespace)]


def test_passage_is_found_with_its_source(target: atoll.Collection) -> None:
    (hit,) = target.search(text="otters", mode="keyword", namespace="default").hits

    assert (hit.key, hit.value) == ("docs/guide/long.md#2", SECTIONS[2].strip())
    source = {"source": "docs/guide/long.md", "passage": 2, "line": 9, "heading": "Topic 2"}
    assert hit.metadata == source
    assert target.count() == 5


def test_start_of_a_long_code_block_is_not_a_passage(
    cli: CommandLine, target: atoll.Collection
) -> None:
    (cli.directory / "code.md").write_text("# Usage\n\n```text\n" + "an option\n" * 200 + "```\n")

    cli.load("code.md", "--namespace", "code")

    first = target.get("code", "code.md#0")
    assert first is not None and "an option" in (first.value or "")


@pytest.mark.parametrize("source", ["./docs/", "docs/guide/long.md"])
def test_shorter_document_loses_its_old_passages(
    cli: CommandLine, target: atoll.Collection, source: str
) -> None:
    cli.load("docs", "--namespace", "other")
    target.upsert([{"key": "docs/guide/long.md#9", "value": "not a passage"}], namespace="default")
    (cli.directory / "docs/guide/long.md").write_text(SECTIONS[3])

    stdout, _ = cli.run("import", source)

    assert "3 outdated passages deleted" in stdout
    assert _keys(target) == ["docs/guide/long.md#0", "docs/guide/long.md#9", "docs/notes.txt#0"]
    assert len(_keys(target, "other")) == 5


def test_emptied_document_loses_passages_on_several_pages(
    cli: CommandLine, target: atoll.Collection
) -> None:
    (cli.directory / "docs/notes.txt").write_text("Kelp is a seaweed.\n\n" * 1_100)
    assert cli.load("docs/notes.txt", "--passage-chars", "20")["written"] == 1_100

    (cli.directory / "docs/notes.txt").write_text("")

    assert cli.load("docs")["deleted"] == 1_100
    assert target.count() == 4


def test_removed_document_is_deleted_only_with_prune(
    cli: CommandLine, target: atoll.Collection
) -> None:
    (cli.directory / "docs2").mkdir()
    (cli.directory / "docs2/notes.txt").write_text("Coral is an animal.")
    cli.load("docs2")
    (cli.directory / "docs/guide/long.md").unlink()

    assert "--prune" in cli.run("import", "docs")[1]
    assert target.count() == 6

    cli.load("docs", "--prune")
    assert _keys(target) == ["docs/notes.txt#0", "docs2/notes.txt#0"]


def test_unreadable_or_partly_imported_document_keeps_its_passages(
    cli: CommandLine, target: atoll.Collection
) -> None:
    (cli.directory / "docs/guide/long.md").write_bytes("café".encode("cp1252"))
    stderr = cli.run("import", "docs", "--prune", status=1)[1]
    assert "docs/guide/long.md: line 1: " in stderr and "iconv" in stderr

    (cli.directory / "docs/guide/long.md").write_text(SECTIONS[0])
    cli.load("docs", "--limit", "1")

    assert target.count() == 5
