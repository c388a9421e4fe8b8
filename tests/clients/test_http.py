"""Locks over plain HTTP."""

import json
import subprocess
from base64 import b64encode
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request
from uuid import uuid4

import pytest

from cluster import MEMBERS, Cluster, urlopen
from drivers import CLIENTS, ROOT, lock
from http_locks import DESCRIPTION, JSON, Pending
from inbox import now
from test_networks import balancer


def call(
    cluster: Cluster, verb: str, member: int = 0, headers: dict[str, str] | None = None, **body: Any
) -> Pending:
    return Pending(cluster.endpoints[member], verb, body, headers)


def test_a_handle_works_on_every_member_and_through_a_failover(cluster: Cluster) -> None:
    leader = cluster.leader()
    others = [member for member in range(MEMBERS) if member != leader]
    held = call(cluster, "acquire", leader, name="déploy", ttl_seconds=3600, owner="ci").expect(200)
    assert held["ttl_seconds"] == 3600
    assert cluster.holdfast("lock", "déploy", "--try", "--", "true").returncode == 75
    busy = call(cluster, "acquire", name="déploy", owner="ci").expect(409)
    assert (busy["holder"]["owner"], busy["holder"]["token"]) == ("ci", held["token"])
    sent_at, waiter = now(), call(cluster, "acquire", others[0], name="déploy", wait_seconds=600)
    cluster.await_places("déploy", 2)
    queued_at = now()
    cluster.do("kill", member=leader)
    cluster.leader()
    for member in others:
        assert (
            call(cluster, "renew", member, handle=held["handle"]).expect(200)["token"]
            == held["token"]
        )
    waited = now() - queued_at
    call(cluster, "release", others[1], handle=held["handle"]).expect(200)
    successor = waiter.expect(200)
    assert waited < successor["valid_seconds"] - 57 < now() - sent_at
    for verb in ("renew", "release"):
        call(cluster, verb, others[0], handle=held["handle"]).expect(410)
    cluster.do("kill", member=others[1])
    call(cluster, "renew", others[0], handle=successor["handle"]).expect(503)


def test_requests_are_counted_by_their_result(single: Cluster) -> None:
    def metric(name: str) -> int:
        with urlopen(f"{single.endpoints[0]}/metrics") as page:
            samples = dict(line.rsplit(" ", 1) for line in page.read().decode().splitlines())
        return int(samples[f"holdfast_http_lock_{name}"])

    def requests(verb: str, result: str) -> int:
        return metric(f'requests_total{{result="{result}",verb="{verb}"}}')

    held = call(single, "acquire", name="a").expect(200)
    call(single, "acquire", name="a").expect(409)
    waiter = call(single, "acquire", name="a", wait_seconds=600)
    single.await_places("a", 2)
    assert metric("waiters") >= 1
    waiter.hang_up()
    single.await_places("a", 1)
    call(single, "release", handle=held["handle"]).expect(200)
    call(single, "renew", handle=held["handle"]).expect(410)
    single.post("/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE"})
    assert "holdfast usage" in call(single, "acquire", name="b").expect(503)["message"]
    for result in ("ok", "busy", "cancelled", "no_space"):
        assert requests("acquire", result) == 1, result
    assert (requests("renew", "lost"), requests("renew", "ok")) == (1, 0)


def test_renew_checks_the_place(single: Cluster) -> None:
    for remove in (["del"], ["put"], ["lease"]):
        held = call(single, "acquire", name=remove[0]).expect(200)
        (key,) = single.places(remove[0])
        lease = key.split("/")[1].split(".")[0]
        assert lease not in held["handle"]
        call(single, "renew", handle=f"{lease:0>32}-{held['token']}").expect(410)
        single.etcdctl(
            *remove, *{"del": [key], "put": [key, "v"], "lease": ["revoke", lease]}[remove[0]]
        )
        call(single, "renew", handle=held["handle"]).expect(410)


def test_a_waiter_outlasts_its_own_ttl_and_a_silent_holder(single: Cluster) -> None:
    sent_at, held = now(), call(single, "acquire", name="a", ttl_seconds=9).expect(200)
    assert (
        call(single, "acquire", name="a", ttl_seconds=1, wait_seconds=60).expect(200)["ttl_seconds"]
        < 9
    )
    assert now() > sent_at + held["valid_seconds"]
    call(single, "renew", handle=held["handle"]).expect(410)


def test_shared_limit_and_weight(single: Cluster) -> None:
    for terms, status in [({"shared": True}, 200), ({"shared": True}, 200), ({}, 409)]:
        call(single, "acquire", name="r", **terms).expect(status)
    answers = [call(single, "acquire", name="s", limit=3, weight=it).answer() for it in (2, 2, 1)]
    assert [(status, body.get("slot")) for status, body in answers] == [
        (200, 0),
        (409, None),
        (200, 1),
    ]


def test_a_repeated_request_finds_its_hold_or_its_place(cluster: Cluster) -> None:
    terms = {"name": "a", "request_id": str(uuid4())}
    (handle,) = {
        call(cluster, "acquire", it, **terms).expect(200)["handle"] for it in range(MEMBERS)
    }
    for member in range(MEMBERS):
        call(cluster, "acquire", member, **terms).hang_up()
    call(cluster, "acquire", **terms, owner="another worker").expect(409)
    polling = {"name": "a", "request_id": str(uuid4()), "keep_place_seconds": 60}
    assert call(cluster, "acquire", 0, **polling).expect(409)["ahead"] == 1
    later = cluster.connect(CLIENTS[0]).acquire(lock("a"))
    cluster.await_places("a", 3)
    assert call(cluster, "acquire", 1, **polling, wait_seconds=0.1).expect(409)["ahead"] == 1
    call(cluster, "release", handle=handle).expect(200)
    call(
        cluster, "release", handle=call(cluster, "acquire", 2, **polling).expect(200)["handle"]
    ).expect(200)
    later.release().succeeds()
    # The same id starts a new hold now, which the old handle does not reach.
    again = call(cluster, "acquire", **terms, wait_seconds=60).expect(200)
    call(cluster, "release", handle=handle).expect(410)
    call(cluster, "renew", handle=again["handle"]).expect(200)


def test_a_caller_that_is_gone_blocks_no_queue(single: Cluster) -> None:
    terms = {"name": "a", "ttl_seconds": 3600}
    call(single, "acquire", **terms).expect(200)
    call(single, "acquire", **terms, wait_seconds=0.1).expect(409)
    assert len(single.places("a")) == 1
    waiter = call(single, "acquire", **terms, wait_seconds=3600)
    single.await_places("a", 2)
    waiter.hang_up()
    call(single, "acquire", **terms, request_id=str(uuid4()), keep_place_seconds=0.5).expect(409)
    single.await_places("a", 1)
    assert single.etcdctl("lease", "list").startswith("found 1 lease")


@pytest.mark.parametrize("leads", [True, False])
def test_a_member_that_stops_leaves_only_kept_places(cluster: Cluster, leads: bool) -> None:
    member = (cluster.leader() + (not leads)) % MEMBERS
    other = (member + 1) % MEMBERS
    terms = {"name": "a", "ttl_seconds": 3600, "wait_seconds": 600}
    keeping = terms | {"request_id": str(uuid4()), "keep_place_seconds": 300}
    held = call(cluster, "acquire", member, **terms).expect(200)
    waiters = [call(cluster, "acquire", member, **keeping)]
    cluster.await_places("a", 2)
    lasting = cluster.places("a")
    waiters.append(call(cluster, "acquire", member, **terms))
    waiters.append(call(cluster, "acquire", member, **terms, request_id=str(uuid4())))
    cluster.await_places("a", 4)
    cluster.do("stop", member=member)
    for waiter in waiters:
        waiter.expect(503)
    assert cluster.places("a") == lasting
    call(cluster, "release", other, handle=held["handle"]).expect(200)
    assert call(cluster, "acquire", other, **keeping).expect(200)["token"] == held["token"] + 1


def test_a_waiter_that_hangs_up_behind_haproxy_leaves_the_queue(
    cluster: Cluster, tmp_path: Path
) -> None:
    url = balancer(cluster, "haproxy", tmp_path)
    terms = {"name": "a", "ttl_seconds": 3600, "wait_seconds": 600}
    held = Pending(url, "acquire", terms).expect(200)
    waiter = Pending(url, "acquire", terms)
    cluster.await_places("a", 2)
    waiter.hang_up()
    hung_up_at = now()
    cluster.await_places("a", 1)
    assert now() - hung_up_at < 50, "only the proxy's time limit of a minute has ended the call"
    Pending(url, "renew", {"handle": held["handle"]}).expect(200)


def test_a_request_for_another_cluster_gets_no_200(single: Cluster) -> None:
    headers = {"holdfast-cluster": "1-1", "Content-Type": JSON}
    call(single, "acquire", headers=headers, name="a").expect(503)
    with pytest.raises(HTTPError) as refusal:
        urlopen(Request(f"{single.endpoints[0]}/v3/kv/put", b'{"key": "aw=="}', headers))
    assert refusal.value.code == 503
    headers["holdfast-cluster"] = refusal.value.headers["holdfast-cluster"]
    assert call(single, "acquire", headers=headers, name="a").expect(200)["token"] == 2


def test_a_wrong_field_is_named(single: Cluster) -> None:
    wrong = {
        "ttl": [60],
        "name": ["", 7, None, "x" * 3000],
        "ttl_seconds": [0, -1, 1.5, "60", 1e30],
        "wait_seconds": [-1, 3601, True],
        "shared": ["yes"],
        "limit": [0],
        "weight": [2],
        "request_id": ["1"],
        "keep_place_seconds": [5],
    }
    for field, values in wrong.items():
        for value in values:
            assert (
                field
                in call(single, "acquire", **{"name": "a", field: value}).expect(400)["message"]
            )
    assert "handle" in call(single, "renew", handle="null").expect(400)["message"]
    for body in (b"", b"[]", b"{}", b'{"name":"a"}{}', b'{"name":"a","name":"b"}', b" " * 20_000):
        Pending(single.endpoints[0], "acquire", body).expect(400)
    call(single, "acquire", headers={"Content-Type": "text/plain"}, name="a").expect(415)
    call(single, "acquire", headers={"Origin": "http://other.test"}, name="a").expect(403)
    with pytest.raises(HTTPError) as refusal:
        urlopen(
            Request(
                f"{single.endpoints[0]}/holdfast.v1.Locks/Acquire",
                b'{"name":"deploy"}',
                {"Content-Type": JSON},
            )
        )
    assert b"/v1/locks/acquire" in refusal.value.read()
    assert not single.etcdctl("get", "--prefix", "")
    assert json.load(urlopen(f"{single.endpoints[0]}/v1/openapi.json")) == DESCRIPTION


def test_a_handle_belongs_to_its_user() -> None:
    def basic(login: str) -> dict[str, str]:
        return {"Authorization": f"Basic {b64encode(login.encode()).decode()}"}

    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", "sécret", "app/")
        cluster.add_user("other", "secret", "app/")
        app, other, terms = (
            basic("app:sécret"),
            basic("other:secret"),
            {"name": "app/a", "request_id": str(uuid4())},
        )
        for nobody in (None, basic("app:wrong"), {"Authorization": "Bearer x.1"}):
            call(cluster, "acquire", headers=nobody, **terms).expect(401)
        denial = call(cluster, "acquire", headers=app, name="foreign").expect(403)
        assert "needs readwrite" in denial["message"]
        handle = call(cluster, "acquire", headers=app, **terms).expect(200)["handle"]
        call(cluster, "acquire", headers=other, **terms).expect(409)
        for verb in ("renew", "release"):
            call(cluster, verb, headers=other, handle=handle).expect(403)
        token = cluster.post("/v3/auth/authenticate", {"name": "app", "password": "sécret"})[
            "token"
        ]
        call(cluster, "renew", headers={"Authorization": f"Bearer {token}"}, handle=handle).expect(
            200
        )
        cluster.etcdctl("user", "revoke-role", "app", "app")
        call(cluster, "renew", headers=app, handle=handle).expect(403)
        cluster.etcdctl("user", "delete", "app")
        call(cluster, "renew", headers=app, handle=handle).expect(401)


EXAMPLES = [("bash", "with-lock.sh"), ("node", "with-lock.mjs")]


@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_logs_in_and_reports_only_a_busy_lock_as_busy(example: tuple[str, str]) -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True, tls=True) as cluster:
        password, authority = 'a "sé:cret\\', cluster.state["ca"]
        cluster.add_user("app", password, "app/")
        wrapper = (example[0], ROOT / "clients/http" / example[1])
        settings = {
            "HOLDFAST_URL": cluster.endpoints[0],
            "HOLDFAST_LOGIN": f"app:{password}",
            "WAIT": "0",
            "CURL_CA_BUNDLE": authority,
            "NODE_EXTRA_CA_CERTS": authority,
        }

        def code(*words: object, **changed: str) -> int:
            return cluster.spawn(*wrapper, *words, **settings | changed).wait()

        assert code("app/a", "true") == 0
        assert code("app/a", *wrapper, "app/a", "true") == 75
        assert code("foreign", "true") == code("app/a", "true", HOLDFAST_LOGIN="app:wrong") == 1


@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_stops_its_work_when_a_renewal_fails(
    single: Cluster, example: tuple[str, str]
) -> None:
    (proxy,) = single.proxies()

    def start(name: str, job: str) -> subprocess.Popen[str]:
        script = ROOT / "clients/http" / example[1]
        return single.spawn(
            example[0], script, name, "sh", "-c", job, HOLDFAST_URL=proxy.url, TTL="12"
        )

    short = start("short", "echo $HOLDFAST_TOKEN; exit 3")
    assert (int(short.stdout.read()), short.wait(), single.places("short")) == (2, 3, [])
    for name, fault in (
        ("taken", lambda: single.etcdctl("del", "--prefix", "taken")),
        ("cut", proxy.cut),
    ):
        wrapper = start(name, "echo started; sleep 600; echo continued")
        assert wrapper.stdout.readline() == "started\n"
        fault()
        # The output ends only when all processes of the job have.
        assert (wrapper.stdout.read(), wrapper.wait()) == ("", 74)
    assert single.places("cut"), "the lock has expired before the work was stopped"
