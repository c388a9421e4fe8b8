"""The plugin that pytest loads when this package is installed."""

import os
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from . import _redirect
from .testing import _ENDPOINTS, Member


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "send all Holdfast clients to a temporary member, also during imports and between tests"
    parser.addini("holdfast_isolate", text, type="bool", default=False)


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    if early_config.getini("holdfast_isolate"):
        stack = ExitStack()
        early_config.add_cleanup(stack.close)
        member = stack.enter_context(Member())
        stack.enter_context(member.redirect())
        _redirect.active[-1].is_strict = True


@pytest.fixture
def holdfast_member(monkeypatch: pytest.MonkeyPatch) -> Iterator[Member]:
    """A temporary member, to which clients are sent during the test: see `Member.redirect`."""
    # If the test patches the variable too, this value is restored last, and not the member's.
    monkeypatch.setenv(_ENDPOINTS, os.environ.get(_ENDPOINTS, ""))
    with Member() as member, member.redirect():
        yield member
