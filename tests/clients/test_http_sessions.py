"""Sessions over HTTP: Channels/Listen and Channels/Send."""

import itertools
import json
import ssl
import time
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import pytest

from balancers import KINDS, PrintedProxy
from cluster import Cluster, await_listener, free_port
from http_locks import JSON
from http_streams import Call, Follower, Session, decoded, encoded, want
from inbox import eventually

# Seconds for which a hold must keep others waiting before its session is notified.
BLOCKING_AFTER = 10


def remove(cluster: Cluster, name: str, token: str) -> None:
    removal = ["locks", "release", name, "--token", token, "--reason=it is stuck"]
    cluster.holdfast(*removal).check_returncode()


def log_in(cluster: Cluster, name: str) -> str:
    return str(cluster.post("/v3/auth/authenticate", {"name": name, "password": "secret"})["token"])


@pytest.mark.quick
def test_one_call_has_the_news_of_all_holds_and_waits(cluster: Cluster) -> None:
    first, second = Session(cluster.endpoints), Session(cluster.endpoints[::-1])
    held = first.enter(1, want("b"))
    second.enter(1, want("c"))
    second.enter(2, want("a"), want("b"), answer="queued")
    for _ in cluster.endpoints:
        second.send(*({"explain": {"id": it}} for it in (1, 3, 2)))
        obstacle = second.expect("explained")
        assert (obstacle["id"], decoded(obstacle["name"]), obstacle["position"]) == ("2", "b", "1")
        assert (obstacle["holder"]["token"], obstacle["holder"]["owner"]) == (held["token"], "me")

    asking = {"name": encoded("b"), "reason": "please"}
    assert cluster.post("/holdfast.v1.Locks/RequestRelease", asking)["told"]
    assert first.expect("asked") == {"id": "1", "reason": "please"}
    remove(cluster, "b", held["token"])
    lost = first.expect("lost")
    assert lost["cause"] == "FORCED"
    assert "it is stuck" in lost["reason"]
    assert len(second.expect("granted")["places"]) == 2

    second.send({"ping": {"id": 7}})
    assert second.expect("renewed") == {"ping_id": "7"}
    second.send({"close": {}})
    second.expect("closed")
    assert not cluster.places("c")


def test_a_repeated_send_has_no_further_effect_and_a_wrong_one_none(cluster: Cluster) -> None:
    session = Session(cluster.endpoints)
    enter, leave = {"enter": {"id": 1, "wants": [want("a")]}}, {"leave": {"id": 1}}
    session.send(enter)
    session.expect("granted")
    session.leave(1)
    ping = {"ping": {"id": 1}}
    other = session.channel[:-1] + ("1" if session.channel[-1] == "0" else "0")
    for _ in cluster.endpoints * 2:
        assert session.post(offset=0, commands=[enter, leave]) == (200, {})
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"offset": 3, "commands": [enter]}, "BAD_REQUEST"),
        ({"offset": 2, "commands": [ping] * 1025}, "BAD_REQUEST"),
        ({"channel": "mine"}, "BAD_REQUEST"),
        ({"channel": other, "offset": 2, "commands": [enter]}, "SUPERSEDED"),
    ]
    for body, reason in wrong:
        assert [session.post(**body)[1]["reason"] for _ in cluster.endpoints] == [reason] * 3
    assert session.post(offset=1, commands=[leave, ping]) == (200, {})
    session.expect("renewed")
    assert not cluster.places("a")


def test_a_session_continues_at_another_member(cluster: Cluster) -> None:
    holder, session = Session(cluster.endpoints[1:]), Session(cluster.endpoints)
    holder.enter(1, want("a"))
    session.enter(1, want("b"))
    session.enter(2, want("a"), answer="queued")
    removed = session.enter(3, want("a"), answer="queued")
    remove(cluster, "a", removed["token"])
    cluster.do("kill", member=0)
    cluster.leader()
    again = Session(cluster.endpoints[1:], lease=session.lease, epoch=2, granted=[1])
    assert again.attached["granted"] == ["1"]
    queued, lost = again.reported
    assert (queued["queued"]["id"], lost["lost"]["id"], lost["lost"]["cause"]) == (
        "2",
        "3",
        "FORCED",
    )
    probe = Call(cluster.endpoints[1], "Channels/Send", {"channel": session.channel, "probe": True})
    assert probe.status == 503
    Session(cluster.endpoints[1:], lease=holder.lease, epoch=2).leave(1)
    assert again.expect("granted")["id"] == "2"


def test_a_listener_can_ask_for_the_default_ttl_heartbeats_and_moves() -> None:
    with Cluster("--holdfast-default-session-ttl=60s") as cluster:
        metadata: dict[str, Any] = {"default_ttl": "1", "heartbeat": "true", "can_move": "1"}
        call = Call(cluster.endpoints[0], "Channels/Listen", {"open": {}}, **metadata)
        first = call.result()
        assert first["responses"][0]["attached"]["ttl_seconds"] == "60"
        enters = [{"enter": {"id": it, "wants": [want("a")]}} for it in (1, 2)]
        for body in ({"commands": enters}, {"probe": True}):
            cluster.post("/holdfast.v1.Channels/Send", {"channel": first["channel"]} | body, 1)
        while {} not in call.result()["responses"]:
            pass
        cluster.do("stop", member=0)
        while not any("move" in it for it in call.result()["responses"]):
            pass
        assert call.error()["code"] == 14


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_sessions_and_followers_work_through_a_proxy(
    kind: str, is_secure: bool, tmp_path: Path
) -> None:
    with Cluster(flags=[], init=["app/"]) if is_secure else Cluster() as cluster:
        ports, ca = [free_port(), free_port()], cluster.state.get("ca")
        proxy = PrintedProxy(kind, cluster.endpoints, ports, ca)
        cluster.spawn(*proxy.prepare(tmp_path))
        await_listener(ports[0])
        url = f"http://127.0.0.1:{ports[1]}" if kind == "nginx" and not ca else proxy.url
        tls, token = None, ""
        if ca:
            tls = ssl.create_default_context(cafile=ca)
            login = {"name": cluster.state["user"], "password": cluster.state["password"]}
            token = post(url, "/v3/auth/authenticate", login, tls)["token"]

        follower = Follower(election=encoded("app/a")).connect(url, token, tls)
        first, dead, last = (Session([url], token, tls) for _ in range(3))
        first.enter(1, want("app/a", value="first"))
        dead.enter(1, want("app/a", value="dead"), answer="queued")
        last.enter(1, want("app/a", value="last"), answer="queued")
        for number in range(1, 7):
            last.send({"ping": {"id": number}})
            last.expect("renewed")
        dead.call.hang_up()
        eventually("the channel has ended", lambda: dead.post()[0] == 409)
        first.leave(1)
        # Its TTL is far longer than the test's patience.
        last.expect("granted")
        while follower.leader != "last":
            follower.update()


def post(url: str, path: str, body: Any, tls: ssl.SSLContext, **headers: str) -> Any:
    request = Request(url + path, json.dumps(body).encode(), {"Content-Type": JSON} | headers)
    with build_opener(ProxyHandler({}), HTTPSHandler(context=tls)).open(request) as response:
        return json.load(response)


def test_a_certificate_logs_in_on_etcds_routes_only_if_the_client_names_its_cluster() -> None:
    with Cluster("--bcrypt-cost=4", members=1, client_certificates=True) as cluster:
        url, tls = cluster.endpoints[0], ssl.create_default_context(cafile=cluster.state["ca"])
        tls.load_cert_chain(cluster.state["cert"], cluster.state["key"])
        # The certificate has the name of this user.
        cluster.etcdctl("user", "add", "root:secret")
        cluster.etcdctl("user", "grant-role", "root", "root")
        cluster.etcdctl("auth", "enable")
        Session([url], tls=tls).enter(1, want("app/a"))

        def put(**headers: str) -> Any:
            return post(url, "/v3/kv/put", {"key": encoded("k")}, tls, **headers)

        with pytest.raises(HTTPError) as refusal:
            put()
        assert b"CommonName" in refusal.value.read()
        with pytest.raises(HTTPError) as refusal:
            put(**{"holdfast-cluster": "?"})
        assert put(**{"holdfast-cluster": refusal.value.headers["holdfast-cluster"]})["header"]


def test_a_session_has_the_rights_of_its_listener() -> None:
    with Cluster("--bcrypt-cost=4", auth=True) as cluster:
        for name in ("app", "other"):
            cluster.add_user(name, "secret", "app/")
        for url in cluster.endpoints:
            for login in ("", "x.1", f"Basic {encoded('app:secret')}"):
                refused = Call(url, "Channels/Listen", {"open": {}}, login)
                assert refused.status == 401
            assert "needs a token" in refused.error()["message"]
        session = Session(cluster.endpoints, log_in(cluster, "app"))
        assert session.enter(1, want("foreign"), answer="refused")["reason"] == "PERMISSION_DENIED"
        session.enter(2, want("app/a"))
        session.enter(3, want("app/a"), answer="queued")
        attach = {"attach": {"lease": session.lease, "epoch": 2}}
        theft = Call(cluster.endpoints[0], "Channels/Listen", attach, log_in(cluster, "other"))
        assert theft.error()["reason"] == "PERMISSION_DENIED"

        assert session.explain(3)["holder"]["user"] == "app"
        cluster.etcdctl("user", "revoke-role", "app", "app")
        assert "holder" not in session.explain(3)
        session.send({"ping": {"id": 1}})
        assert session.call.error()["reason"] == "PERMISSION_DENIED"


def test_a_hold_that_keeps_others_waiting_is_notified_once(cluster: Cluster) -> None:
    holder, waiter = Session(cluster.endpoints), Session(cluster.endpoints[::-1])
    notices: list[Any] = []
    pings = itertools.count(1)

    def renew() -> int:
        holder.send({"ping": {"id": next(pings)}})
        while "renewed" not in (response := holder.next()):
            notices.append(response["blocking"])
        return len(notices)

    for number, name in enumerate(("awaited", "given-up", "unwanted"), start=1):
        holder.enter(number, want(name, value="v"), kind="KIND_LOCK")
    holder.enter(4, want("election"), kind="KIND_ELECTION")
    waiter.enter(1, want("election"), answer="queued", kind="KIND_ELECTION")
    waiter.enter(2, want("awaited"), answer="queued", label="patient")
    assert renew() == renew() == 0
    # Only together have these two waited for long enough.
    for number in (3, 4):
        waiter.enter(number, want("given-up"), answer="queued", label=f"hasty-{number}")
        time.sleep(0.6 * BLOCKING_AFTER)
        waiter.leave(number)

    eventually("both holds are notified", lambda: renew() >= 2)
    assert renew() == renew() == 2
    assert all(int(it["waited_ms"]) >= 1000 * BLOCKING_AFTER for it in notices)
    assert sorted(
        (it["id"], decoded(it["name"]), it.get("waiting"), it.get("gave_up"), it["waiter"]["label"])
        for it in notices
    ) == [("1", "awaited", "1", None, "patient"), ("2", "given-up", None, "2", "hasty-4")]


def test_waiters_share_their_commits_and_a_hand_over_takes_one(single: Cluster) -> None:
    def entries() -> int:
        return int(single.post("/v3/maintenance/status", {})["raftIndex"])

    session, waiters = Session(single.endpoints), 1000
    session.enter(1, want("a"))
    session.send(*({"enter": {"id": it + 2, "wants": [want("a")]}} for it in range(waiters)))
    assert all(session.expect("queued") for _ in range(waiters))
    session.send(*({"explain": {"id": it + 2}} for it in range(waiters)))
    assert all(session.expect("explained")["holder"] for _ in range(waiters))
    before, hand_overs = entries(), 100
    for number in range(1, hand_overs + 1):
        session.send({"leave": {"id": number}})
        assert {*session.next(), *session.next()} == {"left", "granted"}
    # The leader also writes a few entries for the passing of time.
    assert entries() - before < 2 * hand_overs
