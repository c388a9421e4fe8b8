"""With authentication, people log in, and see and do only what their roles allow."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from members import Cluster, running_cluster
from screen import check_layout, column, figure, rows

PASSWORD = "a pässword"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(auth=True) as cluster:
        for name in ("jobs/report", "payroll/secret", "shared/cache"):
            cluster.hold(name, "worker")
        cluster.add_user("few", PASSWORD, {"jobs/": "READWRITE", "shared/cache/": "READ"})
        yield cluster


def log_in(page: Page, user: str, password: str = PASSWORD) -> None:
    page.get_by_label("User").fill(user)
    page.get_by_label("Password").fill(password)
    page.get_by_label("Password").press("Enter")


def test_a_login_leads_to_the_address_that_was_opened(page: Page, cluster: Cluster) -> None:
    page.goto(cluster.page("locks/payroll/secret"))
    log_in(page, "root", "wrong")
    expect(page.get_by_role("alert")).to_have_text("Wrong user name or password.")
    check_layout(page, "login")
    log_in(page, "root", cluster.root_password)
    expect(column(page, "Holder", "Owner")).to_have_text(["worker as root"])
    expect(page.get_by_role("banner")).to_contain_text("root")
    expect(page.get_by_text("Authentication is off")).to_have_count(0)

    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_role("heading", name="Log in")).to_be_visible()
    assert page.evaluate("sessionStorage.length + localStorage.length") == 0
    page.get_by_role("link", name="Cluster").click()
    expect(rows(page, "Members")).to_have_count(3)


def test_an_administrator_sees_who_fills_the_cluster(page: Page, cluster: Cluster) -> None:
    page.goto(cluster.page())
    log_in(page, "root", cluster.root_password)
    expect(page.get_by_role("button", name="Log out")).to_be_visible()
    expect(rows(page, "Locks").first).to_be_visible()
    page.get_by_role("link", name="Usage").click()
    of_root = rows(page, "Users").filter(has_text="root")
    expect(of_root.locator("td[data-title='Queue entries']")).to_have_text("3")
    check_layout(page, "usage")
    page.get_by_role("link", name="payroll/secret/").click()
    expect(column(page, "Largest prefixes", "Keys")).to_have_text(["1"])


def test_a_user_sees_and_does_only_what_the_role_allows(page: Page, cluster: Cluster) -> None:
    page.goto(cluster.page())
    log_in(page, "few")
    expect(column(page, "Locks", "Name")).to_have_text(["jobs/report", "shared/cache"])
    expect(figure(page, "In use")).to_have_text("2")

    page.get_by_role("link", name="shared/cache").click()
    expect(page.get_by_text("Your roles may not release this lock")).to_be_visible()
    expect(rows(page, "Holder").get_by_role("button")).to_have_count(0)
    check_layout(page, "few-rights")

    page.get_by_role("link", name="Keys").click()
    expect(column(page, "Keys", "Key")).to_contain_text(["jobs/report/", "shared/cache/"])
    expect(rows(page, "Keys")).to_have_count(2)
    for forbidden in ("locks/payroll/secret", "keys/payroll/secret", "usage"):
        page.goto(cluster.page(forbidden))
        expect(page.get_by_role("alert")).to_have_text("Your roles may not read this.")

    page.goto(cluster.page("locks/jobs/report"))
    page.get_by_role("button", name="Force").click()
    page.get_by_label("Reason").fill("stuck")
    page.get_by_role("checkbox").check()
    page.get_by_role("button", name="Release by force").click()
    expect(column(page, "History", "How it ended")).to_contain_text("by few: stuck (user few")


def test_data_vanish_with_the_right_and_with_the_login(page: Page, cluster: Cluster) -> None:
    cluster.add_user("leaving", PASSWORD, {"payroll/": "READ"})
    page.goto(cluster.page("locks/payroll/secret"))
    log_in(page, "leaving")
    expect(rows(page, "Holder")).to_have_count(1)
    cluster.call("v3/auth/user/revoke", name="leaving", role="leaving")
    expect(rows(page, "Holder")).to_have_count(0)
    cluster.call("v3/auth/user/changepw", name="leaving", password="another")
    expect(page.get_by_text("Your session has expired")).to_be_visible()


def test_a_revocation_is_a_loss_only_if_another_user_makes_it(page: Page, cluster: Cluster) -> None:
    cluster.add_user("ops", PASSWORD, {"sync/": "READWRITE"})
    cluster.call("v3/lease/revoke", ID=cluster.hold("sync", "orderly")["lease"])
    lease = cluster.hold("sync", "victim")["lease"]
    token = cluster.call("v3/auth/authenticate", name="ops", password=PASSWORD)["token"]
    revoke = f"{cluster.endpoints[cluster.via]}/v3/lease/revoke"
    assert page.request.post(revoke, data={"ID": lease}, headers={"Authorization": token}).ok

    page.goto(cluster.page("locks/sync"))
    log_in(page, "ops")
    endings = column(page, "History", "How it ended")
    expect(endings).to_contain_text(["Lease revoked (user ops from", "Lease revoked (user root"])
    expect(endings.locator(".bad")).to_have_count(1)
    expect(page.locator(".lane", has_text="victim").locator(".lost")).to_have_count(1)
    expect(page.locator(".lane", has_text="orderly").locator(".lost")).to_have_count(0)
