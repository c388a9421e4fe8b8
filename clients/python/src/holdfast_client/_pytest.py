"""The plugin that pytest loads when this package is installed."""

from collections.abc import Iterator

import pytest

from .testing import Member


@pytest.fixture
def holdfast_member(monkeypatch: pytest.MonkeyPatch) -> Iterator[Member]:
    """A temporary member. `ETCDCTL_ENDPOINTS` names it, so `connect()` finds it by itself."""
    with Member() as member:
        monkeypatch.setenv("ETCDCTL_ENDPOINTS", member.endpoint)
        yield member
