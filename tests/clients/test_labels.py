"""Labels, the warning `blocking`, and the hook.

The scenarios with a `Scene` run for every change, so each of them covers several rules.
"""

import time
from base64 import b64encode
from typing import Any

import pytest

import test_drain
from cluster import Cluster
from drivers import CLIENTS, Call, Driver, Event, lock, read, semaphore
from inbox import now
from scene import TTL, Scene
from scripted import HOLDER, SESSION_ENDED, obstacle
from test_once import completes, expect_write, once, queued, working

member, rival, name = test_drain.member, test_drain.rival, test_drain.name
on_shared_member = pytest.mark.xdist_group("labels")

# The limit counts bytes, and not characters.
LONGEST = "é" * 128
TOO_LONG = LONGEST + "x"
# Seconds.
SHORT_TTL = 10
PAUSE = 1
# How far a driver's stamps may differ from its library's clock.
TOLERANCE = 0.05
# These two ignore the hook's `sleep`.
SLEEPING_CLIENTS = [it for it in CLIENTS if it not in ("asyncio", "node")]


def unruly(word: str) -> str:
    """A label that would break a message if it were not escaped."""
    return f"{word}\"'{word}\n\x1b[2J\u202e-end-of-{word}"


def assert_escaped(text: str, *words: str) -> None:
    """The text is one line that has the whole `unruly` label of each word."""
    assert text.isprintable(), text
    for word in words:
        assert f"-end-of-{word}" in text, text
        assert f"{word}\"'{word}" not in text, text


def kind_of(enter: Any) -> str:
    return str(enter.DESCRIPTOR.fields_by_name["kind"].enum_type.values_by_number[enter.kind].name)


def hooked(driver: Driver, name: str, phase: str) -> Event:
    """Waits for the next call of the hook in this phase of a request for `name`."""
    return driver.events.take(
        f"the phase {phase} of {name} in {driver}",
        lambda it: it["event"] == "hook" and it.get("phase") == phase and name in it["names"],
    )


def fields(event: Event, *names: str) -> tuple[Any, ...]:
    return tuple(event[it] for it in names)


def holder_of(member: Cluster, name: str) -> tuple[str, str]:
    """The label and the kind that the cluster has."""
    answer = member.post("/holdfast.v1.Locks/Get", {"name": b64encode(name.encode()).decode()})
    holder = answer["lock"]["holder"]
    return holder.get("label", ""), holder["kind"]


def test_each_enter_has_its_label_and_kind_also_in_a_new_session(scene: Scene) -> None:
    scene.connect()
    driver = scene.driver
    for do in ("acquire", "lead", "once", "shards"):
        terms = {"name": "a", "value": "", "run": "1", "member": "m", "count": 1}
        refusal = driver.start(do, wants=[lock("a")], label=TOO_LONG, **terms).fails("invalid")
        assert "label" in refusal["message"].lower()
    assert not scene.stream.received("enter") + scene.server.key_calls.history()

    queued(scene, label="job")
    driver.acquire(lock("plain"))
    driver.acquire(lock("longest"), label=LONGEST, wait=TTL)
    driver.acquire(lock("valued"), label="order", value="v")
    driver.acquire(read("read"), label=unruly("reader"))
    driver.acquire(semaphore("permit", 2), label="worker")
    driver.acquire(lock("both-1"), lock("both-2"), label="transfer")
    driver.start("lead", name="election", value="", label="candidate")
    expected = {
        b"a": ("job", "KIND_ONCE"),
        b"plain": ("", "KIND_LOCK"),
        b"longest": (LONGEST, "KIND_LOCK"),
        b"valued": ("order", "KIND_LOCK"),
        b"read": (unruly("reader"), "KIND_LOCK"),
        b"permit": ("worker", "KIND_LOCK"),
        b"both-1": ("transfer", "KIND_LOCK"),
        b"election": ("candidate", "KIND_ELECTION"),
    }

    def expect_all() -> None:
        entered = {}
        for token, _ in enumerate(expected, start=2):
            scene.stream.queue(enter := scene.stream.expect("enter"), token)
            assert not enter.explain, "only a short wait or a hook needs the obstacle"
            entered[min(want.name for want in enter.wants)] = enter.label, kind_of(enter)
        assert entered == expected

    expect_all()
    scene.settle()
    scene.interrupt().end(SESSION_ENDED)
    scene.accept("open")
    expect_all()
    assert scene.enter(lock("short"), wait=0.9)[1].explain


def test_a_holder_is_warned_once_and_labels_stay_text(scene: Scene) -> None:
    scene.connect()
    log, waiter = scene.driver.log, {"owner": "the-waiter", "label": unruly("other"), "token": 9}
    refused, enter = scene.enter(lock("taken"), wait=0)
    scene.stream.send("busy", **obstacle(enter, HOLDER | {"label": unruly("other")}))
    busy = refused.fails("busy")
    assert busy["holder_label"] == unruly("other")
    assert_escaped(busy["message"], "other")

    job = queued(scene)
    scene.stream.grant(job_enter := scene.stream.expect("enter"), token=5)
    expect_write(scene, "started").answer()
    working(job)
    term = scene.driver.start("lead", name="election", value="v")
    scene.stream.grant(term_enter := scene.stream.expect("enter"), token=6)
    term.granted()
    held, held_enter = scene.hold("invoice", token=7, label=unruly("own"))
    _, last_enter = scene.hold("last", token=8)
    enters = [job_enter, term_enter, held_enter, last_enter]

    def report_blocking(*enters: Any) -> None:
        waits = {"waited_ms": 47_000, "waiting": 1, "gave_up": 2, "waiter": waiter}
        for it in enters:
            scene.stream.send("blocking", id=it.id, name=it.wants[0].name, **waits)

    report_blocking(job_enter, term_enter, held_enter, held_enter)
    text = log.next("blocking")["text"]
    assert_escaped(text, "own", "other")
    for part in ("invoice", "47", "the-waiter", "driver"):
        assert part in text.lower()

    stream = scene.interrupt()
    for token, it in enumerate(enters, start=5):
        stream.grant(it, token)
    stream.attached()
    report_blocking(*enters)
    assert "last" in log.next("blocking")["text"]
    stream.send("lost", id=held_enter.id, cause="FORCED")
    assert_escaped(held.fails("lost")["message"])
    assert_escaped(log.next("lost")["text"], "own")
    assert len(log.seen("blocking")) == 2


def test_the_hook_has_each_phase_and_outcome(scene: Scene) -> None:
    scene.connect(hook={"label": "trace"})
    driver, stream = scene.driver, scene.stream
    slow = {"owner": "slow", "label": unruly("slow"), "token": 2}

    def outcome(name: str, phase: str) -> tuple[Any, ...]:
        return fields(hooked(driver, name, phase), "outcome", "label", "token", "obstacle")

    call, enter = scene.enter(lock("a"), lock("b"))
    assert (enter.label, enter.explain) == ("trace", True)
    requested = hooked(driver, "a", "requested")
    assert sorted(requested["names"]) == ["a", "b"]
    assert fields(requested, "kind", "label", "waited", "held") == ("lock", "trace", 0, 0)
    assert fields(requested, "outcome", "token", "obstacle") == (None, None, None)
    stream.queue(enter, token=5)
    stream.grant(enter, token=5, obstacle=obstacle(enter, slow) | {"name": b"b"})
    call.granted()
    call.release().succeeds()
    assert outcome("a", "waited") == ("granted", "trace", 5, slow | {"name": "b"})
    assert outcome("a", "held") == ("released", "trace", 5, slow | {"name": "b"})
    own = (
        it for it in driver.events.history() if it["id"] == call.id or "a" in it.get("names", ())
    )
    order = [it.get("phase", it["event"]) for it in own]
    assert order == ["requested", "waited", "granted", "stopped", "held", "done"]

    call, enter = scene.wait("lost", token=6, label="own")
    assert enter.label == "own"
    stream.grant(enter, token=6)
    call.granted()
    stream.send("lost", id=enter.id, cause="FORCED")
    assert outcome("lost", "waited") == ("granted", "own", 6, HOLDER | {"name": "lost"})
    assert outcome("lost", "held")[:3] == ("lost", "own", 6)

    _, enter = scene.enter(lock("busy"), wait=0)
    stream.send("busy", **obstacle(enter))
    assert outcome("busy", "waited") == ("busy", "trace", None, HOLDER | {"name": "busy"})

    call, enter = scene.wait("cancelled", token=7)
    stream.send("explained", **obstacle(enter, slow))
    scene.settle()
    call.cancel()
    latest = slow | {"name": "cancelled"}
    assert outcome("cancelled", "waited") == ("cancelled", "trace", None, latest)

    call, enter = scene.enter(lock("refused"))
    stream.send("refused", id=enter.id, command="ENTER", reason="PERMISSION_DENIED", message="no")
    call.fails("denied")
    assert outcome("refused", "waited") == ("failed", "trace", None, None)
    assert [it["phase"] for it in driver.hook.seen("hook")].count("held") == 2
    assert not driver.log.seen("hook")


def start_standbys(driver: Driver, name: str, **options: Any) -> dict[str, Call]:
    """A leader loop, a call of `once` and a worker of one shard, by the names of their locks."""
    shards = driver.start("shards", name=name, member="m", count=1, **options)
    return {
        f"{name}-election": driver.start("lead", name=f"{name}-election", value="", **options),
        f"{name}-job": once(driver, "1", f"{name}-job", **options),
        f"{name}/shard-0": shards,
    }


@on_shared_member
def test_the_cluster_has_the_label_and_kind_of_each_holder(
    member: Cluster, client: str, name: str
) -> None:
    driver, label = member.connect(client), unruly("own")
    calls = start_standbys(driver, name, label=label)
    calls[name + "-lock"] = driver.acquire(lock(name + "-lock"), label=label, value="v")
    for (held, call), kind in zip(calls.items(), ["ELECTION", "ONCE", "LOCK", "LOCK"], strict=True):
        call.granted()
        assert holder_of(member, held) == (label, f"KIND_{kind}")

    (key,) = member.places(f"{name}-election")
    member.etcdctl("lease", "revoke", key.rpartition("/")[2].partition(".")[0])
    for held, kind in ((f"{name}-election", "ELECTION"), (f"{name}/shard-0", "LOCK")):
        calls[held].granted()
        assert holder_of(member, held) == (label, f"KIND_{kind}")


@on_shared_member
def test_the_hook_labels_leaders_jobs_and_shards(member: Cluster, client: str, name: str) -> None:
    driver = member.connect(client, hook={"label": "trace"})
    calls = start_standbys(driver, name)
    for (held, call), kind in zip(calls.items(), ["election", "once", "lock"], strict=True):
        call.granted()
        assert holder_of(member, held) == ("trace", f"KIND_{kind.upper()}")
        call.release()
        events = [hooked(driver, held, it) for it in ("requested", "waited", "held")]
        assert [fields(it, "names", "kind", "label", "outcome", "token") for it in events] == [
            ([held], kind, "trace", None, None),
            ([held], kind, "trace", "granted", call.token),
            ([held], kind, "trace", "released", call.token),
        ]


@on_shared_member
def test_the_hook_has_the_times_and_the_holder_that_took_longest(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    driver = member.connect(client, hook={})
    holders = []
    for label in ("first", "slow", "last"):
        holders.append(rival.acquire(lock(name), label=label))
        member.await_places(name, len(holders))
    first, slow, last = holders
    began, call = now(), driver.acquire(lock(name))
    member.await_places(name, len(holders) + 1)
    queued_at = now()
    first.granted()
    first.release()
    slow.granted()
    # Even on a busy machine, the first has then taken less time.
    time.sleep(2 * (now() - began) + 2 * PAUSE)
    slow.release()
    last.granted()
    freed_at = now()
    last.release()
    granted_at = call.granted()["at"]
    time.sleep(PAUSE)
    released_at = now()
    ended_at = call.release().succeeds()["at"]

    waited, held = (hooked(driver, name, it) for it in ("waited", "held"))
    culprit = {"name": name, "owner": rival.client, "label": "slow", "token": slow.token}
    assert waited["obstacle"] == held["obstacle"] == culprit
    assert freed_at - queued_at - TOLERANCE <= waited["waited"] <= granted_at - began + TOLERANCE
    assert (waited["held"], held["waited"]) == (0, waited["waited"])
    assert released_at - granted_at - TOLERANCE <= held["held"] <= ended_at - freed_at + TOLERANCE

    driver.hold(lock(f"{name}-free"))
    assert hooked(driver, f"{name}-free", "waited")["obstacle"] is None


@on_shared_member
@pytest.mark.parametrize(
    ("hook", "label"), [({"fail": True}, "own"), ({"label": TOO_LONG}, "")], ids=["fails", "label"]
)
def test_a_faulty_hook_changes_nothing_and_is_logged_once(
    member: Cluster, client: str, name: str, hook: dict[str, Any], label: str
) -> None:
    driver = member.connect(client, hook=hook)
    options = {"label": label} if label else {}
    held = driver.hold(lock(name), **options)
    assert holder_of(member, name) == (label, "KIND_LOCK")
    driver.acquire(lock(name), wait=0).fails("busy")
    held.release().succeeds()
    assert fields(hooked(driver, name, "held"), "outcome", "label") == ("released", label)
    completes(working(once(driver, "1", name)))
    member.await_places(name, 0)
    driver.log.next("hook")
    driver.run("close")
    assert len(driver.log.seen("hook")) == 1


@on_shared_member
@pytest.mark.skipif(not SLEEPING_CLIENTS, reason="a hook must not block an event loop")
def test_a_hook_that_sleeps_beyond_the_ttl_costs_no_lock(member: Cluster, name: str) -> None:
    """The clients share the time."""
    sleep = SHORT_TTL + 1
    drivers = member.connect_all(ttl=SHORT_TTL, clients=SLEEPING_CLIENTS, hook={"sleep": sleep})
    began = now()
    firsts = [it.acquire(lock(f"{name}-{it.client}-1")) for it in drivers]
    for driver in drivers:
        hooked(driver, f"{name}-{driver.client}-1", "waited")
    seconds = [it.acquire(lock(f"{name}-{it.client}-2")) for it in drivers]
    for first, second in zip(firsts, seconds, strict=True):
        assert first.granted()["at"] >= began + 2 * sleep - TOLERANCE
        assert second.granted()["at"] >= began + 3 * sleep - TOLERANCE
        assert first.valid()
        assert second.valid()
        assert not first.driver.log.seen("lost", "disconnected")

    # The Leave precedes the phase `held`.
    for first in firsts:
        first.release()
        member.await_places(f"{name}-{first.driver.client}-1", 0)
        assert not first.seen("done")
