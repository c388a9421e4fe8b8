"""Fixtures. A test with `client` or `scene` runs once for each client."""

from collections.abc import Iterator

import pytest

from cluster import Cluster
from drivers import CLIENTS, HTTP_CLIENTS
from scene import Scene

# The names of the files whose tests read the manual.
MANUAL = {"configuration", "cron", "http_wrapper", "jobs", "manual", "on_call", "recipes", "runs"}
MANUAL |= {"pipelines", "remote_work"}
# Java and Node are slow to start, so the gate runs only these files of scenarios with them.
QUICK_OVER_HTTP = {"numbered_writes", "orders", "rules"}


def pytest_itemcollected(item: pytest.Function) -> None:
    """Sets the marks by which the stages of `.ci/run` divide the tests."""
    name = item.path.stem.removeprefix("test_")
    if name in MANUAL:
        item.add_marker("manual")
    elif name == "rules" or "scene" in item.fixturenames:
        client = item.callspec.params.get("client")
        if client not in HTTP_CLIENTS or (name in QUICK_OVER_HTTP and "defect_is" not in item.name):
            item.add_marker("quick")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Starts with the long tests. The recipes follow when those have started their processes."""
    later = {"test_examples": 1, "test_orders": 2, "test_rules": 2}
    items.sort(key=lambda item: later.get(item.path.stem, 0))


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


@pytest.fixture
def single() -> Iterator[Cluster]:
    with Cluster(members=1) as cluster:
        yield cluster
