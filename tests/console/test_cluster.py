"""The Cluster, Events and Rebalance pages."""

import re

from cluster import FIRST_PORT, start_cluster, until
from playwright.sync_api import expect


def test_refresh_keeps_focus_and_recovers_from_an_outage(console, cluster):
    console.expected_failures = ["ERR_FAILED"]
    page = console.open(cluster, "")
    expect(console.card("Shard map").locator(".shard")).to_have_count(9)
    expect(page.get_by_text("3 of 3 up")).to_be_visible()
    console.check("cluster")

    link = page.get_by_role("link", name="Plan a rebalance")
    link.focus()
    page.route("**/v1/admin/*", lambda route: route.abort())
    expect(page.get_by_role("alert")).to_contain_text("No connection")
    expect(page.get_by_text("Out of date")).to_be_visible()
    page.unroute("**/v1/admin/*")
    expect(page.get_by_text("Live", exact=True)).to_be_visible()
    expect(link).to_be_focused()

    page.set_viewport_size({"width": 390, "height": 800})
    console.check("cluster-phone")


def test_traffic_and_headroom_are_shown_when_the_page_opens(console, cluster):
    path = "/v1/collections/notes"
    for number in range(20):
        cluster.call("PUT", f"{path}/namespaces/traffic/entries/{number}", {"vector": [1, number, 0]})
        cluster.call("POST", f"{path}/search", {"vector": [1, number, 1], "namespaces": ["traffic"]})
    cluster.call("GET", f"{path}/namespaces/traffic/entries/missing")

    page = console.open(cluster, "cluster")
    expect(console.card("Requests")).to_contain_text(re.compile(r"Search\d{2,}Read\d+Write\d{2,}"))
    expect(console.card("Errors (429 and 5xx)")).to_contain_text("client error")
    expect(console.card("Latency (99th percentile)")).to_contain_text(re.compile(r"Searchmedian [\d.]+ ms"))
    expect(console.card("Requests").locator("path.search")).to_have_attribute("d", re.compile("^M"))
    worker = console.card("Workers").get_by_role("row").filter(has_text="w1")
    expect(worker).to_contain_text(re.compile(r"iB free of [\d.]+ .iB[\d.]+ .iB of [\d.]+ .iB"))
    console.check("cluster-traffic")

    def add_errors(route):
        traffic = route.fetch().json()
        traffic["write"]["total"] |= {"errors": 7}
        traffic["write"]["intervals"][30] |= {"requests": 7, "errors": 7}
        route.fulfill(json=traffic | {"unresponsive_coordinators": [5]})

    page.route("**/v1/admin/traffic", add_errors)
    expect(console.card("Traffic")).to_contain_text("No response from coordinator 5")
    expect(console.card("Errors (429 and 5xx)").locator("path.write")).to_have_attribute("d", re.compile("M30"))
    page.unroute_all(behavior="wait")


def test_rebalance_is_previewed_paused_and_watched_to_its_end(console, cluster):
    def shards():
        return cluster.call("GET", "/v1/admin/shards")["shards"]

    until("row counts", lambda: all(shard["rows"] is not None for shard in shards()))
    cluster.call("POST", "/v1/admin/groups/g3/drain")
    page = console.open(cluster, "rebalance")
    expect(page.get_by_text("Preview a plan")).to_be_visible()
    console.check("rebalance-empty")
    page.get_by_label("Balance by").select_option("count")
    page.get_by_label("Tolerated deviation").fill("50")
    console.button("Preview plan").click()
    expect(console.card("Before").get_by_role("img", name="Shards of g3").locator(".shard")).to_have_count(3)
    expect(console.card("After").get_by_role("img", name="Shards of g3: none")).to_be_visible()
    console.check("rebalance-plan")

    run = console.card("Latest run")
    # The failpoint holds the first move, so the run cannot end before it is paused.
    with cluster.failpoint("record-verifying"):
        console.button("Preview plan").click()
        console.button("Apply plan").click()
        expect(run).to_contain_text("Catching up")
        console.button("Pause").click()
        expect(run.get_by_role("status")).to_contain_text("Paused")
        expect(console.button("Resume")).to_be_focused()
        console.check("rebalance-run")

        page.get_by_role("link", name="Cluster").click()
        expect(console.card("Shard map").locator(".incoming")).to_have_count(1)
        expect(console.card("Moves")).to_contain_text("Catching up")
        console.check("cluster-move")

    expect(console.card("Shard map").locator(".incoming")).to_have_count(0)
    page.get_by_role("link", name="Rebalance", exact=True).click()
    expect(run).to_contain_text("1 of 3 shards moved")
    console.button("Resume").click()
    expect(run.get_by_role("status")).to_have_text("Done3 of 3 shards moved")
    assert {shard["group"] for shard in shards()} == {"g1", "g2"}
    page.get_by_label("Balance by").select_option("count")
    console.button("Preview plan").click()
    expect(console.card("Current placement")).to_be_visible()
    console.check("rebalance-done")


def test_split_is_watched_to_its_end_and_dedicated_shard_is_marked(console):
    with start_cluster(FIRST_PORT + 20, "--workers 2 --shards 2") as cluster:
        entries = [{"namespace": f"tenant-{number}", "key": "k", "vector": None} for number in range(40)]
        cluster.call("POST", "/v1/collections/memory_entries/entries", {"entries": entries})
        page = console.open(cluster, "cluster")
        shard_map = console.card("Shard map")
        expect(shard_map.locator(".shard")).to_have_count(2)

        split = console.card("Moves").get_by_role("row").filter(has_text="Split of shard 0")
        with cluster.failpoint("record-verifying"):
            job = cluster.call("POST", "/v1/admin/shards/0/split", {"to": "g2"})
            expect(split).to_contain_text("Catching up")
            expect(split).to_contain_text(f"→ 0 ({job['from']}), 2 (g2)")
            expect(shard_map.get_by_role("img", name="Shards of g2").locator(".incoming")).to_have_count(1)
            console.check("cluster-split")

        expect(split).to_contain_text("Done")
        expect(shard_map.locator(".incoming")).to_have_count(0)
        expect(shard_map.locator(".shard")).to_have_count(3)

        cluster.call("POST", "/v1/admin/namespaces/tenant-1/isolate", {})
        expect(console.card("Moves").get_by_role("row").filter(has_text="Isolation of")).to_contain_text("Done")
        dedicated = shard_map.locator(".dedicated:not(.incoming)")
        expect(dedicated).to_have_attribute("title", re.compile("Shard 3, dedicated to tenant-1"))
        expect(console.card("Events")).to_contain_text("the isolation of namespace tenant-1")
        console.check("cluster-dedicated")
        page.close()


def test_killed_primary_is_shown_as_down_and_replaced(console):
    with start_cluster(FIRST_PORT + 10, "--workers 3 --replicas 3 --shards 12") as cluster:

        def group():
            return cluster.call("GET", "/v1/admin/groups")["groups"][0]

        until("the standbys to be in sync", lambda: len(group()["in_sync"]) == 3)
        page = console.open(cluster, "cluster")
        expect(page.get_by_text("No API key required")).to_be_visible()
        expect(page.get_by_text("3 of 3 up")).to_be_visible()
        workers = console.card("Workers").get_by_role("row")
        expect(workers.filter(has_text="Standby").first).to_contain_text("B ·")

        for width in (390, 800, 1200, 1500, 1360):
            page.set_viewport_size({"width": width, "height": 860})
            labels = console.card("Shard map").locator(".shard p:visible")
            assert labels.count() >= 12 or width == 390
            assert labels.evaluate_all("labels => labels.filter((p) => p.scrollWidth > p.clientWidth).length") == 0

        primary = group()["primary"]
        cluster.kill_worker(primary)
        expect(workers.filter(has_text=primary)).to_contain_text("Down")
        until("the failover", lambda: group()["primary"] != primary and group()["phase"] == "steady")
        page.reload()
        expect(console.card("Findings")).to_contain_text("is down: it was the primary until a failover")
        for standby in workers.filter(has_text="Standby").all():
            expect(standby.get_by_role("cell").nth(6)).to_have_text("–")
        expect(console.card("Events")).to_contain_text(f"replaced {primary} as the primary of group g1")
        console.check("cluster-failover")

        console.card("Events").get_by_role("link", name="Show all").click()
        events = console.card("Recent events").get_by_role("listitem")
        expect(events.last).to_contain_text("the cluster was created")
        console.check("events")
        page.get_by_label("Kind").select_option("failover")
        page.reload()
        expect(events).to_have_text([re.compile(f"replaced {primary}"), re.compile(f"lost its primary {primary}")])
        page.close()
