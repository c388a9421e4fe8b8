"""The search for a session's next stream: races, hedging, backoff and logins."""

import time
from collections import defaultdict
from typing import Any

import pytest

from drivers import LISTED_ORDER, MULTIPLEXING_CLIENTS, Call, lock
from inbox import eventually, patience
from scene import SILENCE, UNTIL, Scene
from scripted import NO_LEADER, SUPERSEDED, Stream

# Seconds. Nothing announces that a client has ignored a message, or has begun a pause.
QUIET = 0.5
# No attempt is abandoned at this age, but the pauses of its search are the longest.
SLOW = 40
# A pause is as long as the search has lasted, less a jitter of up to a quarter.
LEAST_GROWTH = 0.7
LONGEST_PAUSE = 20
LONGEST_RETURN_PAUSE = 36


def race(scene: Scene) -> tuple[Call, Any, list[Stream]]:
    """A waiter, its Enter, and two unanswered Attaches, which were sent `SLOW` seconds apart."""
    scene.connect()
    waiting, enter = scene.wait("a", token=5)
    first = scene.interrupt()
    scene.jump(SLOW)
    return waiting, enter, [first, scene.server.accept_racer()]


def test_a_late_stream_serves_until_an_attempt_is_connected(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    scene.strand()
    scene.server.renews = False
    ping = scene.ping()
    scene.jump(SILENCE)
    scene.await_lateness()
    scene.server.renews = True
    scene.stream.send("renewed", ping_id=ping.id)
    scene.settle()
    assert scene.driver.result("status")
    assert held.valid()
    scene.driver.run("set_endpoints", value=scene.server.endpoints[0])
    assert scene.interrupt().first.epoch == 2, "an attempt that was not connected has raised it"


@pytest.mark.parametrize("winner", [0, 1], ids=["slow", "hedged"])
def test_any_racer_wins_and_validity_counts_from_the_first(scene: Scene, winner: int) -> None:
    waiting, enter, racers = race(scene)
    first, stream, loser = racers[0], racers[winner], racers[1 - winner]
    assert stream.endpoint != loser.endpoint
    scene.server.renews = False
    loser.send("move", stopping=True)
    time.sleep(QUIET)
    stream.grant(enter, token=5)
    stream.attached()
    waiting.granted()
    eventually("the loser is dropped", loser.has_ended.is_set)
    scene.stream = first
    scene.jump_to(UNTIL)
    assert not waiting.valid()
    waiting.fails("lost")


def test_a_racer_may_win_after_another_was_superseded(scene: Scene) -> None:
    waiting, enter, (first, second) = race(scene)
    second.end(SUPERSEDED)
    time.sleep(QUIET)
    first.grant(enter, token=5)
    first.attached()
    waiting.granted()


def test_superseded_raises_the_epoch_if_no_racer_wins(scene: Scene) -> None:
    scene.connect()
    scene.wait("a", token=5)
    first = scene.interrupt()
    scene.server.accept_racer().end(SUPERSEDED)
    assert scene.accept("attach").first.epoch > first.first.epoch
    eventually("the older racer is dropped", first.has_ended.is_set)


def test_a_holder_hedges_while_it_still_holds(scene: Scene) -> None:
    ttl = 60
    scene.connect(ttl=ttl, grace=1)
    held, enter = scene.hold("a", token=5)
    scene.interrupt()
    scene.jump(ttl / 3)
    stream = scene.server.accept_racer()
    stream.grant(enter, token=5)
    stream.attached()
    scene.settle()
    assert held.valid()


@pytest.mark.quick
@pytest.mark.parametrize("addresses", [2, 3])
def test_refusals_back_off_and_one_member_keeps_its_connection(client: str, addresses: int) -> None:
    with Scene(client, endpoints=addresses) as scene:
        scene.connect()
        scene.hold("a", token=5)
        attempts = [scene.interrupt()]
        while len(attempts) < 3 * addresses or attempts[-1 - addresses].at < attempts[0].at + 1:
            attempts.append(scene.interrupt())
    for earlier, later in zip(attempts, attempts[addresses:], strict=False):
        lasted = min(earlier.at - attempts[0].at, LONGEST_PAUSE)
        assert later.at - earlier.at >= LEAST_GROWTH * lasted
    peers = defaultdict(set)
    for attempt in attempts:
        peers[attempt.endpoint].add(attempt.peer)
    # Fewer than three addresses may be proxies, which choose a member for each connection.
    if client in MULTIPLEXING_CLIENTS:
        assert [len(it) for it in peers.values()].count(1) == (addresses == 3)


def test_a_close_waits_for_no_pause(scene: Scene) -> None:
    scene.connect()
    scene.hold("a", token=5)
    scene.interrupt()
    scene.jump(SLOW)
    scene.interrupt().end(NO_LEADER)
    time.sleep(QUIET)
    scene.driver.start("close")
    with patience(LEAST_GROWTH * LONGEST_PAUSE - 1):
        scene.accept("attach")


def test_a_close_passes_a_silent_member(scene: Scene) -> None:
    scene.connect(timeout=5)
    scene.hold("a", token=5)
    scene.server.renews = scene.server.closes = False
    silent = scene.stream
    closing = scene.driver.start("close")
    other = scene.accept("attach")
    assert other.endpoint != silent.endpoint
    scene.server.closes = True
    other.attached()
    other.expect("close")
    closing.succeeds()


def test_an_attach_names_the_cluster_and_asks_no_question(scene: Scene) -> None:
    scene.connect(login=True)
    scene.hold("a", token=5)
    scene.server.names_cluster.clear()
    assert scene.interrupt().metadata["holdfast-cluster"] == scene.server.cluster
    assert not scene.server.unanswered_peers


def test_a_foreign_members_refusal_is_logged_and_starts_the_inquiry(scene: Scene) -> None:
    scene.connect(login=True)
    scene.hold("a", token=5)
    scene.server.cluster = "2-2"
    # Only an inquiry asks now, because each attempt has its token.
    scene.server.names_cluster.clear()
    scene.stream.end(NO_LEADER)
    assert "2-2" in scene.driver.log.next("stray_endpoint")["text"]
    eventually("all members are asked", lambda: len(scene.server.unanswered_peers) > 1)
    assert len(scene.server.logins) == 1


def start_with_login(scene: Scene) -> None:
    scene.launch(login=True)
    connect = scene.driver.start("connect", owner="a")
    if scene.client != "go":
        # These connect at their first use.
        connect.succeeds()
        scene.driver.acquire(lock("a"))


def test_a_login_that_hangs_blocks_no_further_attempt(scene: Scene) -> None:
    scene.server.hanging_logins = 1
    start_with_login(scene)
    scene.accept("open")
    assert scene.server.login_peers[1] != scene.server.login_peers[0]
    eventually("the token ends the first", lambda: not scene.server.login_calls[0].is_active())


def test_slow_logins_continue_and_use_the_connections_of_the_census(scene: Scene) -> None:
    server = scene.server
    server.answers_logins.clear()
    start_with_login(scene)
    eventually("a second login joins the first", lambda: len(server.logins) > 1)
    assert server.login_calls[0].is_active()
    assert set(server.login_peers[:2]) == set(server.askers[:2])
    server.answers_logins.set()
    scene.accept("open")


def test_silent_attempts_do_not_end_the_search_of_a_holder(client: str) -> None:
    ttl, addresses = 60, 3
    with Scene(client, endpoints=addresses) as scene:
        scene.connect(ttl=ttl, grace=1)
        held, enter = scene.hold("a", token=5)
        scene.interrupt()
        # Each jump passes the hedging delay, which is a third of the remaining time.
        for seconds in (19, 13, 9):
            scene.jump(seconds)
            stream = scene.server.accept_racer()
        stream.grant(enter, token=5)
        stream.attached()
        scene.settle()
        assert held.valid()


def displace(scene: Scene) -> tuple[Call, Any, int]:
    """A holder that has failed over, its Enter, and the endpoint that it prefers."""
    scene.connect()
    held, enter = scene.hold("a", token=5)
    preferred = scene.stream.endpoint
    stream = scene.interrupt()
    stream.grant(enter, token=5)
    stream.attached()
    scene.settle()
    assert stream.endpoint != preferred
    return held, enter, preferred


def test_a_displaced_client_returns_once_its_preferred_member_accepts(client: str) -> None:
    with Scene(client, endpoints=3) as scene:
        held, enter, preferred = displace(scene)
        present, calls = scene.stream, scene.approaches()
        earlier = len(calls.history())
        scene.server.accepts_sessions.clear()
        scene.ping(LONGEST_RETURN_PAUSE)
        eventually("the return begins", lambda: preferred in calls.history()[earlier:])
        assert set(calls.history()[earlier:]) - {present.endpoint} == {preferred}
        scene.settle()
        assert not present.has_ended.is_set()
        scene.server.accepts_sessions.set()
        stream = scene.accept("attach")
        stream.grant(enter, token=5)
        stream.attached()
        eventually("the other stream is left", present.has_ended.is_set)
        assert (stream.endpoint, held.valid()) == (preferred, True)


def test_a_search_begins_at_the_preferred_member(client: str) -> None:
    with Scene(client, endpoints=4) as scene:
        _, _, preferred = displace(scene)
        assert scene.interrupt().endpoint == preferred


@pytest.mark.parametrize(("addresses", "variables"), [(3, LISTED_ORDER), (2, {})])
def test_a_client_stays_with_the_listed_order_or_behind_proxies(
    client: str, addresses: int, variables: dict[str, str]
) -> None:
    with Scene(client, endpoints=addresses) as scene:
        scene.variables = variables
        displace(scene)
        earlier = scene.server.session_calls.history()
        scene.ping(LONGEST_RETURN_PAUSE)
        time.sleep(QUIET)
        assert scene.server.session_calls.history() == earlier
