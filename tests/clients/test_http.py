"""Locks over plain HTTP."""

import json
import subprocess
import time
from base64 import b64decode, b64encode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request
from uuid import uuid4

import pytest

from cluster import MEMBERS, Cluster, urlopen
from drivers import CLIENTS, PROGRAM, lock
from http_locks import DESCRIPTION, JSON, Pending
from inbox import eventually, now
from test_networks import balancer


def call(
    cluster: Cluster, verb: str, member: int = 0, headers: dict[str, str] | None = None, **body: Any
) -> Pending:
    return Pending(cluster.endpoints[member], verb, body, headers)


def basic(login: str) -> dict[str, str]:
    return {"Authorization": f"Basic {encoded(login)}"}


def encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def post(cluster: Cluster, path: str, body: Any, headers: dict[str, str]) -> tuple[int, Any]:
    """Makes a call in JSON that may fail."""
    data = json.dumps(body).encode()
    request = Request(cluster.endpoints[0] + path, data, {"Content-Type": JSON} | headers)
    try:
        with urlopen(request) as answer:
            return answer.status, json.load(answer)
    except HTTPError as refusal:
        return refusal.code, refusal.read().decode()


def record(cluster: Cluster, key: str) -> dict[str, Any]:
    """A record of once with its `lease`. It is empty if there is none."""
    for pair in cluster.post("/v3/kv/range", {"key": encoded(key)}).get("kvs", []):
        return dict(json.loads(b64decode(pair["value"])), lease=int(pair.get("lease", 0)))
    return {}


def errors(renewal: Pending) -> list[str | None]:
    return [hold.get("error") for hold in renewal.expect(200)["holds"]]


def test_a_handle_works_on_every_member_and_through_a_failover(cluster: Cluster) -> None:
    leader = cluster.leader()
    others = [member for member in range(MEMBERS) if member != leader]
    held = call(cluster, "acquire", leader, name="déploy", ttl_seconds=3600, owner="ci").expect(200)
    assert held["ttl_seconds"] == 3600
    assert cluster.holdfast("lock", "déploy", "--try", "--", "true").returncode == 75
    busy = call(cluster, "acquire", name="déploy", owner="ci").expect(409)
    assert (busy["holder"]["owner"], busy["holder"]["token"]) == ("ci", held["token"])
    sent_at = now()
    waiter = call(cluster, "acquire", others[0], name="déploy", wait_seconds=600, ttl_seconds=40)
    cluster.await_places("déploy", 2)
    queued_at = now()
    cluster.do("kill", member=leader)
    cluster.leader()
    for member in others:
        assert (
            call(cluster, "renew", member, handle=held["handle"]).expect(200)["token"]
            == held["token"]
        )
    # After a twentieth of its TTL, a grant comes with a renewal.
    time.sleep(2)
    waited = now() - queued_at
    call(cluster, "release", others[1], handle=held["handle"]).expect(200)
    successor = waiter.expect(200)
    assert waited < successor["valid_seconds"] - 38 < now() - sent_at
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


def test_a_removed_waiter_is_told_why_and_does_not_return(single: Cluster) -> None:
    def remove_waiter() -> None:
        single.await_places("deploy", 2)
        lock = single.post("/holdfast.v1.Locks/Get", {"name": encoded("deploy")})["lock"]
        token = lock["waiters"][0]["token"]
        removal = ["locks", "release", "deploy", "--token", token, "--reason=superseded"]
        single.holdfast(*removal).check_returncode()

    call(single, "acquire", name="deploy").expect(200)
    waiter = call(single, "acquire", name="deploy", wait_seconds=600)
    remove_waiter()
    poll = {"name": "deploy", "request_id": uuid4().hex, "keep_place_seconds": 60}
    call(single, "acquire", **poll).expect(409)
    remove_waiter()
    revision = single.post("/v3/kv/put", {"key": encoded("k")})["header"]["revision"]
    single.post("/v3/kv/compaction", {"revision": revision, "physical": True})
    for told in (waiter, call(single, "acquire", **poll)):
        answer = told.expect(410)
        assert (answer["error"], answer["cause"]) == ("lost", "forced")
        assert "superseded" in answer["message"]
    assert len(single.places("deploy")) == 1

    # A candidate's loop may take any other response than these for a reason to end.
    poll |= {"request_id": uuid4().hex, "value": "candidate"}
    waiter = call(single, "acquire", **poll, wait_seconds=600)
    remove_waiter()
    waiter.expect(503)
    call(single, "acquire", **poll).expect(409)
    remove_waiter()

    request = {"name": encoded("deploy"), "wait_ms": 600_000}
    with ThreadPoolExecutor() as pool:
        acquiring = pool.submit(post, single, "/holdfast.v1.Locks/Acquire", request, {})
        remove_waiter()
        assert "superseded" in acquiring.result()[1]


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


def test_a_kept_place_loses_its_grant_only_if_its_caller_has_hung_up(single: Cluster) -> None:
    def polling(name: str) -> dict[str, Any]:
        return {
            "name": name,
            "request_id": name * 32,
            "ttl_seconds": 600,
            "keep_place_seconds": 300,
        }

    holds = [call(single, "acquire", name=name).expect(200) for name in "ab"]
    call(single, "acquire", **polling("a")).expect(409)
    dead = call(single, "acquire", **polling("b"), wait_seconds=600)
    single.await_places("b", 2)
    dead.hang_up()
    for held in holds:
        call(single, "release", handle=held["handle"]).expect(200)
    call(single, "acquire", name="b", wait_seconds=100).expect(200)
    call(single, "acquire", name="a").expect(409)
    assert call(single, "acquire", **polling("a")).expect(200)["token"] == holds[1]["token"] + 1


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
        "value": [7, "x" * 1025],
        "once": ["", 7, "a\nb", "x" * 257],
        "attempts": [3],
        "retention_seconds": [60],
    }
    for field, values in wrong.items():
        for value in values:
            assert (
                field
                in call(single, "acquire", **{"name": "a", field: value}).expect(400)["message"]
            )
    assert "handle" in call(single, "renew", handle="null").expect(400)["message"]
    for field, value in [
        ("attempts", 0),
        ("attempts", "many"),
        ("retention_seconds", 0.5),
        ("shared", True),
        ("limit", 2),
        ("value", ""),
        ("name", "a.once"),
    ]:
        refused = call(single, "acquire", **{"name": "a", "once": "1", field: value})
        assert field in refused.expect(400)["message"]
    handle = f"{0:032}-1"
    for handles in (handle, [7], ["x"], [handle] * 257):
        assert "handles" in call(single, "renew", handles=handles).expect(400)["message"]
    call(single, "renew", handle=handle, handles=[handle]).expect(400)
    for field, value in [("result", "succeeded"), ("detail", "x"), ("keep_lock", True)]:
        refused = call(single, "release", **{"handle": handle, field: value})
        assert field in refused.expect(400)["message"]
    assert "request_id" in call(single, "cancel", name="a").expect(400)["message"]
    Pending(single.endpoints[0], "renew", b'{"handles": []}' + b" " * 2**20).expect(400)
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
        assert 'needs readwrite on the prefix "foreign/"' in denial["message"]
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


def test_one_request_renews_many_holds_and_answers_for_each(cluster: Cluster) -> None:
    def acquire(name: str, **terms: Any) -> Any:
        return call(cluster, "acquire", name=name, ttl_seconds=3600, **terms).expect(200)

    def entries() -> int:
        return int(cluster.post("/v3/maintenance/status", {}, cluster.leader())["raftIndex"])

    reused = str(uuid4())
    released = acquire("released", request_id=reused)
    call(cluster, "release", handle=released["handle"]).expect(200)
    ended = [released, acquire("deleted"), acquire("overwritten")]
    cluster.etcdctl("del", *cluster.places("deleted"))
    cluster.etcdctl("put", *cluster.places("overwritten"), "v")
    held = [acquire("released", request_id=reused), acquire("r", shared=True)]
    held += [acquire("s", limit=50) for _ in range(30)]
    handles = [hold["handle"] for hold in ended + held]
    for member in range(MEMBERS):
        before = entries()
        holds = call(cluster, "renew", member, handles=handles).expect(200)["holds"]
        assert entries() - before < len(held) / 2, "the holds share no entry"
        assert [hold["handle"] for hold in holds] == handles
        assert [hold.get("error") for hold in holds] == ["lost"] * 3 + [None] * len(held)
        for old, new in zip(held, holds[3:], strict=True):
            assert new | {"valid_seconds": 0} == old | {"valid_seconds": 0}
            assert new["valid_seconds"] >= 0.95 * 3600 - 0.001
    assert errors(call(cluster, "renew", handles=[])) == []
    assert errors(call(cluster, "renew", handles=handles[:1])) == ["lost"]
    longest = acquire("n" * 2048, once="i" * 256, retention_seconds=2**32 - 1)["handle"]
    assert errors(call(cluster, "renew", handles=[longest] * 256)) == [None] * 256


def test_a_renewal_of_many_extends_only_the_holds_that_it_names(single: Cluster) -> None:
    kept = call(single, "acquire", name="kept", ttl_seconds=12).expect(200)["handle"]
    terms = {"name": "left", "ttl_seconds": 12, "request_id": str(uuid4())}
    former = call(single, "acquire", **terms).expect(200)["handle"]
    call(single, "release", handle=former).expect(200)
    call(single, "acquire", **terms).expect(200)

    def has_the_later_hold_expired() -> bool:
        has_expired = not single.places("left")
        assert errors(call(single, "renew", handles=[former, kept])) == ["lost", None]
        return has_expired

    eventually("the hold that was not named has expired", has_the_later_hold_expired)


def test_a_renewal_of_many_checks_the_user_of_each() -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", "secret", "app/")
        cluster.add_user("other", "secret", "app/")
        app, other = basic("app:secret"), basic("other:secret")
        handles = [
            call(cluster, "acquire", headers=login, name=f"app/{number}").expect(200)["handle"]
            for number, login in enumerate([other, app])
        ]
        assert errors(call(cluster, "renew", headers=app, handles=handles)) == ["denied", None]
        for nobody in (None, basic("app:wrong"), {"Authorization": "Bearer x.1"}):
            for named in (handles, []):
                call(cluster, "renew", headers=nobody, handles=named).expect(401)
        cluster.etcdctl("user", "revoke-role", "other", "other")
        assert errors(call(cluster, "renew", headers=other, handles=handles)) == ["denied"] * 2


def test_once_can_be_repeated_at_any_member_without_a_further_attempt(cluster: Cluster) -> None:
    def start(member: int, **changed: Any) -> Pending:
        return call(cluster, "acquire", member, **terms | changed)

    terms = {"name": "job", "once": "1", "owner": "a", "ttl_seconds": 3600}
    terms["request_id"] = str(uuid4())
    grants = [start(member).expect(200) for member in range(MEMBERS)]
    ((handle, token, attempt),) = {(it["handle"], it["token"], it["attempt"]) for it in grants}
    started = record(cluster, "job.once/1")
    expected = {"state": "started", "attempt": 1, "owner": "a", "token": token, "lease": 0}
    assert (attempt, started) == (1, expected | {"started_ms": started["started_ms"]})
    assert cluster.etcdctl("get", "--prefix", "job/", "--print-value-only") == "holdfast:once\n"
    assert start(0, once="2").expect(409)["error"] == "busy"

    failure = {"handle": handle, "result": "failed", "detail": "鍵" * 100}
    call(cluster, "release", 1, **failure, keep_lock=True).expect(200)
    failed = record(cluster, "job.once/1")
    assert failed == started | {
        "state": "failed",
        "detail": "鍵" * 85,
        "ended_ms": failed["ended_ms"],
    }
    start(2).expect(410)
    call(cluster, "release", handle=handle, result="succeeded").expect(400)
    call(cluster, "renew", handle=handle).expect(200)
    for member in range(MEMBERS):
        call(cluster, "release", member, **failure).expect(200)
    assert (cluster.places("job"), record(cluster, "job.once/1")) == ([], failed)

    second = start(0, request_id=None).expect(200)
    assert (second["attempt"], second["crashed"]) == (2, None)
    call(cluster, "release", **failure).expect(200)
    assert record(cluster, "job.once/1")["state"] == "started"
    reserve = start(1, request_id=str(uuid4()), wait_seconds=600, keep_place_seconds=300)
    cluster.await_places("job", 2)
    for member in range(MEMBERS):
        call(cluster, "release", member, handle=second["handle"], result="succeeded").expect(200)
    done = reserve.expect(409)
    assert (done["error"], done["attempt"], cluster.places("job")) == ("done", 2, [])
    start(0, once="2").expect(200)
    assert start(2, wait_seconds=3600).expect(409)["error"] == "done"


def test_once_counts_an_attempt_without_a_result_as_crashed(single: Cluster) -> None:
    def start(**changed: Any) -> Pending:
        return call(single, "acquire", name="job", once="1", ttl_seconds=3600, **changed)

    call(single, "release", handle=start(owner="a").expect(200)["handle"]).expect(200)
    second = start().expect(200)
    assert second["crashed"] == {"attempt": 1, "owner": "a"}
    single.etcdctl("del", *single.places("job"))
    call(single, "release", handle=second["handle"], result="succeeded").expect(410)
    assert json.loads(single.holdfast("runs", "job", "1", "--json").stdout)["state"] == "crashed"
    assert start(attempts=2).expect(409)["error"] == "exhausted"
    for attempt, attempts in [(3, None), (4, "unlimited")]:
        grant = start(attempts=attempts).expect(200)
        assert grant["attempt"] == attempt
        call(single, "release", handle=grant["handle"], result="failed", detail="why").expect(200)
        assert "why" in start().expect(409)["message"]
    single.etcdctl("put", "job.once/1", "[]")
    assert (start().expect(409)["error"], single.places("job")) == ("unreadable", [])


def test_once_shares_a_name_with_the_command(cluster: Cluster, tmp_path: Path) -> None:
    def command(id: str, job: str) -> subprocess.Popen[str]:
        return cluster.spawn(PROGRAM, "lock", "job", "--once", id, "--", "sh", "-c", job)

    def start(id: str) -> Pending:
        return call(cluster, "acquire", name="job", once=id, ttl_seconds=3600, wait_seconds=600)

    for id, result, output in [("1", "succeeded", ""), ("2", "failed", "ran\n")]:
        handle = start(id).expect(200)["handle"]
        reserve = command(id, "echo ran")
        cluster.await_places("job", 2)
        call(cluster, "release", handle=handle, result=result).expect(200)
        assert (reserve.stdout.read(), reserve.wait()) == (output, 0)
        assert start(id).expect(409)["attempt"] == 1 + bool(output)

    end = tmp_path / "end"
    failing = command("3", f"echo; until [ -e {end} ]; do sleep 0.2; done; exit 3")
    assert failing.stdout.readline()
    waiter = start("3")
    cluster.await_places("job", 2)
    end.touch()
    assert (waiter.expect(200)["attempt"], failing.wait()) == (2, 3)


def test_a_record_lasts_through_the_work_and_then_for_its_retention(single: Cluster) -> None:
    def ttl(lease: int) -> int:
        return int(single.post("/v3/lease/timetolive", {"ID": lease}).get("grantedTTL", 0))

    terms = {"name": "job", "ttl_seconds": 3600, "retention_seconds": 600}
    handle = call(single, "acquire", **terms, once="1").expect(200)["handle"]
    started = record(single, "job.once/1")
    assert ttl(started["lease"]) == 600 + 2 * 3600

    def left() -> int:
        return int(single.post("/v3/lease/timetolive", {"ID": started["lease"]})["TTL"])

    eventually("the lease of the start has aged", lambda: left() < 600 + 2 * 3600 - 3)
    aged = left()
    eventually(
        "a renewal extends it",
        lambda: errors(call(single, "renew", handles=[handle])) == [None] and left() > aged,
    )
    single.post("/v3/lease/revoke", {"ID": started["lease"]})
    call(single, "renew", handle=handle).expect(200)
    restored = record(single, "job.once/1")
    assert restored == started | {name: restored[name] for name in ("started_ms", "lease")}
    assert ttl(restored["lease"]) == 600 + 2 * 3600
    call(single, "release", handle=handle, result="succeeded").expect(200)
    assert ttl(record(single, "job.once/1")["lease"]) == 600
    assert ttl(restored["lease"]) == 0

    crashed = call(single, "acquire", **terms, once="2").expect(200)["handle"]
    call(single, "release", handle=crashed).expect(200)
    terms["retention_seconds"] = 1
    for _ in range(2):
        grant = call(single, "acquire", **terms, once="3").expect(200)
        assert grant["attempt"] == 1
        call(single, "release", handle=grant["handle"], result="succeeded").expect(200)
        eventually("the record has expired", lambda: not record(single, "job.once/3"))
    assert record(single, "job.once/2")["state"] == "started"


def test_a_renewal_does_not_bring_back_a_cleared_failure(single: Cluster) -> None:
    terms = {"name": "job", "once": "1", "ttl_seconds": 3600, "retention_seconds": 600}
    handle = call(single, "acquire", **terms).expect(200)["handle"]
    call(single, "release", handle=handle, result="failed", keep_lock=True).expect(200)
    single.holdfast("runs", "job", "1", "--clear").check_returncode()
    call(single, "renew", handle=handle).expect(200)
    assert record(single, "job.once/1") == {}


@pytest.mark.parametrize("terms", [{}, {"retention_seconds": 600}])
def test_a_result_that_is_refused_keeps_its_lock(single: Cluster, terms: dict[str, int]) -> None:
    alarm = {"memberID": 1, "alarm": "NOSPACE"}
    grant = call(single, "acquire", name="job", once="1", ttl_seconds=3600, **terms).expect(200)
    result = {"handle": grant["handle"], "result": "succeeded"}
    single.post("/v3/maintenance/alarm", alarm | {"action": "ACTIVATE"})
    assert call(single, "release", **result).expect(503)["error"] == "no_space"
    call(single, "renew", handle=grant["handle"]).expect(200)
    single.post("/v3/maintenance/alarm", alarm | {"action": "DEACTIVATE"})
    call(single, "release", **result).expect(200)
    assert (record(single, "job.once/1")["state"], single.places("job")) == ("succeeded", [])


def test_a_cancelled_request_leaves_the_queue_and_uses_no_attempt(cluster: Cluster) -> None:
    terms = {"name": "job", "once": "1", "ttl_seconds": 3600, "keep_place_seconds": 300}
    holder = call(cluster, "acquire", name="job", ttl_seconds=3600).expect(200)
    granted, waiting = (terms | {"request_id": str(uuid4())} for _ in range(2))
    for request in (granted, waiting):
        call(cluster, "acquire", **request).expect(409)
    call(cluster, "release", handle=holder["handle"]).expect(200)
    for request, places in [(waiting, 1), (waiting, 1), (granted, 0), (granted, 0)]:
        call(cluster, "cancel", 1, **request).expect(200)
        assert len(cluster.places("job")) == places
    assert record(cluster, "job.once/1") == {}


@pytest.mark.parametrize("verb", ["release", "cancel"])
def test_only_the_field_unused_takes_a_start_back(cluster: Cluster, verb: str) -> None:
    def start_and_end(attempt: int, *, compacts: bool = False, **fields: Any) -> dict[str, Any]:
        terms = {"name": "job", "once": "1", "retention_seconds": 600, "request_id": str(uuid4())}
        grant = call(cluster, "acquire", **terms).expect(200)
        assert grant["attempt"] == attempt
        if compacts:
            revision = cluster.post("/v3/kv/put", {"key": encoded("k")})["header"]["revision"]
            cluster.etcdctl("compact", revision)
        request = terms if verb == "cancel" else {"handle": grant["handle"]}
        call(cluster, verb, 1, **request, **fields).expect(200)
        assert not cluster.places("job")
        return record(cluster, "job.once/1") | {"lease": None}

    assert start_and_end(1, unused=True) == {"lease": None}
    crashed = start_and_end(1)
    assert (crashed["state"], crashed["attempt"]) == ("started", 1)
    assert start_and_end(2, unused=True) == crashed
    assert start_and_end(2, compacts=True, unused=True)["attempt"] == 1
    history = cluster.holdfast("locks", "history", "job", "--json").stdout.splitlines()
    assert {json.loads(row)["end"] for row in history} == {"released"}


def test_a_release_can_report_a_loss(single: Cluster) -> None:
    def losses() -> list[str | None]:
        rows = single.holdfast("locks", "history", "a/b", "--json").stdout.splitlines()
        return [json.loads(row).get("loss") for row in rows]

    for fields in ({}, {"lost": "watchdog"}, {"lost": "unconfirmed"}):
        handle = call(single, "acquire", name="a/b").expect(200)["handle"]
        for wrong in ({"lost": "tired"}, {"unused": True}, {"lost": "watchdog", "unused": True}):
            call(single, "release", handle=handle, **wrong).expect(400)
        call(single, "release", handle=handle, **fields).expect(200)
        call(single, "release", handle=handle, lost="unconfirmed").expect(410)
    eventually("each is recorded", lambda: losses() == ["unconfirmed", "watchdog", None])


def test_once_needs_the_right_to_its_record() -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("narrow", "secret", "app/job/")
        cluster.add_user("app", "secret", "app/")
        cluster.add_user("other", "secret", "app/")
        terms = {"name": "app/job", "once": "1", "retention_seconds": 600}
        denial = call(cluster, "acquire", headers=basic("narrow:secret"), **terms).expect(403)
        assert "app/job.once/" in denial["message"]
        grant = call(cluster, "acquire", headers=basic("app:secret"), **terms).expect(200)
        result = {"handle": grant["handle"], "result": "succeeded"}
        call(cluster, "release", headers=basic("other:secret"), **result).expect(403)
        call(cluster, "release", headers=basic("app:secret"), **result).expect(200)


def test_candidates_have_their_values_and_receive_a_transfer(single: Cluster) -> None:
    def leader() -> str:
        answer = single.post("/holdfast.v1.Elections/Candidates", {"name": encoded("e")})
        return b64decode(answer["leader"]["value"]).decode()

    terms = {"name": "e", "ttl_seconds": 3600, "keep_place_seconds": 300}
    first, second, third = (terms | {"value": it, "request_id": str(uuid4())} for it in "abc")
    handle = call(single, "acquire", **first).expect(200)["handle"]
    assert leader() == "a"
    yielding = call(single, "acquire", **second, wait_seconds=3600)
    single.await_places("e", 2)
    assert call(single, "acquire", **third).expect(409)["asked"] is None
    transfer = single.spawn(PROGRAM, "elections", "transfer", "e", "--to", "c", "--wait", "10m")
    asked = yielding.expect(409)["asked"]
    assert asked["reason"].startswith("holdfast elections transfer")
    call(single, "cancel", **second).expect(200)

    def is_asked() -> bool:
        return bool(call(single, "renew", handles=[handle]).expect(200)["holds"][0]["asked"])

    eventually("the leader is asked", is_asked)
    assert single.post("/holdfast.v1.Locks/Get", {"name": encoded("e")})["lock"]["holder"]["asked"][
        "told"
    ]
    call(single, "release", handle=handle).expect(200)
    assert (transfer.wait(), leader()) == (0, "c")


def test_a_label_appears_with_its_holder(single: Cluster) -> None:
    def holder(name: str) -> tuple[str, str]:
        place = single.post("/holdfast.v1.Locks/Get", {"name": encoded(name)})["lock"]["holder"]
        return place["label"], place["kind"]

    label, longest = 'order "7"\n\x1b[2J', "é" * 128
    for kind, fields in (("LOCK", {}), ("ELECTION", {"value": "v"}), ("ONCE", {"once": "1"})):
        call(single, "acquire", name=kind, label=label, **fields).expect(200)
        assert holder(kind) == (label, f"KIND_{kind}")
        for wait in (0, 0.001):
            busy = call(single, "acquire", name=kind, label="w", wait_seconds=wait, **fields)
            problem = busy.expect(409)
            assert problem["holder"]["label"] == label
            assert problem["message"].isprintable()
    for kind, value in (("lock", "v"), ("election", None)):
        call(single, "acquire", name=kind, label=label, kind=kind, value=value).expect(200)
        assert holder(kind) == (label, f"KIND_{kind.upper()}")
    refusal = call(single, "acquire", name="a", label=longest + "x").expect(400)
    assert "label" in refusal["message"]
    call(single, "acquire", name="a", label=longest).expect(200)
    assert holder("a") == (longest, "KIND_LOCK")

    campaign, terms = "/holdfast.v1.Elections/Campaign", {"name": encoded("e"), "wait_ms": 0}
    status, text = post(single, campaign, terms | {"label": longest + "x"}, {})
    assert (status, "label" in text) == (400, True), text
    assert single.post(campaign, terms | {"label": label})["elected"]
    assert holder("e") == (label, "KIND_ELECTION")
    assert single.post(campaign, terms | {"label": longest})["leader"]["label"] == label
    assert call(single, "acquire", name="e").expect(409)["holder"]["label"] == label


def test_the_json_routes_accept_a_password_but_not_from_other_sites() -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", "sé:cret", "app/")
        app, pair = basic("app:sé:cret"), {"key": encoded("app/k"), "value": encoded("v")}
        for headers, text in [
            (basic("app:wrong"), "the user or the password is wrong"),
            (basic("nobody:x"), "the user or the password is wrong"),
            (app | {"Content-Type": "text/plain"}, "Content-Type"),
            ({"Authorization": f"voucher:YXBw:{'A' * 43}"}, "invalid auth token"),
        ]:
            status, answer = post(cluster, "/v3/kv/put", pair, headers)
            assert (status, text in answer) == (401, True), answer
        assert post(cluster, "/v3/kv/put", pair, app | {"Origin": "http://other.test"})[0] == 403
        assert "kvs" not in post(cluster, "/v3/kv/range", pair, app)[1]
        assert post(cluster, "/v3/kv/put", {"key": encoded("foreign")}, app)[0] == 403

        grant = call(cluster, "acquire", headers=app, name="app/e", value="here").expect(200)
        fenced = app | {"holdfast-fence": f"app/e={grant['token']}"}
        assert post(cluster, "/v3/kv/put", pair, fenced)[0] == 200
        assert post(cluster, "/v3/kv/range", pair, app)[1]["kvs"][0]["value"] == pair["value"]
        election = ("/holdfast.v1.Elections/Candidates", {"name": encoded("app/e")})
        assert post(cluster, *election, app)[1]["leader"]["value"] == encoded("here")
        assert post(cluster, *election, app | {"Origin": "http://other.test"})[0] == 403
        call(cluster, "release", headers=app, handle=grant["handle"]).expect(200)
        assert "stale fencing token" in post(cluster, "/v3/kv/deleterange", pair, fenced)[1]

        # The password of a proxy disturbs neither a login nor its token.
        proxy, login = basic("proxy:x"), {"name": "app", "password": "sé:cret"}
        token = post(cluster, "/v3/auth/authenticate", login, proxy)[1]["token"]
        assert post(cluster, "/v3/kv/put", pair, proxy | {"Grpc-Metadata-Token": token})[0] == 200
        cluster.holdfast("user", "passwd", "app:new", "--keep-old=1h").check_returncode()
        for valid in (app, basic("app:new")):
            assert post(cluster, "/v3/kv/put", pair, valid)[0] == 200
        cluster.etcdctl("user", "delete", "app")
        assert post(cluster, "/v3/kv/put", pair, basic("app:new"))[0] == 401
