"""The Cluster and Rebalance pages."""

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
        expect(shard_map.locator(".dedicated:not(.incoming)")).to_contain_text("Shard 3, dedicated to tenant-1")
        console.check("cluster-dedicated")
        page.close()


def test_killed_primary_is_shown_as_down_and_replaced(console):
    with start_cluster(FIRST_PORT + 10, "--workers 3 --replicas 3 --shards 2") as cluster:

        def group():
            return cluster.call("GET", "/v1/admin/groups")["groups"][0]

        until("the standbys to be in sync", lambda: len(group()["in_sync"]) == 3)
        page = console.open(cluster, "cluster")
        expect(page.get_by_text("No API key required")).to_be_visible()
        expect(page.get_by_text("3 of 3 up")).to_be_visible()
        workers = console.card("Workers").get_by_role("row")
        expect(workers.filter(has_text="Standby").first).to_contain_text("B ·")

        primary = group()["primary"]
        cluster.kill_worker(primary)
        expect(workers.filter(has_text=primary)).to_contain_text("Down")
        expect(console.card("Findings")).to_contain_text("worker-down")
        expect(console.card("Events")).to_contain_text(f"replaced {primary} as the primary of g1")
        console.check("cluster-failover")
        page.close()
