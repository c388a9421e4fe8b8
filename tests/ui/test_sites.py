"""The scripts of other web sites cannot use a member, unless its operator has allowed them."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Page, expect

from members import Cluster, b64, running_cluster
from screen import column

KEY = json.dumps({"key": b64("db/password")})
# Returns the status and the text of the response, or "failed" if the browser hides it.
FETCH = """async ([url, options]) => {
    try {
        const response = await fetch(url, options);
        return `${response.status} ${await response.text()}`;
    } catch {
        return "failed";
    }
}"""
JSON = {"Content-Type": "application/json"}


class EmptyPage(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()


@pytest.fixture(scope="module")
def site() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://site.test:{server.server_port}"
        server.shutdown()


@pytest.fixture
def tab(browser: Browser) -> Iterator[Page]:
    """Unlike `page`, it may visit other hosts, and log refusals."""
    with browser.new_context() as context:
        yield context.new_page()


def post(tab: Page, url: str, body: str, **options: object) -> str:
    answer: str = tab.evaluate(FETCH, [url, {"method": "POST", "body": body, **options}])
    return answer


def has_key(cluster: Cluster) -> bool:
    return "kvs" in cluster.call("v3/kv/range", **json.loads(KEY))


def test_a_foreign_site_neither_reads_nor_deletes(tab: Page, cluster: Cluster, site: str) -> None:
    cluster.put("db/password", "made-up")
    member = cluster.endpoints[0]
    tab.goto(site)
    # The browser itself lets these requests pass.
    with tab.expect_response(f"{member}/v3/kv/deleterange") as refused:
        post(tab, f"{member}/v3/kv/deleterange", KEY, mode="no-cors")
    assert refused.value.status == 403
    assert post(tab, f"{member}/v3/kv/range", KEY) == "failed"
    assert post(tab, f"{member}/v3/kv/deleterange", KEY, headers=JSON) == "failed"
    assert tab.evaluate(FETCH, [f"{member}/metrics", {}]) == "failed"
    assert has_key(cluster)


def test_a_site_whose_name_leads_to_the_member_is_refused(tab: Page, cluster: Cluster) -> None:
    cluster.put("db/password", "made-up")
    rebound = f"http://site.test:{urlsplit(cluster.endpoints[0]).port}"
    # Any document of that origin stands for the page that came from the site's own server.
    tab.goto(f"{rebound}/version")
    for path, body in [
        ("/v3/kv/range", KEY),
        ("/v3/kv/deleterange", KEY),
        ("/v1/locks/acquire", '{"name": "deploy"}'),
        ("/holdfast.v1.Locks/List", "{}"),
    ]:
        for headers in (JSON, JSON | {"Holdfast-Page": "true"}):
            assert post(tab, path, body, headers=headers).startswith("403 "), path
    disguise = {"User-Agent": "Prometheus/3", "Accept-Language": "", "Sec-Fetch-Mode": "cors"}
    for headers in ({}, disguise):
        options = {"referrerPolicy": "no-referrer", "headers": headers}
        assert tab.evaluate(FETCH, ["/metrics", options]).startswith("403 ")
    assert has_key(cluster)

    tab.goto(f"{rebound}/")
    expect(tab.get_by_role("alert")).to_contain_text("name that origin in --cors")


def test_a_site_whose_name_leads_to_the_peer_port_is_refused(tab: Page, cluster: Cluster) -> None:
    (url,) = cluster.call("v3/cluster/member/list")["members"][0]["peerURLs"]
    tab.goto(f"http://site.test:{urlsplit(url).port}/")
    for kind, status in {"text/plain": "403 ", "application/grpc": "505 "}.items():
        path = "/holdfast.peer.v1.Introduction/Introduce"
        assert post(tab, path, "\0" * 5, headers={"Content-Type": kind}).startswith(status)


def test_the_operator_can_allow_a_site_and_a_name(tab: Page, site: str) -> None:
    with running_cluster(flags=[f"--cors={site},http://locks.test"]) as cluster:
        cluster.put("db/password", "made-up")
        cluster.hold("deploy", "worker")
        member = cluster.endpoints[0]
        tab.goto(site)
        assert b64("made-up") in post(tab, f"{member}/v3/kv/range", KEY, headers=JSON)
        for host in ("locks.test", "localhost"):
            tab.goto(f"http://{host}:{urlsplit(member).port}/ui/#/locks/deploy")
            expect(column(tab, "Holder", "Owner")).to_have_text(["worker"])
            expect(tab.get_by_role("banner")).to_contain_text("Authentication is off")
