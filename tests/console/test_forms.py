"""The forms that create collections, entries and keys, import files and measure recall."""

import gzip
import json

import pytest
from cluster import FIRST_PORT, start_cluster, until
from playwright.sync_api import expect


def stored(cluster, collection, namespace, key):
    return cluster.call("GET", f"/v1/collections/{collection}/namespaces/{namespace}/entries/{key}")


def choose_file(console, cluster, collection, namespace, name, content):
    """Opens the import form, and chooses a file with `content`. Returns the dialog."""
    page = console.open(cluster, f"data?collection={collection}&namespace={namespace}")
    console.button("Import a file").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("File", exact=True).set_input_files({"name": name, "mimeType": "text/plain", "buffer": content})
    return dialog


def test_collection_is_created_filled_and_dropped(console, cluster):
    page = console.open(cluster, "data")
    console.button("New collection").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Name").fill("notes")
    console.button("Create collection").click()
    expect(dialog.get_by_role("alert")).to_contain_text("already exists")
    assert cluster.call("GET", "/v1/collections/notes")["embedder"] is None
    dialog.get_by_label("Name").fill("diary")
    console.check("new-collection")
    console.button("Create collection").click()
    expect(page.get_by_role("heading", name="Data / diary")).to_be_visible()
    expect(page.get_by_text("4 dimensions, cosine")).to_be_visible()

    console.button("New entry").click()
    dialog.get_by_label("Key").fill("monday")
    dialog.get_by_label("Value").fill("tea with the cat")
    dialog.get_by_label("Metadata").fill('{"id": 9223372036854775807}')
    console.check("new-entry")
    console.button("Add entry").click()
    expect(console.card("Entries")).to_contain_text("tea with the cat")
    expect(console.card("Namespaces").get_by_role("button", name="default 1")).to_be_visible()
    entry = stored(cluster, "diary", "default", "monday")
    assert (entry["vector"], entry["metadata"]) == ([1, 0, 1, 1], {"id": 2**63 - 1})

    console.button("Drop").click()
    dialog.get_by_label("Type its name").fill("notes")
    console.button("Drop collection").click()
    expect(dialog.get_by_role("alert")).to_contain_text("Type diary")
    console.check("drop-collection")
    dialog.get_by_label("Type its name").fill("diary")
    console.button("Drop collection").click()
    expect(console.card("Collections")).not_to_contain_text("diary")
    assert cluster.call("GET", "/v1/collections/diary") is None


def test_collection_takes_its_own_vectors(console, cluster):
    page = console.open(cluster, "data")
    console.button("New collection").click()
    page.get_by_label("Name").fill("points")
    page.get_by_role("combobox", name="Vectors").select_option(label="Provided by my application")
    page.get_by_label("Dimensions").fill("2")
    page.get_by_label("Metric").select_option("l2")
    page.get_by_label("Keyword search").select_option(label="Off")
    console.button("Create collection").click()
    expect(page.get_by_text("2 dimensions, l2")).to_be_visible()
    assert cluster.call("GET", "/v1/collections/points")["text_index"] is None

    console.button("Measure recall").click()
    console.button("Measure").click()
    expect(page.get_by_role("dialog")).to_contain_text("Nothing to measure")


def test_new_entry_does_not_overwrite_and_keeps_its_input(console, cluster):
    console.expected_failures = ["412", "422"]
    cluster.call("PUT", "/v1/collections/notes/namespaces/new/entries/a", {"value": "first", "vector": None})
    page = console.open(cluster, "data?collection=notes&namespace=new")
    console.button("New entry").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Key").fill("a")
    dialog.get_by_label("Value").fill("second")
    console.button("Add entry").click()
    expect(dialog.get_by_role("alert")).to_contain_text("already has the key a")

    dialog.get_by_label("Key").fill("b")
    dialog.get_by_label("Vector").fill("[1, 2]")
    console.button("Add entry").click()
    expect(dialog.get_by_role("alert")).to_contain_text("Validation failed")
    dialog.get_by_label("Vector").fill("[1, 2, 3]")
    console.button("Add entry").click()
    expect(dialog).to_have_count(0)
    assert [stored(cluster, "notes", "new", key)["value"] for key in "ab"] == ["first", "second"]


def test_csv_is_mapped_and_rejected_rows_are_listed_by_line(console, cluster):
    rows = ["\ufeffid;title;summary", '1;Tea;"tea; ""hot""\r\nat four"', "2;Short", "1;Again;cat", ";No key;cat", "3;Café;train"]
    dialog = choose_file(console, cluster, "embedded", "csv", "notes.csv", "\r\n".join(rows).encode())
    expect(dialog.get_by_label("Key column")).to_have_value("id")
    console.button("Import").click()
    expect(dialog.get_by_role("alert")).to_contain_text("Choose the text column")

    dialog.get_by_label("Text column").select_option("summary")
    console.button("Import").click()
    expect(dialog).to_contain_text("2 entries imported, 3 rows rejected")
    for reason in ["Line 4: the row has 2 fields", "Line 5: the key 1 is already in line 2", "Line 6: the column id is empty"]:
        expect(dialog).to_contain_text(reason)
    console.check("import")

    entry = stored(cluster, "embedded", "csv", "1")
    assert (entry["value"], entry["vector"]) == ('tea; "hot"\r\nat four', [1, 0, 0, 1])
    assert stored(cluster, "embedded", "csv", "3")["metadata"] == {"title": "Café"}


def test_compressed_json_lines_are_imported_in_batches(console, cluster):
    rows = [{"id": 2**60 + n, "text": f"row {n}", "embedding": [1, n, 0], "version": 7} for n in range(600)]
    rows[400]["embedding"] = [1]
    content = gzip.compress("".join(json.dumps(row) + "\n" for row in rows).encode())
    dialog = choose_file(console, cluster, "notes", "lines", "rows.jsonl.gz", content)
    expect(dialog.get_by_label("Vector column")).to_have_value("embedding")
    console.button("Import").click()
    expect(dialog).to_contain_text("599 entries imported, 1 row rejected")
    expect(dialog).to_contain_text("Line 401: ")

    entry = stored(cluster, "notes", "lines", 2**60 + 599)
    assert (entry["value"], entry["vector"], entry["metadata"]) == ("row 599", [1, 599, 0], {"version": 7})


def test_export_is_imported_unchanged(console, cluster):
    fields = {"value": "v", "vector": [1, 2, 3], "metadata": {"a": None}, "tags": ["t"], "created_at": "2020-01-02T03:04:05.000006Z"}
    line = json.dumps({"namespace": "exported", "key": "k", **fields})
    dialog = choose_file(console, cluster, "notes", "exported", "export.jsonl", line.encode())
    expect(dialog.get_by_label("Namespace column")).to_have_value("namespace")
    console.button("Import").click()
    expect(console.page.get_by_text("1 entry imported", exact=True)).to_be_visible()
    expect(console.card("Entries")).to_contain_text("#t")

    entry = stored(cluster, "notes", "exported", "k")
    assert {name: entry[name] for name in fields} == fields


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("latin.csv", "id,text\n1,café au lait\n".encode("latin-1"), "not UTF-8"),
        ("quote.csv", b'id,text\n1,"open\n2,b\n', "line 2 has no closing quote"),
        ("cut.jsonl.gz", gzip.compress(b'{"text": "a"}\n')[:-6], "damaged"),
        ("array.json", b'[{"text": "a"}]', "JSON array"),
        ("table.parquet", b"PAR1", "atoll import"),
    ],
    ids=["encoding", "quote", "truncated", "array", "format"],
)
def test_unreadable_file_is_explained(console, cluster, name, content, message):
    dialog = choose_file(console, cluster, "notes", "unreadable", name, content)
    expect(dialog.get_by_role("alert")).to_contain_text(message)


def test_interrupted_import_reports_what_it_wrote_and_can_be_repeated(console, cluster):
    console.expected_failures = ["ERR_FAILED"]
    dialog = choose_file(console, cluster, "notes", "repeated", "rows.csv", b"text\n" + b"a row\n" * 300)
    outcomes = iter(["continue_", "abort", "continue_", "continue_"])
    console.page.route("**/import", lambda route: getattr(route, next(outcomes))())
    expect(dialog.get_by_label("Text column")).to_have_value("text")
    console.button("Import").click()
    expect(dialog.get_by_role("alert")).to_contain_text("No connection")
    expect(dialog).to_contain_text("250 entries imported")
    expect(dialog).to_contain_text("stopped before the end")

    console.button("Import").click()
    expect(dialog).to_have_count(0)
    expect(console.card("Entries")).to_contain_text("300 entries")


def test_recall_is_measured_for_each_profile(console, cluster):
    page = console.open(cluster, "data?collection=memory_entries")
    console.button("Measure recall").click()
    page.get_by_label("Queries").fill("5")
    console.button("Measure").click()
    rows = page.get_by_role("dialog").get_by_role("row").filter(has_text="%")
    expect(rows).to_contain_text(["Speed", "Balanced", "Accuracy"])
    console.check("recall")


def test_keys_turn_authentication_on_and_off(console):
    def create(name):
        page.get_by_role("dialog").get_by_label("Name", exact=True).fill(name)
        console.button("Create key").click()
        expect(console.card("New key")).to_contain_text(name)
        secret = console.card("New key").locator("code").inner_text()
        console.button("Copy key").click()
        until("the key to be copied", lambda: page.evaluate("navigator.clipboard.readText()") == secret)
        return secret

    def revoke(name):
        console.button(f"Revoke {name}").click()
        console.button("Revoke key").click()

    console.expected_failures = ["409"]
    with start_cluster(FIRST_PORT + 30, "--workers 1 --shards 1") as cluster:
        page = console.open(cluster, "keys")
        expect(page.get_by_text("This cluster has no API keys")).to_be_visible()
        console.button("New key").click()
        console.check("first-key")
        cluster.key = create("operator")
        expect(page.get_by_text("Admin key", exact=True)).to_be_visible()

        console.button("New key").click()
        page.get_by_role("combobox", name="Access").select_option("write")
        page.get_by_role("textbox", name="Namespaces").fill("team-a:*\nshared\n")
        page.get_by_label("Expires").select_option("30")
        page.get_by_label("Requests per second").fill("50")
        console.check("new-key")
        secret = create("team a")
        console.check("keys")
        keys = cluster.call("GET", "/v1/admin/keys")["keys"]
        key = next(item for item in keys if secret.startswith(f"atoll_{item['id']}_"))
        assert (key["access"], sorted(key["namespaces"])) == ("write", ["shared", "team-a:*"])
        assert key["expires_at"] and key["rate_limit"]["requests_per_second"] == 50

        page.reload()
        expect(console.card("API keys")).to_contain_text("2 keys")
        assert secret not in page.content()
        revoke("operator")
        expect(page.get_by_role("dialog").get_by_role("alert")).to_be_visible()
        console.button("Cancel").click()
        revoke("team a")
        expect(console.card("API keys")).to_contain_text("1 key")
        revoke("operator")
        expect(page.get_by_text("No API key required")).to_be_visible()
        cluster.key = None
        assert cluster.call("GET", "/v1/admin/keys") == {"keys": []}
        page.close()
