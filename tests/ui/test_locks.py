"""The list of locks: its order, search, pages and keyboard, and that it follows the cluster."""

import re

from playwright.sync_api import Page, expect

from members import Cluster, b64
from screen import check_layout, column, figure, freshness, rows


def test_a_browser_is_led_from_the_root_to_the_page(page: Page, cluster: Cluster) -> None:
    page.goto(cluster.endpoints[0])
    expect(page).to_have_title("Locks · Holdfast")
    expect(freshness(page)).to_have_text("Live")


def test_the_longest_wait_is_first(page: Page, cluster: Cluster) -> None:
    for name in ("order/alone", "order/new", "order/old"):
        cluster.hold(name, f"holder of {name}")
    cluster.wait("order/old", "first")
    page.goto(cluster.page("locks?prefix=order/"))
    expect(column(page, "Locks", "Longest wait").first).to_have_text(re.compile(r"^[1-9]"))
    cluster.wait("order/old", "second")
    cluster.wait("order/new", "third")

    expect(column(page, "Locks", "Name")).to_have_text(["order/old", "order/new", "order/alone"])
    expect(column(page, "Locks", "Waiters")).to_have_text(["2", "1", "\N{EN DASH}"])
    expect(column(page, "Locks", "Holder").first).to_have_text("holder of order/old")
    for title, value in {"In use": 3, "Holders": 3, "With a queue": 2, "Waiters": 3}.items():
        expect(figure(page, title)).to_have_text(str(value))
    check_layout(page, "locks")

    page.get_by_role("link", name="Name", exact=True).click()
    expect(column(page, "Locks", "Name")).to_have_text(["order/alone", "order/new", "order/old"])


def test_locks_appear_and_vanish_unless_the_page_is_paused(page: Page, cluster: Cluster) -> None:
    page.goto(cluster.page("locks?prefix=live/"))
    expect(page.get_by_text("No lock in use matches")).to_be_visible()
    grant = cluster.hold("live/job", "worker")
    expect(column(page, "Locks", "Holder")).to_have_text(["worker"])

    page.get_by_role("button", name="Pause").click()
    expect(freshness(page)).to_have_text("Paused")
    cluster.release("live/job", grant)
    # That nothing happens is no event. Two refreshes would fit into this time.
    page.wait_for_timeout(2500)
    assert rows(page, "Locks").count() == 1
    page.get_by_role("button", name="Resume").click()
    expect(rows(page, "Locks")).to_have_count(0)


def test_many_locks_are_shown_a_page_at_a_time(page: Page, cluster: Cluster) -> None:
    lease = cluster.lease()
    names = [f"many/{number:04}" for number in range(2000)]
    cluster.put_all([f"{name}/{lease:x}" for name in names], lease=lease)
    page.goto(cluster.page("locks?prefix=many/"))
    expect(figure(page, "In use")).to_have_text("2,000")
    expect(column(page, "Locks", "Name")).to_have_text(names[:50])
    page.get_by_role("link", name="Next page").click()
    expect(column(page, "Locks", "Name")).to_have_text(names[50:100])
    page.get_by_role("searchbox").fill("many/199")
    expect(column(page, "Locks", "Name")).to_have_text(names[1990:])
    expect(page.get_by_role("link", name="Next page")).to_have_count(0)


def test_the_keyboard_finds_and_opens_a_lock(page: Page, cluster: Cluster) -> None:
    cluster.hold("keyboard/a", "worker")
    cluster.hold("keyboard/b", "worker")
    page.goto(cluster.page())
    expect(freshness(page)).to_have_text("Live")
    page.keyboard.press("/")
    page.keyboard.type("keyboard/")
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile("search=keyboard%2F$"))
    expect(column(page, "Locks", "Name")).to_have_text(["keyboard/a", "keyboard/b"])
    page.keyboard.press("ArrowDown")
    page.keyboard.press("j")

    # The focus stays on a row that moves.
    cluster.wait("keyboard/b", "waiter")
    expect(column(page, "Locks", "Name")).to_have_text(["keyboard/b", "keyboard/a"])
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("keyboard/b")
    page.go_back()
    expect(page.get_by_role("searchbox")).to_have_value("keyboard/")


def test_a_search_finds_what_a_worker_holds_and_waits_for(page: Page, cluster: Cluster) -> None:
    cluster.hold("found/deploy/prod", "Build-7:4711")
    cluster.hold("found/invoice", "another")
    cluster.wait("found/invoice", "first in line")
    cluster.wait("found/invoice", "build-7:4712")
    cluster.hold("found/other", "build-8:4711")
    # This view has no search of its own.
    page.goto(cluster.page("cluster"))
    expect(freshness(page)).to_have_text("Live")
    page.keyboard.type("/uild-7")
    expect(column(page, "Locks", "Name")).to_have_text(["found/invoice", "found/deploy/prod"])
    expect(column(page, "Locks", "Found")).to_have_text(["build-7:4712Waits", "Build-7:4711Holds"])
    check_layout(page, "search")
    page.get_by_role("searchbox").fill("Y/PROD")
    expect(column(page, "Locks", "Name")).to_have_text(["found/deploy/prod"])


def test_a_search_that_reaches_its_limit_says_so_and_continues(
    page: Page, cluster: Cluster
) -> None:
    """The member's own test has the limit, which would take 100,000 locks here."""
    cluster.hold("limit/a", "worker")
    cluster.hold("limit/b", "worker")
    page.route("**/Survey", lambda route: route.fulfill(json={"searched_until": b64("limit/a")}))
    page.goto(cluster.page("locks?search=limit/"))
    expect(page.get_by_text("This one ends at limit/a.")).to_be_visible()
    page.get_by_role("link", name="Search further").click()
    page.unroute("**/Survey")
    expect(column(page, "Locks", "Name")).to_have_text(["limit/b"])
    page.get_by_role("link", name="Search from the start").click()
    expect(column(page, "Locks", "Name")).to_have_text(["limit/a", "limit/b"])


def test_an_election_shows_its_leader_term_and_value(page: Page, cluster: Cluster) -> None:
    request = {"name": b64("scheduler"), "owner": "node-1", "value": b64("10.0.0.7:80")}
    term = cluster.call("holdfast.v1.Elections/Campaign", lease=cluster.lease(), **request)["term"]
    page.goto(cluster.page("locks?prefix=scheduler"))
    expect(column(page, "Locks", "Kind")).to_have_text(["Election"])
    page.get_by_role("link", name="scheduler").click()
    expect(column(page, "Leader", "Owner")).to_have_text(["node-1Value: 10.0.0.7:80"])
    expect(column(page, "Leader", "Term")).to_have_text([term])
    check_layout(page, "election")


def test_the_theme_follows_the_system(page: Page, cluster: Cluster) -> None:
    page.goto(cluster.page())
    expect(page.locator("html")).to_have_css("background-color", "rgb(245, 246, 248)")
    page.emulate_media(color_scheme="dark")
    expect(page.locator("html")).to_have_css("background-color", "rgb(14, 17, 22)")
