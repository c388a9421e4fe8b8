"""The plugin that pytest loads when this package is installed."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial

import pytest

from . import _redirect
from .testing import _ENDPOINTS, Member


class _CleanUps:
    """Redirects the clean-up of the fixtures that a test has used beside `holdfast_member`.

    Automatic fixtures and those with a wider scope end later, possibly after other tests. Those
    tests may need the real cluster, so each clean-up has a redirect of its own.
    """

    def __init__(self) -> None:
        #: The fixtures that have not ended, each with what is closed after its clean-up.
        self._open: dict[pytest.FixtureRequest, ExitStack] = {}
        self._until_the_end = ExitStack()

    @pytest.hookimpl(tryfirst=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> None:
        self._open[request] = ExitStack()
        # Finalizers run in reverse, so this is the last.
        request.addfinalizer(lambda: self._open.pop(request).close())

    def pytest_unconfigure(self) -> None:
        self._until_the_end.close()

    def protect(self, own: pytest.FixtureRequest, member: Member) -> None:
        for request, stack in self._open.items():
            # `holdfast_member` itself needs `monkeypatch`, whose end is not worth a member.
            if request.fixturename in set(own.fixturenames) - {own.fixturename, "monkeypatch"}:
                request.addfinalizer(partial(self._begin, stack, member))

    def _begin(self, stack: ExitStack, ended: Member) -> None:
        if _redirect.active:
            return
        try:
            stack.enter_context(_strictly(self._member))
        except BaseException:
            # pytest runs the clean-up despite this error, so its clients must reach no cluster.
            stack.enter_context(_strictly(ended))
            raise

    @cached_property
    def _member(self) -> Member:
        return self._until_the_end.enter_context(Member())


_CLEAN_UPS = "holdfast-clean-ups"


@contextmanager
def _strictly(member: Member) -> Iterator[None]:
    """Redirects without exemptions. A block that restores the variable itself keeps its value."""
    with member.redirect():
        _redirect.active[-1].is_strict = True
        yield
        left = os.environ.get(_ENDPOINTS)
    if left is None:
        os.environ.pop(_ENDPOINTS, None)
    elif left != member.endpoint:
        os.environ[_ENDPOINTS] = left


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_CleanUps(), _CLEAN_UPS)


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "send all Holdfast clients to a temporary member, also during imports and between tests"
    parser.addini("holdfast_isolate", text, type="bool", default=False)


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    if early_config.getini("holdfast_isolate"):
        stack = ExitStack()
        early_config.add_cleanup(stack.close)
        stack.enter_context(_strictly(stack.enter_context(Member())))


@pytest.fixture
def holdfast_member(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Member]:
    """A temporary member, to which clients are sent during the test: see `Member.redirect`."""
    # If the test patches the variable too, this value is restored last, and not the member's.
    monkeypatch.setenv(_ENDPOINTS, os.environ.get(_ENDPOINTS, ""))
    with Member() as member, member.redirect():
        yield member
        clean_ups = request.config.pluginmanager.get_plugin(_CLEAN_UPS)
        assert isinstance(clean_ups, _CleanUps)
        clean_ups.protect(request, member)
