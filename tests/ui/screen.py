"""Finds the parts of the page by what people and screen readers see."""

import os
from pathlib import Path
from typing import Literal

from playwright.sync_api import Locator, Page

WIDTHS = (1280, 375)
THEMES: tuple[Literal["light", "dark"], ...] = ("light", "dark")


def rows(page: Page, table: str) -> Locator:
    return page.locator(f"table[aria-label='{table}'] tbody tr")


def column(page: Page, table: str, title: str) -> Locator:
    return rows(page, table).locator(f"td[data-title='{title}']")


def figure(page: Page, title: str) -> Locator:
    return page.get_by_role("group", name=title, exact=True).locator(".figure")


def freshness(page: Page) -> Locator:
    return page.locator(".freshness")


def check_layout(page: Page, name: str) -> None:
    """Checks that the view fits a desktop and a phone.

    With HOLDFAST_SCREENSHOTS, saves it in that folder at both widths and in both themes.
    """
    folder = os.environ.get("HOLDFAST_SCREENSHOTS")
    for width in reversed(WIDTHS):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") <= width, f"{name} at {width}"
        for theme in THEMES if folder else ():
            page.emulate_media(color_scheme=theme)
            page.screenshot(path=Path(f"{folder}/{name}-{width}-{theme}.png"), full_page=True)
