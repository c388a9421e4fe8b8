"""`once` in every library, as it is specified, on real members and before the scripted server.

The clients take each step together, each with a name of its own, so that they share all waits.
"""

import json
import sys
import time
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import grpc
import pytest
from google.protobuf import json_format

from cluster import ETCDCTL, Cluster, RecommendedCluster
from drivers import CLIENTS, ROOT, Call, Driver, lock
from inbox import PATIENCE, eventually
from messages import holdfast
from middleboxes import PROTOCOL_ERROR, RST_STREAM, WITH_LOCK, Breaker, StartDelay
from scene import GRACE, TTL, Scene
from scripted import NO_LEADER, STALE_TOKEN, KeyCall, Status
from test_manual import go_module, rustc_flags
from test_manual import run as run_program

NO_SPACE = Status(grpc.StatusCode.RESOURCE_EXHAUSTED, "NO_SPACE", "holdfast: the store is full")
DENIED = Status(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED", "holdfast: denied")
GRPC_PREFIX_BYTES = 5
# Seconds.
SHORT_TTL = 10
TIMEOUT = 5
LONGEST_REFUSAL = 60

# Their loggers are slow, so the work would end the process before the warning is written.
GO_THAT_EXITS = """package main
import ("context"; "log"; "os"; "time"; "holdfast.invalid/holdfast")
type slow struct{}
func (slow) Write(text []byte) (int, error) {
    time.Sleep(100 * time.Millisecond)
    return os.Stderr.Write(text)
}
func main() {
    log.SetOutput(slow{})
    hf, err := holdfast.NewClient(holdfast.FromEnv())
    exit := func(context.Context, *holdfast.Attempt) error { os.Exit(0); return nil }
    if err == nil { _, err = hf.Once("app/exits", "1").Do(context.Background(), exit) }
    log.Fatal(err)
}
"""
RUST_THAT_EXITS = """struct Slow;
impl log::Log for Slow {
    fn enabled(&self, _: &log::Metadata) -> bool { true }
    fn log(&self, record: &log::Record) {
        std::thread::sleep(std::time::Duration::from_millis(100));
        eprintln!("{}", record.args());
    }
    fn flush(&self) {}
}
#[tokio::main] async fn main() {
    log::set_logger(&Slow).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    let hf = holdfast_client::Client::from_env().await.unwrap();
    let exit = async |_| -> std::io::Result<()> { std::process::exit(0) };
    panic!("{:?}", hf.once("app/exits", "1").run(exit).await);
}
"""
RUST_THAT_RETURNS_A_PROCESS = """use std::{process::Command, time::Duration};
use holdfast_client::{Client, Error};
#[tokio::main] async fn main() {
    let hf = Client::from_env().await.unwrap();
    let job = || hf.once("app/returns", "1");
    let child = job().run(async |_| Command::new("true").spawn()).await;
    assert!(matches!(child, Err(Error::Invalid(_))), "{child:?}");
    let status = job().run(async |_| Command::new("false").status()).await;
    assert!(matches!(status, Err(Error::Failed(_))), "{status:?}");
    let done = job().retry_pause(Duration::from_millis(1))
        .run(async |it| Command::new(if it.number() < 3 { "false" } else { "true" }).output());
    assert_eq!(done.await.unwrap().unwrap().attempt, 3);
}
"""

on_shared_cluster = pytest.mark.xdist_group("once")


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with RecommendedCluster("app/", "narrow/job/") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def drivers(shared: RecommendedCluster) -> list[Driver]:
    return [shared.connect_with_defaults(client) for client in CLIENTS]


def once(driver: Driver, run: str, name: str = "", **options: Any) -> Call:
    return driver.start("once", name=name or f"app/{driver.client}", run=run, **options)


def working(call: Call, attempt: int = 1) -> Call:
    assert call.granted()["attempt"] == attempt
    return call


def completes(call: Call) -> None:
    done = call.release().succeeds()
    assert (done["ran"], done["attempt"]) == (True, call.grant["attempt"])


def skips(call: Call, attempt: int = 1) -> None:
    done = call.next("granted", "done")
    assert (done.get("ran"), done.get("attempt")) == (False, attempt), done


def refuses(call: Call, error: str) -> str:
    """The call must fail without any work. Returns its message."""
    done = call.next("granted", "done")
    assert done.get("error") == error, done
    return str(done["message"])


def key_of(driver: Driver, run: str) -> str:
    return f"app/{driver.client}.once/{run}"


def record(driver: Driver, run: str) -> Any:
    return json.loads(driver.run("get", key=key_of(driver, run))["value"] or "null")


def stored(cluster: Cluster, key: str) -> dict[str, Any]:
    """The record's fields, beside the key's `version` and `lease`."""
    (pair,) = json.loads(cluster.etcdctl("get", "-w=json", key))["kvs"]
    return dict(pair | json.loads(b64decode(pair["value"])))


def await_waiters(driver: Driver, name: str, count: int) -> None:
    eventually("all wait", lambda: len(driver.run("queue", name=name)["waiters"]) == count)


@on_shared_cluster
def test_one_caller_works_and_all_others_skip(shared: Cluster, drivers: list[Driver]) -> None:
    run = 'Zoë\'s "1/2" <&>'
    for driver in drivers:
        name, before_ms = f"app/{driver.client}", int(time.time() * 1000)
        first = working(once(driver, run))
        assert first.grant["run"] == run
        start = record(driver, run)
        expected = {"state": "started", "attempt": 1, "owner": driver.client, "token": first.token}
        assert start == expected | {"started_ms": start["started_ms"]}
        reserves = [once(other, run, name) for other in drivers]
        await_waiters(driver, name, len(reserves))
        assert set(driver.run("list", key=f"{name}/")["values"].values()) == {"holdfast:once"}
        completes(first)
        for reserve in reserves:
            skips(reserve)
        result = record(driver, run)
        assert before_ms <= start["started_ms"] <= result.pop("ended_ms") <= time.time() * 1000
        assert result == start | {"state": "succeeded", "detail": ""}
        completes(working(once(driver, "another")))
        skips(once(driver, run, attempts=1, retention=1))
        pair = stored(shared, key_of(driver, run))
        assert (pair["version"], pair.get("lease")) == (2, None)
        assert shared.spawn(ETCDCTL, "lock", name, "true").wait(PATIENCE.get()) == 0


@on_shared_cluster
def test_failures_use_up_the_attempts_until_the_record_is_cleared(drivers: list[Driver]) -> None:
    for driver in drivers:
        for attempt in (1, 2, 3):
            failed = working(once(driver, "fails", fail=True, detail="no rates"), attempt)
            assert failed.release().fails("other")["message"] == "the work has failed"
            assert record(driver, "fails")["state"] == "failed"
        for other in drivers:
            call = once(other, "fails", f"app/{driver.client}")
            assert "no rates" in refuses(call, "exhausted")
        completes(working(once(driver, "fails", attempts=4), 4))
        skips(once(driver, "fails"), 4)
        driver.run("delete", key=key_of(driver, "fails"))
        completes(working(once(driver, "fails")))


@on_shared_cluster
def test_a_record_has_only_the_type_of_an_error(drivers: list[Driver]) -> None:
    types = {"rust": "alloc::string::String", "go": "*errors.errorString", "node": "Error"}
    types["java"] = "java.lang.IllegalStateException"
    for driver in drivers:
        failed = working(once(driver, "secret", fail=True)).release().fails("other")
        assert failed["message"] == "the work has failed"
        assert record(driver, "secret")["detail"] == types.get(driver.client, "RuntimeError")
        completes(working(once(driver, "secret", detail="only for a failure"), 2))
        assert not record(driver, "secret")["detail"]


@on_shared_cluster
def test_a_reserve_takes_over_after_a_crash_unless_one_attempt_is_the_limit(
    shared: RecommendedCluster, drivers: list[Driver]
) -> None:
    waiting = []
    for driver in drivers:
        victim = shared.connect_with_defaults(driver.client, ttl=SHORT_TTL)
        working(once(victim, "crash"))
        at_most_once = once(driver, "crash", attempts=1)
        await_waiters(driver, f"app/{driver.client}", 1)
        waiting.append((at_most_once, once(driver, "crash")))
        victim.kill()
    for at_most_once, reserve in waiting:
        refuses(at_most_once, "exhausted")
        completes(working(reserve, 2))


def test_only_the_repetition_of_a_crashed_attempt_is_logged(single: Cluster) -> None:
    for driver in single.connect_all():
        for attempt, state in ((1, "failed"), (2, "started")):
            last = {"state": state, "attempt": attempt, "owner": f"owner-{attempt}"}
            driver.run("put", key=key_of(driver, "tonight"), value=json.dumps(last))
            completes(working(once(driver, "tonight"), attempt + 1))
        text = driver.log.next("crashed")["text"]
        assert "tonight" in text and "owner-2" in text


@pytest.mark.parametrize("client", [it for it in CLIENTS if it in ("go", "rust")])
def test_work_that_exits_with_0_is_not_repeated_silently(
    single: Cluster, tmp_path: Path, client: str
) -> None:
    if client == "go":
        go_module(tmp_path)
        (tmp_path / "app.go").write_text(GO_THAT_EXITS)
        run_program(single, tmp_path, "go", "build", "app.go")
    else:
        (tmp_path / "app.rs").write_text(RUST_THAT_EXITS)
        run_program(single, tmp_path, "rustc", *rustc_flags("log"), "app.rs")
    assert "no result" not in run_program(single, tmp_path, "./app")
    assert "ended its process" in run_program(single, tmp_path, "./app")


@pytest.mark.skipif("rust" not in CLIENTS, reason="the other languages are in test_programs.py")
def test_rust_judges_a_returned_process(single: Cluster, tmp_path: Path) -> None:
    (tmp_path / "app.rs").write_text(RUST_THAT_RETURNS_A_PROCESS)
    run_program(single, tmp_path, "rustc", *rustc_flags(), "app.rs")
    run_program(single, tmp_path, "./app")


@on_shared_cluster
@pytest.mark.parametrize("client", [it for it in CLIENTS if it in ("go", "rust")])
def test_a_panic_is_a_failure_that_ends_the_call(shared: Cluster, client: str) -> None:
    driver = shared.connect(client)
    done = working(once(driver, "panic", panic=True, retry_pause=0.01)).release().fails("other")
    assert done["message"] == "recovered: the work has panicked"
    eventually("it is recorded", lambda: record(driver, "panic")["state"] == "failed")
    completes(working(once(driver, "panic"), 2))


@on_shared_cluster
def test_a_hung_job_makes_the_others_fail(drivers: list[Driver]) -> None:
    hung = working(once(drivers[0], "monday", "app/hung"))
    for call in [once(it, "tuesday", "app/hung", wait=wait) for it in drivers for wait in (0, 4)]:
        refuses(call, "busy")
    completes(hung)
    completes(working(once(drivers[-1], "tuesday", "app/hung")))


@on_shared_cluster
def test_no_work_runs_without_the_right_or_with_wrong_arguments(drivers: list[Driver]) -> None:
    for driver in drivers:
        driver.hold(lock("narrow/job")).release().succeeds()
        assert "narrow/job.once/" in refuses(once(driver, "1", "narrow/job"), "denied")
        refuses(once(driver, "1", "elsewhere"), "denied")
        for name in ("app/", "app/a.once", "app/a.once/b"):
            refuses(once(driver, "1", name), "invalid")
        for run in ("", "a\n", "\x7f", "\x85", "é" * 128 + "e"):
            refuses(once(driver, run), "invalid")
        for options in (
            {"attempts": 0},
            {"retention": 0},
            {"retention": 2**32},
            {"retry_pause": 0},
        ):
            refuses(once(driver, "1", **options), "invalid")
        completes(working(once(driver, "é" * 128, attempts=2**32 - 1)))


@on_shared_cluster
def test_all_read_foreign_records_alike(drivers: list[Driver]) -> None:
    valid = {"state": "succeeded", "attempt": 2}
    wrong = [{"state": "paused"}, {"state": None}, {"owner": 1}]
    wrong += [{"attempt": it} for it in (0, -1, 1.5, "1", True, 2**32)]
    unreadable = ["", "done", "null", "{}", "[" * 20_000, *(json.dumps(valid | it) for it in wrong)]
    for driver in drivers:
        key = key_of(driver, "foreign")
        for value in unreadable:
            driver.run("put", key=key, value=value)
            assert key in refuses(once(driver, "foreign"), "invalid")
        driver.run("put", key=key, value=json.dumps(valid | {"State": "failed", "later": [{}]}))
        skips(once(driver, "foreign"), 2)


@on_shared_cluster
def test_a_result_replaces_a_record_that_has_changed_meanwhile(drivers: list[Driver]) -> None:
    for driver in drivers:
        for do, fields in (("delete", {}), ("put", {"value": "unreadable"})):
            call = working(once(driver, do))
            driver.run(do, key=key_of(driver, do), **fields)
            completes(call)
            skips(once(driver, do))


@on_shared_cluster
def test_the_command_shares_the_records(shared: Cluster, drivers: list[Driver]) -> None:
    def command(driver: Driver, run: str, code: int) -> tuple[int, str]:
        job = ("sh", "-c", f"echo $HOLDFAST_ONCE_ID $HOLDFAST_ONCE_ATTEMPT; exit {code}")
        ended = shared.holdfast("lock", f"app/{driver.client}", "--once", run, "--", *job)
        return ended.returncode, ended.stdout

    for driver in drivers:
        assert command(driver, "by-library", 9) == (9, "by-library 1\n")
        completes(working(once(driver, "by-library"), 2))
        assert command(driver, "by-library", 9) == (0, "")
        working(once(driver, "by-command", fail=True)).release().fails("other")
        assert command(driver, "by-command", 0) == (0, "by-command 2\n")
        skips(once(driver, "by-command"), 2)


@on_shared_cluster
def test_what_is_particular_to_python(shared: Cluster) -> None:
    script = ROOT / "tests/clients/callers/once.py"
    process = shared.spawn(sys.executable, script, PYTHONPATH=str(ROOT / "clients/python/src"))
    assert process.wait(PATIENCE.get()) == 0


def test_a_retention_counts_from_the_end_of_the_attempt() -> None:
    retention = 2
    with Cluster(members=1, init=["app/"]) as cluster:

        def lease_of(key: str) -> str:
            return f"{stored(cluster, key)['lease']:x}"

        drivers = cluster.connect_all(ttl=SHORT_TTL)
        long = [working(once(it, "long", retention=retention)) for it in drivers]
        revoked = []
        for driver in drivers:
            name = f"app/revoked/{driver.client}"
            revoked.append(working(once(driver, "1", name, retention=3600)))
            cluster.etcdctl("lease", "revoke", lease_of(f"{name}.once/1"))
        for client in CLIENTS:
            victim = cluster.connect(client, ttl=SHORT_TTL)
            working(once(victim, "1", f"app/crashed/{client}", retention=retention))
            assert stored(cluster, f"app/crashed/{client}.once/1")["state"] == "started"
            victim.kill()
        starts = [stored(cluster, key_of(it, "long")) for it in drivers]
        # These records are younger than those of the long work, which so must have been renewed.
        eventually("all is gone", lambda: not drivers[0].run("list", key="app/crashed/")["count"])
        assert [stored(cluster, key_of(it, "long")) for it in drivers] == starts
        for call in long:
            completes(call)
        for call in revoked:
            key = f"app/revoked/{call.driver.client}.once/1"
            time_to_live = ("lease", "timetolive", lease_of(key))
            assert f"TTL({3600 + 2 * SHORT_TTL}s)" in cluster.etcdctl(*time_to_live)
            completes(call)
            assert "already expired" in cluster.etcdctl(*time_to_live)
            assert "TTL(3600s)" in cluster.etcdctl("lease", "timetolive", lease_of(key))
        eventually("the results are gone", lambda: not any(record(it, "long") for it in drivers))
        for driver in drivers:
            completes(working(once(driver, "long")))


def test_an_outage_as_the_work_ends() -> None:
    with RecommendedCluster("app/") as cluster:
        proxies = cluster.proxies()
        patient = cluster.connect_all(proxies, ttl=120, timeout=TIMEOUT)
        hasty = cluster.connect_all(proxies, ttl=2 * SHORT_TTL, timeout=TIMEOUT)
        kept = [working(once(it, "1", retention=3600)) for it in patient]
        lost = [working(once(it, "1", f"app/hasty/{it.client}")) for it in hasty]
        for proxy, endpoint in zip(proxies, cluster.endpoints, strict=True):
            proxy.refuses = True
            proxy.lead_to(endpoint)
        for call in kept + lost:
            call.release()
        late = [once(it, "1") for it in patient]
        # So the outage lasts longer than the limit of any single call.
        for call in [once(it, "2", wait=2 * TIMEOUT) for it in patient]:
            refuses(call, "unavailable")
        for driver in hasty:
            cluster.await_places(f"app/hasty/{driver.client}", 0)
        assert not any(call.seen("done") for call in kept + late + lost)
        for proxy in proxies:
            proxy.refuses = False
        for call in lost:
            call.fails("unrecorded")
        for call, duplicate in zip(kept, late, strict=True):
            assert call.succeeds()["ran"]
            skips(duplicate)
        for driver in hasty:
            completes(working(once(driver, "1", f"app/hasty/{driver.client}"), 2))


def test_unknown_outcomes_and_late_duplicates_change_nothing(single: Cluster) -> None:
    """The cluster is plain, because the proxy must read the frames."""
    breaker = single.enter_context(closing(Breaker(single.endpoints[0])))
    address = single.endpoints[0].removeprefix("http://")
    channel = single.enter_context(grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]))

    def repeat(method: str, body: bytes) -> None:
        encoded = body[GRPC_PREFIX_BYTES:]
        if body.startswith(b"{"):
            encoded = json_format.Parse(body, holdfast("AttemptRequest")()).SerializeToString()
        channel.unary_unary(f"/holdfast.v1.Jobs/{method}")(encoded, timeout=PATIENCE.get())

    for driver in single.connect_all([breaker]):
        for is_processed in (True, False):
            before, name = breaker.broken, f"{driver.client}-{is_processed}"
            breaker.break_call(WITH_LOCK, RST_STREAM, PROTOCOL_ERROR, is_processed=is_processed)
            call = working(once(driver, "1", name, attempts=1, fail=True))
            start = breaker.request
            breaker.break_call(WITH_LOCK, RST_STREAM, PROTOCOL_ERROR, is_processed=is_processed)
            assert call.release().fails("other")["message"] == "the work has failed"
            assert breaker.broken == before + 2
            completes(working(once(driver, "1", name), 2))
            # Although another attempt has followed, the member still finds this result.
            repeat("Finish", breaker.request)
            with pytest.raises(grpc.RpcError, match="stale token"):
                repeat("Begin", start)
            pair = stored(single, f"{name}.once/1")
            assert (pair["state"], pair["attempt"], pair["version"]) == ("succeeded", 2, 4)


def test_a_run_takes_three_entries_and_a_skip_none(cluster: Cluster, client: str) -> None:
    def run(driver: Driver, id: str, **options: Any) -> None:
        working(once(driver, id, "job", **options)).release().next("done")
        # This adds an entry, and follows the library's own Leave, which must add none.
        driver.hold(lock(id))

    # A follower forwards the result and the release together.
    follower = cluster.proxy(cluster.endpoints[cluster.leader() - 1])
    driver = cluster.connect(client, [follower], ttl=3600)
    for options in ({}, {"retention": 3600}, {"fail": True}):
        takes_entries(cluster, 3 + 1, partial(run, driver, **options))
    run(driver, "done")
    takes_entries(cluster, 0, lambda _: skips(once(driver, "done", "job")))
    history = cluster.holdfast("locks", "history", "job", "--json").stdout
    assert {json.loads(row)["end"] for row in history.splitlines()} == {"released"}
    assert not driver.log.seen("lost")


def test_the_command_and_http_commit_no_more_than_they_must(single: Cluster) -> None:
    def command(id: str) -> None:
        assert single.holdfast("lock", "job", "--once", id, "--", "true").returncode == 0

    def over_http(id: str) -> None:
        terms = {"name": "job", "once": id, "retention_seconds": 600}
        handle = single.post("/v1/locks/acquire", terms)["handle"]
        single.post("/v1/locks/release", {"handle": handle, "result": "succeeded"})

    # A lock of the command takes three.
    takes_entries(single, 3 + 2, command)
    command("done")
    takes_entries(single, 0, lambda _: command("done"))
    takes_entries(single, 3, over_http)


def takes_entries(cluster: Cluster, most: int, call: Callable[[str], None]) -> None:
    """Passes new ids to `call`, until none of the leader's own entries falls into a round."""

    def fits() -> bool:
        before = cluster.applied()
        call(uuid4().hex)
        print("entries:", count := cluster.applied() - before)
        return count <= most

    eventually(f"a call takes at most {most} entries", fits)


def expect_write(scene: Scene, state: str, token: int = 5) -> KeyCall:
    write = scene.server.key_calls.take(f"the write of {state}")
    request = write.request
    assert (request.name, request.id, request.token) == (b"a", b"1", token)
    if state == "started":
        assert write.method == "Begin"
    else:
        assert (write.method, request.Outcome.Name(request.outcome)) == ("Finish", state.upper())
    return write


def queued(scene: Scene, **options: Any) -> Call:
    """Starts a call, and answers its look for a success."""
    call = once(scene.driver, "1", "a", **options)
    expect_write(scene, "started", token=0).answer()
    return call


def grant(scene: Scene, token: int = 5) -> KeyCall:
    """Grants the lock. Returns the write of the start."""
    scene.stream.grant(scene.stream.expect("enter"), token)
    return expect_write(scene, "started", token)


def refuse_the_lock(scene: Scene, enter: Any) -> None:
    refusal = {"command": "ENTER", "reason": "NO_SPACE", "message": NO_SPACE.text}
    scene.stream.send("refused", id=enter.id, **refusal)


def reach_the_result(scene: Scene, **options: Any) -> tuple[Call, KeyCall]:
    call = queued(scene, **options)
    grant(scene).answer()
    working(call).release()
    return call, expect_write(scene, "succeeded")


def test_work_waits_for_its_start_and_queues_again_after_a_loss(scene: Scene) -> None:
    scene.connect()
    call = queued(scene)
    grant(scene).answer(STALE_TOKEN)
    grant(scene, token=6).answer(NO_SPACE)
    start = expect_write(scene, "started", token=6)
    assert list(start.request.unused) == [5]
    scene.settle()
    assert not call.seen("granted")
    start.answer()
    assert working(call).token == 6
    call.release()
    expect_write(scene, "succeeded", token=6).answer(STALE_TOKEN)
    call.fails("unrecorded")


def test_an_old_member_refuses_a_call_clearly_and_passes_a_result_on(scene: Scene) -> None:
    def unknown(method: str) -> Status:
        text = f"unknown method {method} for service holdfast.v1.Jobs"
        return Status(grpc.StatusCode.UNIMPLEMENTED, text=text)

    scene.connect()
    refused = once(scene.driver, "1", "a")
    expect_write(scene, "started", token=0).answer(unknown("Begin"))
    assert "upgrade all members" in refused.next("granted", "done")["message"]
    assert not scene.stream.received("enter")
    call, result = reach_the_result(scene)
    result.answer(unknown("Finish"))
    expect_write(scene, "succeeded").answer()
    call.succeeds()


def test_a_result_is_repeated_after_the_release_that_it_has_caused(scene: Scene) -> None:
    scene.connect()
    call, result = reach_the_result(scene)
    assert result.request.release
    scene.stream.send("lost", id=scene.stream.received("enter")[-1].id, cause="KEY_DELETED")
    scene.settle()
    result.answer(NO_LEADER)
    expect_write(scene, "succeeded").answer()
    assert call.succeeds()["ran"]


def test_no_work_begins_if_the_lock_ends_while_its_start_is_confirmed(scene: Scene) -> None:
    scene.connect()
    call = queued(scene, wait=0)
    start = grant(scene)
    scene.stream.send("lost", id=scene.stream.received("enter")[-1].id)
    scene.settle()
    start.answer()
    refuses(call, "unavailable")


@pytest.mark.parametrize(
    ("options", "is_patient"), [({}, False), ({"retry_pause": 1}, True), ({"wait": TTL}, True)]
)
def test_a_start_is_refused_for_a_minute_or_the_whole_wait(
    scene: Scene, options: dict[str, int], is_patient: bool
) -> None:
    scene.connect()
    call = queued(scene, **options)
    grant(scene).answer(NO_SPACE)
    start = expect_write(scene, "started")
    scene.jump(LONGEST_REFUSAL + 1)
    start.answer(NO_SPACE)
    if is_patient:
        expect_write(scene, "started").answer()
        working(call)
    else:
        assert "is full" in refuses(call, "other")


@pytest.mark.parametrize(
    ("options", "is_patient"), [({}, False), ({"retry_pause": 1}, True), ({"wait": TTL}, True)]
)
def test_a_refused_lock_is_requested_for_a_minute_or_the_whole_wait(
    scene: Scene, options: dict[str, int], is_patient: bool
) -> None:
    scene.connect()
    call = queued(scene, **options)
    refuse_the_lock(scene, scene.stream.expect("enter"))
    repeated = scene.stream.expect("enter")
    scene.jump(LONGEST_REFUSAL + 1)
    refuse_the_lock(scene, repeated)
    if is_patient:
        grant(scene).answer()
        working(call)
    else:
        assert "is full" in refuses(call, "other")


def test_a_try_is_not_repeated_in_a_full_store(scene: Scene) -> None:
    scene.connect()
    call = queued(scene, wait=0, retry_pause=1)
    refuse_the_lock(scene, scene.stream.expect("enter"))
    assert "is full" in refuses(call, "other")


@pytest.mark.parametrize("stop", ["cancel", "close"])
@pytest.mark.parametrize("earlier", [None, b'{"state":"failed","attempt":1,"detail":"x"}'])
def test_a_call_that_is_stopped_during_its_start_takes_it_back(
    single: Cluster, client: str, stop: str, earlier: bytes | None
) -> None:
    if (client, stop) == ("threads", "cancel"):
        pytest.skip("a thread cannot be cancelled")
    key = "a.once/1"
    if earlier:
        single.etcdctl("put", key, earlier.decode())
    with closing(StartDelay(single.endpoints[0])) as proxy:
        driver = single.connect(client, [proxy])
        call = once(driver, "1", "a")
        assert proxy.has_start.wait(PATIENCE.get())
        closing_call = driver.start("close") if stop == "close" else call.cancel()
        # Nothing announces that the stop has reached the call.
        time.sleep(0.3)
        proxy.passes_start.set()
        assert not call.next("granted", "done").get("ran")
        single.await_places("a", 0)
        if stop == "close":
            closing_call.succeeds()
    found = json.loads(single.etcdctl("get", "-w=json", key))
    assert [b64decode(it["value"]) for it in found.get("kvs", [])] == [earlier] * bool(earlier)


@pytest.mark.parametrize("client", [it for it in CLIENTS if it != "rust"])
def test_a_close_after_a_success_aborts_nothing(scene: Scene) -> None:
    scene.connect()
    call, result = reach_the_result(scene, abort=True)
    unfinished, _ = scene.hold("b", token=6, abort=True, linger=True)
    scene.driver.start("close", drain=0)
    unfinished.next("aborted")
    result.answer()
    call.succeeds()
    assert not call.seen("aborted")


def test_a_result_is_recorded_after_a_cancellation_and_during_a_close(scene: Scene) -> None:
    scene.connect()
    call, result = reach_the_result(scene)
    for _ in range(2):
        call.cancel()
        scene.settle()
    closing_call = scene.driver.start("close")
    for status in (NO_LEADER, NO_SPACE):
        result.answer(status)
        result = expect_write(scene, "succeeded")
    assert not scene.stream.left() + scene.stream.received("close")
    result.answer()
    closing_call.succeeds()


@pytest.mark.parametrize(("wait", "limit"), [(0, TTL + LONGEST_REFUSAL), (9 * TTL, 9 * TTL)])
def test_a_result_is_offered_for_a_further_wait(scene: Scene, wait: int, limit: int) -> None:
    scene.connect()
    call = queued(scene, wait=wait)
    grant(scene).answer()
    working(call)
    # The time of the work does not count.
    scene.ping()
    scene.settle()
    call.release()
    expect_write(scene, "succeeded").answer(NO_SPACE)
    assert "a.once/1" in scene.driver.log.next("refused")["text"]
    # This also passes the deadline for work.
    scene.jump(limit - PATIENCE.get())
    scene.stream.expect("ping")
    for status in (DENIED, NO_SPACE, NO_SPACE):
        expect_write(scene, "succeeded").answer(status)
    expect_write(scene, "succeeded")
    assert not scene.stream.left()
    scene.jump(PATIENCE.get())
    assert "is full" in call.fails("unrecorded")["message"]
    scene.stream.expect("leave")


@pytest.mark.parametrize("client", [it for it in CLIENTS if it == "rust"])
def test_the_offer_outlasts_a_dropped_call_with_the_last_client(scene: Scene) -> None:
    scene.launch()
    call = queued(scene, own_client=True, owner="tester", ttl=TTL, grace=GRACE)
    scene.accept("open")
    grant(scene).answer()
    working(call).release()
    result = expect_write(scene, "succeeded")
    call.cancel().fails("cancelled")
    scene.ping()
    for _ in range(3):
        result.answer(NO_SPACE)
        result = expect_write(scene, "succeeded")
    result.answer()
    scene.stream.expect("close")


def test_a_failure_is_returned_if_the_next_turn_is_refused(scene: Scene) -> None:
    scene.connect()
    call = queued(scene, retry_pause=0.01, fail=True)
    grant(scene).answer()
    working(call).release()
    failure = expect_write(scene, "failed")
    assert not failure.request.release, "the pause keeps the lock"
    failure.answer()
    scene.server.key_calls.take("the read without the lock").answer(DENIED)
    grant(scene, token=6).answer(DENIED)
    assert call.fails("other")["message"] == "the work has failed"


def test_closing_the_client_ends_the_offer(scene: Scene) -> None:
    scene.connect()
    call, _ = reach_the_result(scene, wait=1e9)
    scene.driver.start("close", drain=0)
    eventually("the call ends", lambda: call.seen("done") or scene.jump(GRACE))
    call.fails("unrecorded")


def test_unlimited_attempts_end_with_the_wait_of_three(scene: Scene) -> None:
    scene.connect()
    pause = 10_000
    call = queued(scene, unlimited=True, retry_pause=pause, fail=True)
    grant(scene).answer()
    working(call).release()
    failure = expect_write(scene, "failed")
    scene.jump(3 * (3600 + 2 * TTL + pause) - pause / 2)
    failure.answer()
    scene.settle()
    assert not call.seen("done")
    scene.jump(pause / 2 + 60)
    assert call.fails("other")["message"] == "the work has failed"
    assert len(scene.stream.received("enter")) == 1
