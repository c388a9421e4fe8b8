"""The cluster's view, and what the page does when members fail."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, Route, expect

from members import Cluster, running_cluster
from screen import check_layout, column, figure, freshness, rows


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running_cluster() as cluster:
        yield cluster


def test_the_page_survives_a_lost_leader_and_a_lost_quorum(page: Page, cluster: Cluster) -> None:
    leader = cluster.do("leader")["leader"]
    cluster.via, third = (leader + 1) % 3, (leader + 2) % 3
    cluster.hold("before", "worker")
    page.goto(cluster.page("cluster"))
    expect(page.get_by_text("Otherwise all is well")).to_be_visible()
    expect(page.get_by_text("no backup was saved in the last day")).to_be_visible()
    expect(column(page, "Members", "State")).to_have_text(["Up"] * 3)
    expect(rows(page, "Members").filter(has_text="Leader")).to_have_count(1)
    expect(page.get_by_text("Tolerates 1 more failure")).to_be_visible()
    expect(figure(page, "Locks held")).to_have_text("1")
    check_layout(page, "cluster")

    page.get_by_role("link", name="Locks").click()
    expect(column(page, "Locks", "Name")).to_have_text(["before"])
    cluster.do("kill", member=leader)
    cluster.do("leader")
    cluster.hold("during", "worker")
    expect(column(page, "Locks", "Name")).to_have_text(["before", "during"])
    expect(freshness(page)).to_have_text("Live")
    expect(page.get_by_role("link", name="Cluster")).to_contain_text("problem")

    cluster.do("kill", member=third)
    expect(page.get_by_role("alert")).to_have_text("This member has no leader.")
    expect(freshness(page)).to_have_text("Stale")
    expect(column(page, "Locks", "Name")).to_have_text(["before", "during"])
    page.get_by_role("link", name="Cluster").click()
    expect(figure(page, "Quorum")).to_have_text("None")
    expect(rows(page, "Members").filter(has_text="Down")).to_have_count(2)
    check_layout(page, "no-quorum")

    page.get_by_role("link", name="Locks").click()
    cluster.do("restart", member=leader)
    cluster.hold("later", "worker")
    expect(column(page, "Locks", "Name")).to_have_text(["before", "during", "later"])
    expect(freshness(page)).to_have_text("Live")


def test_without_its_member_the_page_offers_the_others(page: Page, cluster: Cluster) -> None:
    cluster.hold("job", "worker")
    page.goto(cluster.page("cluster"))
    expect(column(page, "Members", "Address")).to_contain_text(["http"] * 3)
    page.goto(cluster.page("locks/job"))
    expect(column(page, "Holder", "Owner")).to_have_text(["worker"])

    # A member that hangs causes no error, so only the age of the data shows it.
    cluster.do("pause", member=0)
    expect(freshness(page)).to_have_text("Stale")
    cluster.do("kill", member=0)
    expect(page.get_by_role("alert")).to_have_text("This member is not responding.")
    expect(column(page, "Holder", "Owner")).to_have_text(["worker"])
    check_layout(page, "stale")

    others = page.get_by_role("navigation", name="Other members").get_by_role("link")
    expect(others).to_have_count(2)
    others.first.click()
    expect(freshness(page)).to_have_text("Live")
    assert page.url in [f"{endpoint}/ui/#/locks/job" for endpoint in cluster.endpoints[1:]]
    expect(column(page, "Holder", "Owner")).to_have_text(["worker"])


def test_a_note_is_shown_and_is_no_problem(page: Page, cluster: Cluster) -> None:
    def warn(route: Route) -> None:
        route.fulfill(json={"leader_id": "1", "notes": ["if <m1> fails, there is no room"]})

    page.route("**/holdfast.v1.Monitor/Overview", warn)
    page.goto(cluster.page("cluster"))
    expect(page.get_by_text("if <m1> fails, there is no room")).to_be_visible()
    expect(page.get_by_text("Otherwise all is well")).to_be_visible()
