"""The Search page."""

import os
import re
import subprocess
import sys

import pytest
from playwright.sync_api import expect


def test_question_shows_hits_and_a_timeline_of_each_worker(console, cluster):
    page = console.open(cluster, "search?collection=memory_entries")
    expect(page.get_by_text("Search memory_entries")).to_be_visible()
    console.check("search-empty")
    page.get_by_label("Query").fill("a wild cat with a short tail")
    page.keyboard.press("Enter")
    hits = console.card("Hits").get_by_role("listitem")
    expect(hits).to_have_count(10)
    expect(hits.first).to_contain_text("lynx")
    expect(console.card("Timeline")).to_contain_text("9 of 9 shards responded")
    for group in cluster.call("GET", "/v1/admin/groups")["groups"]:
        lane = console.card("Timeline").locator(".lane").filter(has_text=group["primary"])
        expect(lane).to_have_count(1 if group["shards"] else 0)
    console.check("search")

    hits.first.get_by_role("link", name="Find similar").click()
    expect(console.card("Request")).to_contain_text('"like"')
    expect(hits).to_have_count(10)
    page.get_by_role("combobox", name="Scope").select_option("prefix")
    page.get_by_label("Namespace or prefix").fill("verb.")
    console.button("Search").click()
    expect(hits.filter(has_text="verb.")).to_have_count(10)


@pytest.mark.parametrize("mode", ["vector", "keyword", "hybrid"])
def test_every_mode_searches_by_text(console, cluster, mode):
    entries = [{"namespace": "modes", "key": value, "value": value} for value in ["tea at four", "train at six"]]
    cluster.call("POST", "/v1/collections/embedded/entries", {"entries": entries})
    page = console.open(cluster, "search?collection=embedded&scope=namespace&in=modes")
    page.get_by_role("combobox", name="Mode").select_option(mode)
    page.get_by_label("Query").fill("train")
    console.button("Search").click()
    expect(console.card("Hits").get_by_role("listitem").first).to_contain_text("train at six")
    expect(console.card("Request")).to_contain_text(f'"mode":"{mode}"')


def test_server_chooses_the_mode_and_hits_explain_their_rank(console, cluster):
    long_value = "😀 filler words here. " * 40 + "The cat missed the trains." + " More filler words." * 40
    values = {"long": long_value, "short": "tea at four", "other": "a cat and a train, and no tea"}
    entries = [{"namespace": "ranks", "key": key, "value": value} for key, value in values.items()]
    cluster.call("POST", "/v1/collections/embedded/entries", {"entries": entries})
    page = console.open(cluster, "search?collection=notes&scope=namespace&in=ranks")
    page.get_by_label("Query").fill("missed train")
    page.get_by_role("combobox", name="Collection").select_option("embedded")

    hit = console.card("Hits").get_by_role("listitem").first
    expect(console.card("Hits")).to_contain_text("Hybrid search")
    expect(page.get_by_label("Query")).to_have_value("missed train")
    expect(console.card("Request")).not_to_contain_text('"mode"')
    expect(hit.locator(".score")).to_have_text("1.000")
    expect(hit).to_contain_text(re.compile(r"vector 0\.500 \+ keyword 0\.500Updated"))
    expect(hit.locator("mark")).to_have_text(["missed", "trains"])
    expect(console.card("Timeline")).to_contain_text("Embed query")
    console.check("search-hybrid")


@pytest.mark.parametrize("language", ["curl", "Python"])
@pytest.mark.parametrize("query", ["q=the+lynx's+%22tail%22+$HOME", "mode=vector&like_namespace=noun.animal&like_key=n-01901828"])
def test_copied_code_returns_the_same_hit(console, cluster, language, query):
    condition = '[["metadata.missing","ne","true"]]'
    page = console.open(cluster, f"search?collection=memory_entries&k=1&filter={condition}&{query}")
    key = console.card("Hits").get_by_role("button").inner_text()
    console.button(f"Copy as {language}").click()
    expect(page.get_by_text(f"Copied as {language}")).to_be_visible()
    code = page.evaluate("navigator.clipboard.readText()")
    assert cluster.key not in code

    interpreter = "sh" if language == "curl" else sys.executable
    environment = os.environ | {"ATOLL_KEY": cluster.key}
    result = subprocess.run([interpreter, "-c", code], env=environment, capture_output=True, text=True)
    assert key in result.stdout, result.stderr
