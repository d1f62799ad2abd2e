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


def _keys(cli: CommandLine, target: atoll.Collection, namespace: str = "default") -> list[str]:
    """Returns the keys relative to the command's working directory."""
    entries = target.list_entries(namespace=namespace)
    return [entry.key.removeprefix(f"{cli.directory}/") for entry in entries]


def test_passage_is_found_with_its_source(cli: CommandLine, target: atoll.Collection) -> None:
    (hit,) = target.search(text="otters", mode="keyword", namespace="default").hits

    path = f"{cli.directory}/docs/guide/long.md"
    assert (hit.key, hit.value) == (f"{path}#2", SECTIONS[2].strip())
    source = {"source": path, "passage": 2, "line": 9, "heading": "Topic 2"}
    assert hit.metadata == source
    assert target.count() == 5


def test_start_of_a_long_code_block_is_not_a_passage(
    cli: CommandLine, target: atoll.Collection
) -> None:
    (cli.directory / "code.md").write_text("# Usage\n\n```text\n" + "an option\n" * 200 + "```\n")

    cli.load("code.md", "--namespace", "code", "--source-name", "usage")

    first = target.get("code", "usage/code.md#0")
    assert first is not None and "an option" in (first.value or "")


@pytest.mark.parametrize("source", ["./docs/", "docs/guide/long.md", "docs/guide/..", "link"])
def test_shorter_document_loses_its_old_passages(
    cli: CommandLine, target: atoll.Collection, source: str
) -> None:
    cli.load("docs", "--namespace", "other")
    target.put("default", f"{cli.directory}/docs/guide/long.md#9", "not a passage")
    (cli.directory / "link").symlink_to("docs")
    (cli.directory / "docs/guide/long.md").write_text(SECTIONS[3])

    stdout, _ = cli.run("import", source)

    assert "3 outdated passages deleted" in stdout
    expected = ["docs/guide/long.md#0", "docs/guide/long.md#9", "docs/notes.txt#0"]
    assert _keys(cli, target) == expected
    assert len(_keys(cli, target, "other")) == 5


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
    assert _keys(cli, target) == ["docs/notes.txt#0", "docs2/notes.txt#0"]


def test_unreadable_or_partly_imported_document_keeps_its_passages(
    cli: CommandLine, target: atoll.Collection
) -> None:
    (cli.directory / "docs/guide/long.md").write_bytes("café".encode("cp1252"))
    stderr = cli.run("import", "docs", "--prune", status=1)[1]
    assert "docs/guide/long.md: line 1: " in stderr and "iconv" in stderr

    (cli.directory / "docs/guide/long.md").write_text(SECTIONS[0])
    cli.load("docs", "--limit", "1")

    assert target.count() == 5


def test_directories_with_the_same_name_keep_their_passages(
    cli: CommandLine, target: atoll.Collection, atoll_url: str
) -> None:
    project = cli.directory / "project"
    (project / "docs").mkdir(parents=True)
    (project / "docs/notes.txt").write_text("Coral is an animal.")

    CommandLine(atoll_url, cli.collection, project).load("docs", "--prune")

    assert _keys(cli, target)[4:] == ["docs/notes.txt#0", "project/docs/notes.txt#0"]


def test_source_name_follows_a_moved_directory(cli: CommandLine, target: atoll.Collection) -> None:
    options = ["--namespace", "named", "--source-name", "wiki"]
    cli.load("docs", *options)
    (cli.directory / "docs/guide/long.md").unlink()
    (cli.directory / "docs").rename(cli.directory / "moved")

    cli.load("moved", "--prune", *options)

    assert _keys(cli, target, "named") == ["wiki/notes.txt#0"]


def test_emptied_directory_is_pruned_after_a_dry_run(
    cli: CommandLine, target: atoll.Collection
) -> None:
    (cli.directory / "docs/guide/long.md").unlink()
    (cli.directory / "docs/notes.txt").unlink()
    assert "has no files to import" in cli.run("import", "docs", status=1)[1]

    stdout, _ = cli.run("import", "docs", "--prune", "--dry-run")
    assert "would delete 5 outdated passages" in stdout and target.count() == 5

    cli.load("docs", "--prune")
    assert target.count() == 0
