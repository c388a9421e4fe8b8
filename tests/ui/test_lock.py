"""One lock: its holders, queue, lease, timeline and history, and the two ways to release it."""

import re

from playwright.sync_api import Locator, Page, expect

from members import LONG_TTL_SECONDS, Cluster, b64, eventually
from screen import check_layout, column, rows


def open_force(page: Page, table: str, reason: str) -> Locator:
    rows(page, table).first.get_by_role("button", name="Force").click()
    dialog = page.get_by_role("dialog", name="Release by force")
    dialog.get_by_label("Reason").fill(reason)
    return dialog


def confirm(dialog: Locator) -> None:
    dialog.get_by_role("checkbox").check()
    dialog.get_by_role("button", name="Release by force").click()


def lane(page: Page, owner: str) -> Locator:
    return page.locator(".lane", has_text=owner)


def test_the_lease_runs_down_while_the_hold_grows(page: Page, cluster: Cluster) -> None:
    cluster.hold("countdown", "worker")
    page.goto(cluster.page("locks/countdown"))

    def seconds(title: str) -> int:
        parts = re.findall(r"(\d+) (h|min|s)", column(page, "Holder", title).inner_text())
        return sum(int(number) * {"h": 3600, "min": 60, "s": 1}[unit] for number, unit in parts)

    left, held = seconds("Lease left"), seconds("Held for")
    assert abs(left - LONG_TTL_SECONDS) < 300
    eventually("time passes", lambda: seconds("Lease left") < left and seconds("Held for") > held)


def test_the_history_and_timeline_show_how_each_hold_ended(page: Page, cluster: Cluster) -> None:
    page.goto(cluster.page("locks/billing/nightly"))
    expect(page.get_by_text("This lock is free")).to_be_visible()
    cluster.release("billing/nightly", cluster.hold("billing/nightly", "punctual"))
    unrenewed = {"name": b64("billing/nightly"), "owner": "frozen", "ttl_seconds": 4}
    cluster.call("holdfast.v1.Locks/Acquire", **unrenewed)
    cluster.hold("billing/nightly", "present")
    cluster.wait("billing/nightly", "next")
    cluster.wait("billing/nightly", "last")

    expect(column(page, "Holder", "Owner")).to_have_text(["present"])
    expect(column(page, "Queue", "Owner")).to_have_text(["1next", "2last"])
    expect(column(page, "History", "Owner")).to_have_text(["frozen", "punctual"])
    expect(column(page, "History", "How it ended")).to_have_text(["Lease expired", "Released"])
    expect(lane(page, "frozen").locator(".lost")).to_have_count(1)
    expect(lane(page, "punctual").locator(".lost")).to_have_count(0)
    expect(lane(page, "next").locator("i")).to_have_class(["wait"])

    page.get_by_role("link", name="All", exact=True).click()
    page.get_by_role("button", name="Pause").click()
    frozen, present = (
        lane(page, it).locator(".hold").bounding_box() for it in ("frozen", "present")
    )
    assert frozen and present
    assert frozen["x"] < present["x"]
    check_layout(page, "lock")


def test_a_reported_loss_is_not_shown_as_an_expiry(page: Page, cluster: Cluster) -> None:
    causes = ["unconfirmed", "watchdog"]
    for cause in causes:
        cluster.release("reported", cluster.hold("reported", cause))
    history = cluster.call("holdfast.v1.Inspector/History", name=b64("reported"))
    # Reports need gRPC, so this changes the rows as they do.
    for place in history["places"]:
        place.update(end="EXPIRED", reason=place["owner"], exit_code=74)
    page.route("**/holdfast.v1.Inspector/History", lambda route: route.fulfill(json=history))
    page.goto(cluster.page("locks/reported"))
    endings = column(page, "History", "How it ended")
    expect(endings).to_have_text(["Stopped by watchdog", "Renewal unconfirmed"])
    check_layout(page, "reported")


def test_force_needs_a_reason_and_a_confirmation(page: Page, cluster: Cluster) -> None:
    cluster.hold("stuck", "hung")
    cluster.wait("stuck", "patient")
    page.goto(cluster.page("locks/stuck"))
    dialog = open_force(page, "Holder", " ")
    confirm(dialog)
    expect(dialog.get_by_role("alert")).to_contain_text("Enter a reason")
    dialog.get_by_label("Reason").fill("é" * 129)
    confirm(dialog)
    expect(dialog.get_by_role("alert")).to_contain_text("256 bytes")
    page.keyboard.press("Escape")
    expect(dialog).to_be_hidden()

    dialog = open_force(page, "Holder", "host is gone")
    dialog.get_by_label("Your name").fill("on-call")
    dialog.get_by_role("button", name="Release by force").click()
    expect(dialog.get_by_role("checkbox")).to_be_focused()
    assert cluster.owners("stuck") == ["hung", "patient"]
    check_layout(page, "force")

    confirm(dialog)
    expect(dialog.get_by_role("status")).to_have_text("The queue entry was released by force.")
    page.keyboard.press("Enter")
    expect(dialog).to_be_hidden()
    expect(column(page, "Holder", "Owner")).to_have_text(["patient"])
    expect(column(page, "History", "How it ended")).to_contain_text("by on-call: host is gone")


def test_force_never_hits_the_next_holder(page: Page, cluster: Cluster) -> None:
    grant = cluster.hold("moving", "old")
    cluster.wait("moving", "new")
    page.goto(cluster.page("locks/moving"))
    dialog = open_force(page, "Holder", "too slow")
    cluster.release("moving", grant)
    expect(column(page, "Holder", "Owner")).to_have_text(["new"])
    confirm(dialog)
    expect(dialog.get_by_role("status")).to_contain_text("Nothing was changed")
    assert cluster.owners("moving") == ["new"]


def test_a_waiter_is_removed_by_force(page: Page, cluster: Cluster) -> None:
    cluster.hold("queue", "holder")
    cluster.wait("queue", "unwanted")
    page.goto(cluster.page("locks/queue"))
    confirm(open_force(page, "Queue", "wrong build"))
    expect(column(page, "History", "Owner")).to_have_text(["unwanted"])
    assert cluster.owners("queue") == ["holder"]


def test_a_request_that_reaches_no_holder_says_so(page: Page, cluster: Cluster) -> None:
    cluster.hold("deaf", "script")
    page.goto(cluster.page("locks/deaf"))
    page.get_by_role("button", name="Ask to release").press("Enter")
    page.keyboard.type("deploy")
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("has not reached the holder")
    expect(column(page, "Holder", "Owner")).to_contain_text("by the web UI: deploy")
    assert cluster.owners("deaf") == ["script"]


def test_a_hold_that_ends_between_two_calls_is_shown_once(page: Page, cluster: Cluster) -> None:
    grant = cluster.hold("brief", "worker")
    before = cluster.call("holdfast.v1.Locks/Get", name=b64("brief"))
    cluster.release("brief", grant)
    page.route("**/holdfast.v1.Locks/Get", lambda route: route.fulfill(json=before))
    page.goto(cluster.page("locks/brief"))
    expect(column(page, "Holder", "Owner")).to_have_text(["worker"])
    expect(page.get_by_text("No history")).to_be_visible()

    page.unroute("**/holdfast.v1.Locks/Get")
    expect(column(page, "History", "Owner")).to_have_text(["worker"])
    expect(page.get_by_text("This lock is free")).to_be_visible()


def test_a_lock_with_an_overwritten_key_is_shown_as_blocked(page: Page, cluster: Cluster) -> None:
    grant = cluster.hold("blocked", "careless")
    cluster.wait("blocked", "patient")
    cluster.call("v3/kv/put", key=grant["key"])
    page.goto(cluster.page("locks?prefix=blocked"))
    expect(column(page, "Locks", "Holder")).to_have_text(["Blocked"])
    page.get_by_role("link", name="blocked").click()
    expect(page.get_by_text("This lock is blocked")).to_be_visible()
    expect(column(page, "Queue", "Lease left").first).to_have_text("Key overwritten")
    confirm(open_force(page, "Queue", "its key was overwritten"))
    expect(column(page, "Holder", "Owner")).to_have_text(["patient"])
