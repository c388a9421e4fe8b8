"""What needs a client with a session: semaphores, and a holder that receives a request."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from holdfast_client import Ask, Client, connect
from playwright.sync_api import Page, expect

from members import LONG_TTL_SECONDS, PATIENCE_SECONDS, Cluster
from screen import check_layout, column, rows


def client(cluster: Cluster, owner: str) -> Client:
    return connect(cluster.endpoints, owner=owner, ttl=LONG_TTL_SECONDS, timeout=PATIENCE_SECONDS)


def test_a_semaphore_shows_its_holders_and_permits(page: Page, cluster: Cluster) -> None:
    with ExitStack() as stack:
        for owner, weight in {"gpu-a": 2, "gpu-b": 1}.items():
            session = stack.enter_context(client(cluster, owner))
            stack.enter_context(session.semaphore("gpus", 4, weight=weight))
        cluster.wait("gpus", "maintenance")

        page.goto(cluster.page("locks?prefix=gpus"))
        expect(column(page, "Locks", "Kind")).to_have_text(["Semaphore 3/4"])
        expect(column(page, "Locks", "Holder")).to_have_text(["gpu-a and 1 more"])
        page.get_by_role("link", name="gpus").click()
        expect(page.get_by_text("3 of 4 permits taken")).to_be_visible()
        expect(column(page, "Holders", "Owner")).to_have_text(["gpu-a", "gpu-b"])
        expect(column(page, "Holders", "Weight")).to_have_text(["2", "1"])
        expect(column(page, "Queue", "Owner")).to_have_text(["1maintenance"])
        expect(page.locator(".track .hold")).to_have_count(2)
        check_layout(page, "semaphore")


def test_a_request_for_two_names_waits_until_it_has_both(page: Page, cluster: Cluster) -> None:
    obstacle = cluster.hold("pair/<busy>", "obstacle")
    with ThreadPoolExecutor() as pool, client(cluster, "both") as session:
        request = pool.submit(session.all("pair/free", "pair/<busy>").acquire)
        page.goto(cluster.page("locks?prefix=pair/&order=name"))
        waits = "bothWaits for pair/<busy>"
        expect(column(page, "Locks", "Holder")).to_have_text(["obstacle", waits])
        check_layout(page, "pairs")
        page.get_by_role("link", name="pair/free").click()
        expect(column(page, "Holder", "Owner")).to_have_text([waits])
        expect(column(page, "Holder", "Held for")).not_to_contain_text("s")
        expect(page.locator(".track i")).to_have_class(["wait"])
        check_layout(page, "pair")

        cluster.release("pair/<busy>", obstacle)
        with request.result(PATIENCE_SECONDS):
            expect(column(page, "Holder", "Owner")).to_have_text(["both"])
            expect(page.locator(".track .hold")).to_have_count(1)
    moment = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC$")
    expect(column(page, "History", "Ended")).to_have_text([moment])
    page.goto(cluster.page("locks?prefix=pair/free"))
    expect(column(page, "Recently used", "Ended")).to_have_text([moment])


def test_a_holder_receives_the_request_and_releases(page: Page, cluster: Cluster) -> None:
    with client(cluster, "polite") as session, session.lock("deploy") as held:
        page.goto(cluster.page("locks/deploy"))
        page.get_by_role("button", name="Ask to release").click()
        page.get_by_label("Reason").fill("a fix must go out")
        page.get_by_label("Your name").fill("on-call")
        check_layout(page, "ask")
        page.get_by_role("button", name="Send request").click()
        assert held.wait_asked(PATIENCE_SECONDS) == Ask("on-call", "a fix must go out")
        page.get_by_role("button", name="Close").click()
        expect(rows(page, "Holder")).to_contain_text("Asked to release by on-call: a fix")
    expect(column(page, "History", "How it ended")).to_contain_text("Asked to release by on-call")
