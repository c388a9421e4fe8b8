"""A browser and clusters for the tests. Every test fails on an error in the browser's console.

HOLDFAST_UI_FROM_DISK=1 serves the page's files from the source tree, so that a change of them needs
no build.
"""

import os
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, Request, Route, expect

from chromium import running_chromium
from members import PATIENCE_SECONDS, ROOT, Cluster, running_cluster

expect.set_options(timeout=PATIENCE_SECONDS * 1000)


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    with running_chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """The tests of one file share it, and use different names."""
    with running_cluster() as cluster:
        yield cluster


def serve_from_disk(route: Route) -> None:
    name = urlsplit(route.request.url).path.removeprefix("/ui/")
    file = ROOT / "src/server/api/http/ui/assets" / (name or "index.html")
    # The document keeps the member's headers, with its content security policy.
    route.fulfill(path=file, response=None if name else route.fetch())


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    errors: list[str] = []

    def on_console(message: ConsoleMessage) -> None:
        # The browser also logs each call that a member refuses, and each request to a dead one.
        is_call = "/ui/" not in message.location["url"]
        expected = "Failed to load resource: " + ("" if is_call else "net::ERR_")
        if message.type == "error" and not message.text.startswith(expected):
            errors.append(message.text)

    def on_request(request: Request) -> None:
        if urlsplit(request.url).hostname != "127.0.0.1":
            errors.append(f"a request to {request.url}")

    with browser.new_context(viewport={"width": 1280, "height": 800}) as context:
        context.set_default_timeout(PATIENCE_SECONDS * 1000)
        if os.environ.get("HOLDFAST_UI_FROM_DISK"):
            context.route("**/ui/*", serve_from_disk)
        page = context.new_page()
        page.on("console", on_console)
        page.on("request", on_request)
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page
    assert errors == []
