"""Sign-in, limited API keys, keyboard use and themes."""

from playwright.sync_api import expect


def test_sign_in_rejects_a_wrong_key_and_returns_after_revocation(console, cluster):
    console.expected_failures = ["401"]
    key = cluster.create_key("admin")
    page = console.open(cluster, "data", key="")
    page.get_by_label("API key").fill("atoll_wrong")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("rejected")
    console.check("sign-in")

    page.get_by_label("API key").fill(key["key"])
    page.keyboard.press("Enter")
    expect(console.card("Collections")).to_be_visible()
    page.reload()
    page.get_by_role("link", name="Cluster").click()
    expect(console.card("Shard map")).to_be_visible()
    assert page.evaluate("localStorage.length + document.cookie.length") == 0

    cluster.call("DELETE", f"/v1/admin/keys/{key['id']}")
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


def test_read_only_key_browses_but_cannot_edit(console, cluster):
    console.expected_failures = ["403"]
    page = console.open(cluster, "cluster", cluster.create_key("read")["key"])
    expect(page.get_by_text("This page needs an admin key")).to_be_visible()
    expect(page.get_by_text("Read-only key", exact=True)).to_be_visible()
    console.check("needs-admin")
    page.get_by_role("link", name="Browse data").click()
    page.get_by_role("link", name="memory_entries").click()
    console.card("Entries").get_by_role("table").get_by_role("button").first.click()
    for name in ["New entry", "Import a file", "Drop"]:
        expect(page.locator("button").filter(has_text=name)).to_have_count(0)
    expect(page.get_by_role("dialog").get_by_label("Value")).not_to_be_editable()
    expect(console.button("Save")).to_have_count(0)
    expect(console.button("Delete")).to_have_count(0)

    page.keyboard.press("Escape")
    console.button("Sign out").click()
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


def test_limited_key_browses_and_searches_its_namespaces(console, cluster):
    console.expected_failures = ["403"]
    key = cluster.create_key("write", ["noun.animal"])["key"]
    page = console.open(cluster, "data?collection=memory_entries", key)
    expect(page.get_by_text("Write key, some namespaces")).to_be_visible()
    expect(console.card("Namespaces").get_by_role("button")).to_have_count(2)
    expect(console.card("Entries").get_by_role("row").filter(has_text="noun.animal")).to_have_count(25)

    page.get_by_role("link", name="Search this collection").click()
    page.get_by_label("Query").fill("wild cat")
    page.keyboard.press("Enter")
    expect(console.card("Hits").get_by_role("listitem").first).to_contain_text("noun.animal")
    expect(console.card("Hits").get_by_role("listitem").filter(has_not_text="noun.animal")).to_have_count(0)


def test_keyboard_reaches_a_hit_and_returns_to_it(console, cluster):
    page = console.open(cluster, "data")
    expect(console.card("Collections")).to_be_visible()

    def tab_to(target):
        target.wait_for()
        for _ in range(40):
            page.keyboard.press("Tab")
            if target.evaluate("element => element === document.activeElement"):
                return expect(target).to_have_css("outline-style", "solid")
        raise AssertionError(f"Tab does not reach {target}")

    tab_to(page.get_by_role("link", name="memory_entries"))
    page.keyboard.press("Enter")
    tab_to(page.get_by_role("link", name="Search this collection"))
    page.keyboard.press("Enter")
    expect(page.get_by_label("Query")).to_be_focused()
    page.keyboard.type("lynx\n")
    hit = console.card("Hits").get_by_role("button").first
    tab_to(hit)
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog").get_by_label("Value")).to_be_visible()
    page.keyboard.press("Escape")
    expect(hit).to_be_focused()


def test_theme_survives_a_reload(console, cluster):
    page = console.open(cluster, "data")
    console.button("Switch theme").click()
    page.reload()
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
