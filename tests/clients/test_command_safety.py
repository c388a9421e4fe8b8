"""The commands keep the libraries' rules for other clusters, repeated writes and renewals."""

import fcntl
import json
import os
import select
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from cluster import Cluster, await_listener, free_port
from drivers import PROGRAM, environment
from inbox import PATIENCE, eventually, now
from middleboxes import GOAWAY, LAST_ERROR_CODE, NO_ERROR, RST_STREAM, Balancer, Breaker
from releases import ReleasedCluster, needs_releases

EXIT_LOST, EXIT_CLOSED_PIPE = 74, 141
# No hold ends by its own deadline while a test waits.
JOB = ("lock", "job", "--ttl=600s", "--", "sh", "-c", "echo $$; exec sleep 600")
# An inquiry takes 8 s.
BEYOND_AN_INQUIRY_SECONDS = 11


def restored(cluster: Cluster, folder: Path, *flags: str) -> str:
    """Starts a member from a backup of `cluster`, and returns its URL."""
    port, data = free_port(), f"--data-dir={folder / 'data'}"
    url = f"http://127.0.0.1:{port}"
    cluster.holdfast("snapshot", "save", folder / "backup").check_returncode()
    cluster.holdfast("restore", folder / "backup", data, *flags).check_returncode()
    urls = [f"--{it}-client-urls={url}" for it in ("listen", "advertise")]
    cluster.spawn(PROGRAM, data, f"--listen-peer-urls=http://127.0.0.1:{free_port()}", *urls)
    await_listener(port)
    cluster.holdfast("get", "ready", ETCDCTL_ENDPOINTS=url).check_returncode()
    return url


def grant_lease(cluster: Cluster, seconds: int) -> str:
    return cluster.holdfast("lease", "grant", str(seconds)).stdout.split()[1]


def test_holders_stop_after_a_restore(single: Cluster, tmp_path: Path) -> None:
    (proxy,) = single.proxies()
    via = {"ETCDCTL_ENDPOINTS": proxy.url}
    keep_alive = f'exec "$0" lease keep-alive {grant_lease(single, 45)} 2>&1'
    keeper = single.spawn("sh", "-c", keep_alive, PROGRAM, **via)
    assert keeper.stdout.readline()
    holder = single.spawn(PROGRAM, *JOB, **via)
    job = Path("/proc", holder.stdout.readline().strip())
    proxy.lead_to(restored(single, tmp_path))
    assert holder.wait(PATIENCE.get()) == EXIT_LOST
    assert not job.exists()
    assert keeper.wait(PATIENCE.get()) == 1
    assert "has replaced" in keeper.stdout.read()


def await_output(process: "subprocess.Popen[str]", text: str) -> str:
    """Reads until `text` has come, and returns all that was read."""
    output = ""
    while text not in output:
        assert select.select([process.stdout], [], [], PATIENCE.get())[0], output
        piece = os.read(process.stdout.fileno(), 1 << 16)
        assert piece, output
        output += piece.decode()
    return output


@pytest.mark.parametrize("later_writes", [0, 3], ids=["behind", "ahead"])
def test_a_watch_follows_a_new_cluster(single: Cluster, later_writes: int) -> None:
    (proxy,) = single.proxies()
    single.etcdctl("put", "other", "v")
    single.etcdctl("put", "k", "old")
    watch = single.spawn(PROGRAM, "watch", "k", "--rev=1", ETCDCTL_ENDPOINTS=proxy.url)
    assert await_output(watch, "old\n") == "PUT\nk\nold\n"
    with Cluster(members=1) as new:
        new.etcdctl("put", "k", "new")
        for _ in range(later_writes):
            new.etcdctl("put", "other", "v")
        proxy.lead_to(new.endpoints[0])
        assert await_output(watch, "new\n") == "PUT\nk\nnew\n"


def test_watches_follow_a_restore_and_repeat_nothing(single: Cluster, tmp_path: Path) -> None:
    (proxy,) = single.proxies()
    single.etcdctl("put", "k", "old")
    watch = single.spawn(PROGRAM, "watch", "k", "--rev=1", ETCDCTL_ENDPOINTS=proxy.url)
    via = {"ETCDCTL_ENDPOINTS": proxy.url, "ETCDCTL_COMMAND_TIMEOUT": "5s"}
    locks = single.spawn(PROGRAM, "locks", "watch", "job", **via)
    await_output(watch, "old\n")
    await_output(locks, "\n")
    new = restored(single, tmp_path, "--mark-compacted=false")
    single.holdfast("put", "k", "new", ETCDCTL_ENDPOINTS=new).check_returncode()
    single.spawn(PROGRAM, "lock", "job", "--owner=newcomer", ETCDCTL_ENDPOINTS=new)
    proxy.lead_to(new)
    assert await_output(watch, "new\n") == "PUT\nk\nnew\n"
    await_output(locks, "newcomer")


def test_a_watch_stays_while_an_old_member_answers(cluster: Cluster, single: Cluster) -> None:
    proxies = cluster.proxies()
    via = {"ETCDCTL_ENDPOINTS": ",".join(proxy.url for proxy in proxies)}
    cluster.etcdctl("put", "k", "old")
    single.etcdctl("put", "other", "v")
    single.etcdctl("put", "k", "new")
    watch = cluster.spawn(PROGRAM, "watch", "k", "--rev=1", "--command-timeout=600s", **via)
    await_output(watch, "old\n")
    for member in (0, 1):
        cluster.do("kill", member=member)
    for proxy in proxies[:2]:
        proxy.lead_to(single.endpoints[0])
    proxies[2].lead_to(cluster.endpoints[2])
    assert not select.select([watch.stdout], [], [], 2 * BEYOND_AN_INQUIRY_SECONDS)[0]
    proxies[2].lead_to(single.endpoints[0])
    await_output(watch, "new\n")


def test_a_stray_first_endpoint_gets_no_command(single: Cluster, tmp_path: Path) -> None:
    stray = single.enter_context(closing(Breaker(restored(single, tmp_path))))
    stray.break_call("secret", RST_STREAM, NO_ERROR, is_processed=False)
    both = f"{stray.url},{single.endpoints[0]}"
    for command in (
        "locks",
        "locks show job",
        "locks history job",
        "locks release job --token=1 --reason=test",
        "locks watch job",
        "elections",
        "elections transfer job --to=1",
        f"snapshot save {tmp_path}/wrong",
        f"compare {both} {tmp_path}/backup",
        "bench put",
    ):
        done = single.holdfast(*command.split(), ETCDCTL_ENDPOINTS=both, ETCDCTL_USER="a:secret")
        assert done.returncode != 0, command
        assert "different clusters" in done.stderr, command
    assert not (tmp_path / "wrong").exists()
    assert not stray.broken
    single.holdfast("locks", ETCDCTL_ENDPOINTS=stray.url, ETCDCTL_USER="a:secret")
    assert stray.broken, "the proxy notices a password"


def test_a_stray_that_appears_later_shows_no_lock_as_free(single: Cluster, tmp_path: Path) -> None:
    stray = single.proxy(restored(single, tmp_path))
    first, second = (single.proxy(single.endpoints[0]) for _ in range(2))
    assert single.spawn(PROGRAM, "lock", "job", "--ttl=600s", "--owner=anna").stdout.readline()
    endpoints = f"{first.url},{second.url}"
    watch = single.spawn(PROGRAM, "locks", "watch", "job", ETCDCTL_ENDPOINTS=endpoints)
    await_output(watch, "anna")
    second.lead_to(stray.url)
    first.lead_to(single.endpoints[0])
    assert "anna" in await_output(watch, "\n").splitlines()[0]
    assert stray.accepted


def test_a_census_that_nobody_answers_is_repeated(single: Cluster, tmp_path: Path) -> None:
    proxies = [single.proxy(it) for it in (restored(single, tmp_path), single.endpoints[0])]
    for proxy in proxies:
        proxy.cut()
    endpoints = ",".join(proxy.url for proxy in proxies)
    put = single.spawn("sh", "-c", 'exec "$0" put k v 2>&1', PROGRAM, ETCDCTL_ENDPOINTS=endpoints)
    eventually("the first census is over", lambda: len(proxies[0].accepted) > 1)
    for proxy in reversed(proxies):
        proxy.heal()
    assert put.wait(PATIENCE.get()) == 1
    assert "different clusters" in put.stdout.read()


def test_a_stray_behind_a_balancer_gets_no_command(single: Cluster, tmp_path: Path) -> None:
    true = single.proxy(single.endpoints[0])
    stray = single.proxy(restored(single, tmp_path))
    balancer = single.enter_context(closing(Balancer(true)))
    for command in ("put k v", "lock job -- true", "status"):
        balancer.balance(stray, true)
        done = single.holdfast(*command.split(), ETCDCTL_ENDPOINTS=balancer.url)
        assert done.returncode == 1
        assert "different clusters" in done.stdout + done.stderr
    true.cut()
    balancer.balance(stray, true, true)
    done = single.holdfast("put", "k", "v", "--command-timeout=3s", ETCDCTL_ENDPOINTS=balancer.url)
    assert "most connections get no response" in done.stderr


def test_a_stray_behind_a_balancer_stops_no_job(single: Cluster, tmp_path: Path) -> None:
    true = single.proxy(single.endpoints[0])
    stray = single.proxy(restored(single, tmp_path))
    balancer = single.enter_context(closing(Balancer(true)))
    holder = single.spawn(PROGRAM, *JOB, ETCDCTL_ENDPOINTS=balancer.url)
    assert holder.stdout.readline()
    true.cut()
    balancer.balance(stray, true)
    eventually("the stray is reached", lambda: stray.accepted)
    with pytest.raises(subprocess.TimeoutExpired):
        holder.wait(BEYOND_AN_INQUIRY_SECONDS)
    true.heal()
    holder.terminate()
    assert holder.wait(PATIENCE.get()) == 128 + 15


def assert_in_doubt(cluster: Cluster, kind: int, code: int, *command: str) -> None:
    done = with_reset(cluster, kind, code, *command)
    assert done.returncode == 1, command
    assert "may or may not have been made" in done.stderr, command


def with_reset(
    cluster: Cluster, kind: int, code: int, *command: str
) -> "subprocess.CompletedProcess[str]":
    """The member carries out the call with the last argument, but its answer is lost."""
    with closing(Breaker(cluster.endpoints[0])) as breaker:
        breaker.break_call(command[-1], kind, code, is_processed=True)
        done = cluster.holdfast(*command, ETCDCTL_ENDPOINTS=breaker.url)
    assert breaker.broken == 1
    return done


def test_a_change_that_is_reset_is_sent_again_only_with_a_number(single: Cluster) -> None:
    update = ("member", "update", "m1", "--peer-urls", single.proxies()[0].url)
    assert_in_doubt(single, RST_STREAM, NO_ERROR, *update)
    for kind in (GOAWAY, RST_STREAM):
        with_reset(single, kind, NO_ERROR, "put", "k", f"value-{kind}").check_returncode()
    assert '"version":2,' in single.etcdctl("get", "k", "-w", "json")
    single.etcdctl("put", "doomed", "v")
    assert with_reset(single, RST_STREAM, NO_ERROR, "del", "doomed").stdout == "1\n"


@needs_releases
def test_a_put_without_a_number_that_is_reset_is_not_sent_again(tmp_path: Path) -> None:
    endings = [(GOAWAY, NO_ERROR)] + [(RST_STREAM, it) for it in range(LAST_ERROR_CODE + 1)]
    with ReleasedCluster(tmp_path, members=1) as single:
        for kind, code in endings:
            assert_in_doubt(single, kind, code, "put", "k", f"value-{kind}-{code}")
        assert f'"version":{len(endings)},' in single.etcdctl("get", "k", "-w", "json")


@contextmanager
def with_full_output(cluster: Cluster, *command: str) -> Iterator["subprocess.Popen[bytes]"]:
    reader, writer = os.pipe()
    for end in (reader, writer):
        cluster.callback(os.close, end)
    os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
    env = environment(cluster.variables)
    with subprocess.Popen([PROGRAM, *command], env=env, stdout=writer, stderr=writer) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("command", ["lock", "keep-alive"])
def test_output_that_is_not_read_delays_no_renewal_and_no_loss(
    single: Cluster, command: str
) -> None:
    ttl = 8
    if command == "lock":
        arguments, code = ["lock", "a", f"--ttl={ttl}s"], EXIT_LOST
    else:
        arguments, code = ["lease", "keep-alive", grant_lease(single, ttl)], 1

    def leases() -> list[dict[str, str]]:
        return single.post("/v3/lease/leases", {}).get("leases", [])

    with with_full_output(single, *arguments) as process:
        eventually("it has a lease", leases)
        end = now() + 1.5 * ttl
        eventually("its first TTL is over", lambda: now() > end)
        (lease,) = leases()
        single.post("/v3/lease/revoke", lease)
        assert process.wait(PATIENCE.get()) == code


def test_keep_alive_ends_when_its_output_is_closed(single: Cluster) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    single.callback(os.close, writer)
    command = [PROGRAM, "lease", "keep-alive", grant_lease(single, 600)]
    env = environment(single.variables)
    assert (
        subprocess.call(command, env=env, stdout=writer, timeout=PATIENCE.get()) == EXIT_CLOSED_PIPE
    )


def test_a_job_that_an_outage_has_stopped_is_recorded_as_lost(
    single: Cluster, tmp_path: Path
) -> None:
    (proxy,) = single.proxies()
    healed = tmp_path / "healed"
    os.mkfifo(healed)
    script = "trap 'echo stopping; read _ < \"$0\"; exit' TERM; echo working; sleep 600 & wait"
    job = ("lock", "job", "--ttl=30s", "--grace=10s", "--", "sh", "-c", script, healed)
    holder = single.spawn(PROGRAM, *job, ETCDCTL_ENDPOINTS=proxy.url)
    await_output(holder, "working")
    proxy.cut()
    await_output(holder, "stopping")
    # The lease has a third of its TTL left, so the command can still release its place.
    proxy.heal()
    healed.write_text("\n")
    assert holder.wait(PATIENCE.get()) == EXIT_LOST
    row = json.loads(single.holdfast("locks", "history", "job", "--json").stdout)
    assert row["loss"] == "unconfirmed"
