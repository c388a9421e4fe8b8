"""Names, owners, reasons and values are text, whatever bytes they have."""

import re

import pytest
from playwright.sync_api import Page, expect

from members import Cluster, b64
from screen import check_layout, column, rows

MARKUP = "<img src=x onerror=alert(1)><b>bold</b>"
# Bytes, and how they are shown.
NAMES = {
    "markup": (MARKUP.encode(), MARKUP),
    "url": (b"a%41?b=c&d#e/../f+g", "a%41?b=c&d#e/../f+g"),
    "control": (b"a\x00\x1b[31m\r\n\x7f\xc2\x85", r"a\x00\x1b[31m\x0d\x0a\x7f\xc2\x85"),
    "bidi": (
        "a\u202egpj.exe\u2066\ufeff".encode(),
        r"a\xe2\x80\xaegpj.exe\xe2\x81\xa6\xef\xbb\xbf",
    ),
    "binary": (b"\xc0\xaf\xed\xa0\x80\xe2\x82\xff\xff", r"\xc0\xaf\xed\xa0\x80\xe2\x82\xff\xff"),
    "scripts": ("größe-锁-🔒".encode(), "größe-锁-🔒"),
}


def assert_no_markup(page: Page) -> None:
    assert page.locator("b, img[src=x]").count() == 0
    assert not re.search("[\x00-\x08\x1b\u202e\u2066]", page.locator("html").text_content() or "")


@pytest.mark.parametrize("case", NAMES)
def test_a_name_is_shown_found_and_opened(page: Page, cluster: Cluster, case: str) -> None:
    name, shown = NAMES[case]
    cluster.hold(name, "worker")
    cluster.put(name, name)
    page.goto(cluster.page())
    page.get_by_role("searchbox").fill(shown)
    expect(page).to_have_url(re.compile("search="))
    expect(column(page, "Locks", "Name")).to_have_text([shown])
    rows(page, "Locks").get_by_role("link").click()
    expect(page.get_by_role("heading", level=1)).to_have_text(shown)
    expect(column(page, "Holder", "Owner")).to_have_text(["worker"])
    assert_no_markup(page)

    page.goto(page.url.replace("#/locks/", "#/keys/"))
    expect(page.get_by_role("group", name="Content")).to_have_text(shown.replace(r"\x0a", "\n"))
    assert_no_markup(page)


def test_a_label_is_found_and_shown_as_text(page: Page, cluster: Cluster) -> None:
    request = {"name": b64("labelled"), "owner": "web", "lease": cluster.lease()}
    held = cluster.call("holdfast.v1.Locks/Acquire", label=f"past {MARKUP}", **request)
    cluster.release("labelled", held)
    cluster.call("holdfast.v1.Locks/Acquire", label=f"trace-4bf9 {MARKUP}", **request)
    page.goto(cluster.page())
    page.get_by_role("searchbox").fill("TRACE-4bf9")
    expect(column(page, "Locks", "Found")).to_contain_text([f"trace-4bf9 {MARKUP}"])
    rows(page, "Locks").get_by_role("link").click()
    expect(column(page, "Holder", "Owner")).to_contain_text([f"trace-4bf9 {MARKUP}"])
    expect(column(page, "History", "Owner")).to_contain_text([f"past {MARKUP}"])
    assert_no_markup(page)


def test_owners_and_reasons_are_text(page: Page, cluster: Cluster) -> None:
    text, shown = f"{MARKUP}\u202e\n", rf"{MARKUP}\xe2\x80\xae\x0a"
    request = {"name": b64("words"), "by": text, "reason": text}
    token = cluster.hold("words", text)["token"]
    cluster.call("holdfast.v1.Locks/ForceRelease", token=token, **request)
    cluster.hold("words", text)
    cluster.call("holdfast.v1.Locks/RequestRelease", **request)
    page.goto(cluster.page("locks/words"))
    expect(column(page, "History", "Owner")).to_have_text([shown])
    expect(column(page, "History", "How it ended")).to_contain_text(f"by {shown}: {shown}")
    expect(column(page, "Holder", "Owner")).to_contain_text(f"by {shown}: {shown}")
    expect(page.locator(".lane .owner").first).to_have_text(shown)
    check_layout(page, "markup")
    page.get_by_role("button", name="Force").click()
    expect(page.get_by_role("dialog")).to_contain_text(shown)
    assert_no_markup(page)


def test_a_name_of_64_kib_has_an_address_and_can_be_forced(page: Page, cluster: Cluster) -> None:
    name = "long/" + "é<" * 21_842 + "-end."
    assert len(name.encode()) == 64 * 1024
    cluster.hold(name, "w" * 256)
    page.goto(cluster.page("locks?prefix=long/"))
    link = rows(page, "Locks").get_by_role("link")
    expect(link).to_have_text(re.compile(r"^long/[é<]{50,120}…[é<]+-end\.$"))
    check_layout(page, "long-list")
    link.click()
    page.reload()
    page.get_by_text("Whole name").click()
    assert page.get_by_role("group", name="Whole name").text_content() == name
    page.get_by_role("button", name="Force").click()
    check_layout(page, "long-name")
    page.get_by_label("Reason").fill("too long")
    page.get_by_role("checkbox").check()
    page.get_by_role("button", name="Release by force").click()
    expect(page.get_by_text("This lock is free")).to_be_visible()
    assert cluster.owners(name) == []
