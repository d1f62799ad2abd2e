"""The Data page and the entry editor."""

from urllib.parse import quote

from playwright.sync_api import expect

MARKUP = "<script>window.injected=1</script><img src=x onerror=window.injected=1>"


def open_entry(console, cluster, namespace, entry, collection="notes", key="n1"):
    """Stores an entry and opens it in the editor. Returns its API path and the dialog."""
    path = f"/v1/collections/{collection}/namespaces/{quote(namespace, safe='')}/entries/{quote(key, safe='')}"
    cluster.call("PUT", path, entry)
    page = console.open(cluster, f"data?collection={collection}&namespace={quote(namespace, safe='')}")
    console.button(key).click()
    expect(console.button("Save")).to_be_visible()
    return path, page.get_by_role("dialog")


def save(console):
    console.button("Save").click()
    expect(console.page.get_by_role("dialog")).to_have_count(0)


def test_entries_are_counted_paged_and_filtered(console, cluster):
    path = "/v1/collections/memory_entries"
    animals = cluster.call("POST", f"{path}/entries/count", {"namespace": "noun.animal"})["count"]
    cluster.call("GET", path)
    page = console.open(cluster, "data")
    expect(page.get_by_role("row").filter(has_text="memory_entries")).to_contain_text("384 dimensions")
    console.check("collections")
    page.get_by_role("link", name="memory_entries").click()
    entries = console.card("Entries")
    expect(entries).to_contain_text("5,000 entries")
    console.card("Namespaces").get_by_role("button", name=f"noun.animal {animals:,}").click()
    expect(entries).to_contain_text(f"{animals:,} entries")
    expect(entries.get_by_role("row").filter(has_text="noun.animal")).to_have_count(25)
    console.check("data")

    first_row = entries.get_by_role("row").nth(1)
    first_text = first_row.text_content()
    console.button("Next").click()
    expect(entries).to_contain_text("Page 2")
    expect(first_row).not_to_have_text(first_text)
    console.button("Previous").click()
    expect(first_row).to_have_text(first_text)

    for field, value in [("key", "n-02127052"), ("metadata.missing", "3")]:
        page.get_by_label("Filter field").fill(field)
        page.get_by_label("Filter value").fill(value)
        console.button("Add filter").click()
    expect(entries).to_contain_text("No entries match")
    console.check("data-empty")
    page.reload()
    console.button("Remove filter metadata.missing = 3").click()
    expect(entries.get_by_role("row")).to_have_count(2)
    expect(first_row).to_contain_text("lynx")


def test_edit_preserves_the_vector_large_integers_and_other_fields(console, cluster):
    metadata = {"id": 2**63 - 1, "ids": [-(2**53) - 1], "nothing": None, "color": "red"}
    entry = {"value": "a\r\nb", "vector": [0.1, 0.2, 0.3], "metadata": metadata, "tags": ["a, b"], "ttl_seconds": 86400}
    path, dialog = open_entry(console, cluster, "edit", entry)
    console.check("entry")
    field = dialog.get_by_label("Metadata")
    text = field.input_value()
    field.fill("{")
    console.button("Save").click()
    expect(dialog.get_by_role("alert")).to_contain_text("Metadata must be a JSON object")
    field.fill(text.replace("red", "blue"))
    save(console)

    stored = cluster.call("GET", path)
    assert {name: stored[name] for name in entry} == entry | {"metadata": metadata | {"color": "blue"}}
    expect(console.card("Entries")).to_contain_text('color: "blue"')
    expect(console.card("Entries")).to_contain_text(str(2**63 - 1))


def test_embedder_replaces_the_vector_only_for_a_new_value(console, cluster):
    path, dialog = open_entry(console, cluster, "edit", {"value": "tea", "vector": [4, 3, 2, 1]}, "embedded")
    dialog.get_by_label("Tags").fill('["new"]')
    save(console)
    assert cluster.call("GET", path)["vector"] == [4, 3, 2, 1]

    console.button("n1").click()
    dialog.get_by_role("textbox", name="Value").fill("cat")
    save(console)
    assert cluster.call("GET", path)["vector"] == [0, 0, 1, 1]


def test_concurrent_change_is_not_overwritten(console, cluster):
    console.expected_failures = ["412"]
    path, dialog = open_entry(console, cluster, "conflict", {"value": "first", "vector": [1, 0, 0]})
    cluster.call("PATCH", path, {"value": "theirs"})
    dialog.get_by_label("Value").fill("mine")
    console.button("Save").click()
    expect(dialog.get_by_role("alert")).to_contain_text("changed after you opened it")
    assert cluster.call("GET", path)["value"] == "theirs"

    console.button("Load current version").click()
    expect(dialog.get_by_label("Value")).to_have_value("theirs")
    dialog.get_by_label("Value").fill("mine")
    save(console)
    assert cluster.call("GET", path)["value"] == "mine"


def test_delete_needs_confirmation(console, cluster):
    path, _ = open_entry(console, cluster, "delete", {"value": "old", "vector": None})
    console.button("Delete").click()
    console.check("entry-delete")
    console.button("Go back").click()
    assert cluster.call("GET", path)
    console.button("Delete").click()
    console.button("Delete entry").click()
    expect(console.card("Entries")).to_contain_text("No entries yet")
    assert cluster.call("GET", path) is None


def test_markup_in_an_entry_is_shown_as_text(console, cluster):
    name = f"{MARKUP} /?#%&"
    entry = {"value": f"zebra {MARKUP}", "vector": [1, 0, 0], "metadata": {MARKUP: MARKUP}, "tags": [MARKUP]}
    _, dialog = open_entry(console, cluster, name, entry, key=name)
    page = console.page
    injected = page.locator("body script, main img, dialog img")
    expect(dialog.get_by_label("Value")).to_have_value(entry["value"])
    expect(console.card("Namespaces")).to_contain_text(name)
    expect(injected).to_have_count(0)

    page.keyboard.press("Escape")
    page.get_by_role("link", name="Search this collection").click()
    page.get_by_label("Query").fill(entry["value"])
    page.keyboard.press("Enter")
    expect(console.card("Hits")).to_contain_text(entry["value"])
    expect(injected).to_have_count(0)
    assert page.evaluate("window.injected") is None


def test_unknown_collection_shows_the_problem(console, cluster):
    console.expected_failures = ["404"]
    page = console.open(cluster, "data?collection=missing")
    expect(page.get_by_role("alert")).to_contain_text("Collection not found")
    console.check("error")
