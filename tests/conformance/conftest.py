"""Fixtures. A test with `client` or `scene` runs once for each client."""

from collections.abc import Iterator

import pytest

from cluster import Cluster
from drivers import CLIENTS
from scene import Scene


@pytest.fixture(params=CLIENTS)
def client(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def scene(client: str) -> Iterator[Scene]:
    with Scene(client) as scene:
        yield scene


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster
