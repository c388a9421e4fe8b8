"""The recipe for S3 of the page on fencing, with a holder that is paused at each request."""

import io
import itertools
import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from cluster import LONG_TTL, Cluster
from drivers import ROOT
from inbox import PATIENCE, eventually
from servers import seaweedfs

pytestmark = [pytest.mark.manual, pytest.mark.xdist_group("fenced_objects")]

RECIPE = (ROOT / "docs/examples/fencing/s3.py").read_text()
OBJECT = {"Bucket": "bank", "Key": "alice.json"}
RIGHTS = {"admin": ["Admin"], "app": ["Read:bank", "Write:bank", "List:bank"]}
FORMER, SUCCESSOR = 1, 10
# `deposit` reads and writes twice. A holder is paused before a request, or within an upload.
PAUSES = [(1, False), (2, False), (2, True), (3, False), (4, False), (4, True)]


def connect(url: str, user: str = "app") -> Any:
    # A session of its own, which reads neither the machine's credentials nor its proxies.
    session = boto3.Session(user, user, region_name="us-east-1")
    config = Config(proxies={}, retries={"total_max_attempts": 1}, defaults_mode="legacy")
    return session.client("s3", endpoint_url=url, config=config)


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    identities = [
        {"name": user, "credentials": [{"accessKey": user, "secretKey": user}], "actions": actions}
        for user, actions in RIGHTS.items()
    ]
    with seaweedfs(json.dumps({"identities": identities})) as url:
        admin = connect(url, "admin")

        def takes_writes() -> bool:
            with suppress(ClientError):
                admin.create_bucket(Bucket="bank")
            with suppress(ClientError):
                return bool(admin.put_object(**OBJECT, Body="{}"))
            return False

        eventually("SeaweedFS takes writes", takes_writes)
        yield url


class InterruptedBody(io.BytesIO):
    """Gives its first byte, and the others after `pause` has returned."""

    def __init__(self, body: bytes, pause: Callable[[], None]) -> None:
        super().__init__(body)
        self._pause = pause

    def read(self, size: int | None = -1) -> bytes:
        if self.tell() == 0:
            return super().read(1)
        self._pause()
        return super().read(size)


def overwrites(cluster: Cluster, url: str, recipe: str, number: int, within: bool) -> bool:
    """Pauses a holder at its request `number`. Returns whether it writes after its successor."""
    code: dict[str, Any] = {}
    exec(recipe, code)
    s3, paused_s3 = connect(url), connect(url)
    paused, woken, numbers = threading.Event(), threading.Event(), itertools.count(1)

    def pause() -> None:
        paused.set()
        assert woken.wait(PATIENCE.get())

    def before_send(request: Any, **_: Any) -> None:
        if next(numbers) != number:
            return
        if within:
            request.body = InterruptedBody(request.body.read(), pause)
        else:
            pause()

    def token() -> int:
        grant = cluster.post("/v1/locks/acquire", {"name": "alice", "ttl_seconds": LONG_TTL})
        # Only the order of the tokens matters to a bucket, so no test waits for the TTL.
        cluster.post("/v1/locks/release", {"handle": grant["handle"]})
        return int(grant["token"])

    def stored() -> Any:
        return json.load(s3.get_object(**OBJECT)["Body"])

    paused_s3.meta.events.register("before-send.s3", before_send)
    with ThreadPoolExecutor() as background:
        former = background.submit(code["deposit"], paused_s3, token(), FORMER)
        assert paused.wait(PATIENCE.get()), former
        try:
            code["deposit"](s3, token(), SUCCESSOR)
            written = stored()
        finally:
            woken.set()
    assert written["balance"] % SUCCESSOR == 0
    assert written["balance"] > 0
    if stored() != written:
        return True
    assert isinstance(former.exception(), PermissionError)
    return False


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(("number", "within"), PAUSES)
def test_a_paused_holder_neither_overwrites_nor_blocks_its_successor(
    single: Cluster, url: str, number: int, within: bool, exists: bool
) -> None:
    admin = connect(url, "admin")
    admin.delete_object(**OBJECT)
    if exists:
        admin.put_object(**OBJECT, Body=json.dumps({"fence": 0, "balance": SUCCESSOR}))
    assert not overwrites(single, url, RECIPE, number, within)


@pytest.mark.parametrize("part", [", **condition", 'content.get("fence", 0) > token'])
def test_without_either_check_a_paused_holder_overwrites_its_successor(
    single: Cluster, url: str, part: str
) -> None:
    connect(url, "admin").delete_object(**OBJECT)
    assert part in RECIPE
    unfenced = RECIPE.replace(part, "" if part.startswith(",") else "False")
    assert overwrites(single, url, unfenced, *PAUSES[-1])


def test_an_object_from_before_the_fence_takes_fields_of_any_name(url: str) -> None:
    code: dict[str, Any] = {}
    exec(RECIPE, code)
    s3 = connect(url)
    s3.put_object(Bucket="bank", Key="manifest.json", Body='{"rows": 5}')
    stored = code["store"](s3, "bank", "manifest.json", 7, key="reports/7-1.parquet")
    assert stored == {"rows": 5, "key": "reports/7-1.parquet", "fence": 7}
    with pytest.raises(PermissionError):
        code["store"](s3, "bank", "manifest.json", 6)
