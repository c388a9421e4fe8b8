"""Keys by prefix, and one key with its value."""

from playwright.sync_api import Page, expect

from members import Cluster, b64
from screen import check_layout, column, figure


def test_keys_are_found_by_prefix_and_follow_changes(page: Page, cluster: Cluster) -> None:
    cluster.put("config/limits", '{\n  "workers": 8,\n  "queue": 1000\n}')
    cluster.put("config/mode", "active")
    cluster.put("config0", "just beyond the prefix")
    page.goto(cluster.page())
    page.get_by_role("link", name="Keys").click()
    expect(page).to_have_title("Keys · Holdfast")
    page.get_by_role("searchbox").fill("config/")
    expect(column(page, "Keys", "Key")).to_have_text(["config/limits", "config/mode"])
    cluster.put("config/mode", "standby")
    expect(column(page, "Keys", "Value").last).to_have_text("standby")
    check_layout(page, "keys")

    page.get_by_role("link", name="config/limits").click()
    value = page.get_by_role("group", name="Content")
    assert value.text_content() == '{\n  "workers": 8,\n  "queue": 1000\n}'
    check_layout(page, "key")
    cluster.put("config/limits", "none")
    expect(value).to_have_text("none")
    expect(figure(page, "Version")).to_have_text("2")
    cluster.call("v3/kv/deleterange", key=b64("config/limits"))
    expect(page.get_by_text("This key does not exist")).to_be_visible()


def test_pages_of_keys_skip_and_repeat_none(page: Page, cluster: Cluster) -> None:
    keys = [f"paged/{number:03}" for number in range(100)]
    cluster.put_all(keys, "value")
    page.goto(cluster.page("keys?prefix=paged/"))
    expect(column(page, "Keys", "Key")).to_have_text(keys[:50])
    page.get_by_role("link", name="Next page").click()
    expect(column(page, "Keys", "Key")).to_have_text(keys[50:])
    expect(column(page, "Keys", "Value")).to_have_text(["value"] * 50)
    expect(page.get_by_role("link", name="Next page")).to_have_count(0)
    page.get_by_role("link", name="First page").click()
    expect(column(page, "Keys", "Key")).to_have_text(keys[:50])


def test_an_unchanged_value_is_fetched_once(page: Page, cluster: Cluster) -> None:
    cluster.put("large", "x" * 300_000)
    paths: list[str] = []
    page.on("request", lambda request: paths.append(request.url.rsplit("/", 1)[1]))
    page.goto(cluster.page("keys/large"))
    expect(page.get_by_text("293.0 KiB, shown without its middle")).to_be_visible()
    paths.clear()
    while paths.count("range") < 2:
        page.wait_for_event("request")
    assert "txn" not in paths
