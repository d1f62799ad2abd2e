"""Fixtures. Every test fails on a script error, a policy violation or an unexpected failed request."""

import os
import re
from pathlib import Path
from urllib.parse import urlparse

import pytest
from axe_playwright_python.sync_playwright import Axe
from cluster import FIRST_PORT, TIMEOUT_SECONDS, start_cluster, start_embedder
from playwright.sync_api import expect, sync_playwright

ASSETS = Path(__file__).parents[2] / "coordinator/src/http/console/assets"
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
CONTENT_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}

expect.set_options(timeout=TIMEOUT_SECONDS * 1000)


def serve_from_source(route):
    file = ASSETS / (Path(urlparse(route.request.url).path).name or "index.html")
    headers = {"Content-Type": f"{CONTENT_TYPES[file.suffix]}; charset=utf-8", "Content-Security-Policy": POLICY}
    route.fulfill(body=file.read_bytes(), headers=headers)


class Console:
    """A browser tab with the console."""

    def __init__(self, page):
        self.page = page
        self.errors = []
        # Chromium logs every failed request as an error. A test lists the failures that it provokes.
        self.expected_failures = []
        page.on("pageerror", lambda error: self.errors.append(error.stack))
        page.on("console", self.record)
        if os.environ.get("ATOLL_CONSOLE_FROM_SOURCE"):
            page.route(re.compile(r"^http://[^/]+/(console/.*|#.*)?$"), serve_from_source)

    def record(self, message):
        is_failed_request = message.text.startswith("Failed to load resource")
        is_expected = is_failed_request and any(failure in message.text for failure in self.expected_failures)
        if message.type == "error" and not is_expected:
            self.errors.append(f"{message.text} ({message.location['url']})")

    def open(self, cluster, route, key=None):
        """Opens a page with `key`, which defaults to the cluster's admin key. "" means no key."""
        key = cluster.key if key is None else key
        if key:
            self.page.add_init_script(f"sessionStorage.setItem('atoll.key', '{key}')")
        response = self.page.goto(f"{cluster.url}/#/{route}")
        assert response.headers["content-security-policy"] == POLICY
        return self.page

    def button(self, name):
        return self.page.get_by_role("button", name=name, exact=True)

    def card(self, name):
        return self.page.get_by_role("region", name=name, exact=True)

    def check(self, name):
        """Checks the accessibility of the current page in both themes, and saves its screenshots."""
        for scheme in ("dark", "light"):
            self.page.emulate_media(color_scheme=scheme)
            expect(self.page.locator("html")).to_have_attribute("data-theme", scheme)
            if directory := os.environ.get("ATOLL_CONSOLE_SCREENSHOTS"):
                self.page.screenshot(path=Path(directory) / f"{name}-{scheme}.png", full_page=True)
            violations = Axe().run(self.page).response["violations"]
            serious = [violation for violation in violations if violation["impact"] in ("serious", "critical")]
            assert [(v["id"], node["html"], node["failureSummary"]) for v in serious for node in v["nodes"]] == []
        assert self.page.evaluate("document.documentElement.scrollWidth <= innerWidth")


@pytest.fixture(scope="session")
def browser():
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=os.environ["CHROMIUM"], timeout=TIMEOUT_SECONDS * 1000)


@pytest.fixture
def console(browser):
    options = {"viewport": {"width": 1360, "height": 860}, "permissions": ["clipboard-read", "clipboard-write"]}
    with browser.new_context(reduced_motion="reduce", **options) as context:
        context.set_default_timeout(TIMEOUT_SECONDS * 1000)
        console = Console(context.new_page())
        yield console
        assert console.errors == []


@pytest.fixture(scope="session")
def cluster():
    """3 groups with API keys, the sample, and the collections `notes` and `embedded`."""
    options = "--sample --no-embedder --workers 3 --shards 9"
    with start_embedder() as settings, start_cluster(FIRST_PORT, options, settings) as cluster:
        cluster.key = cluster.create_key("admin")["key"]
        cluster.call("PUT", "/v1/collections/notes", {"dimensions": 3, "text_index": {"language": "english"}})
        embedded = {"dimensions": 4, "embedder": "words", "text_index": {"language": "english"}}
        cluster.call("PUT", "/v1/collections/embedded", embedded)
        yield cluster
