"""The client of the guide to gRPC under kills, restarts and partitions.

After each fault, the holder in the cluster's own keys must be a client that works with its token.
"""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

from cluster import MEMBERS, Cluster
from drivers import ROOT, environment
from inbox import PATIENCE, Inbox, eventually, now
from partitions import Members
from test_manual import blocks

pytestmark = pytest.mark.manual

*_, GENERATE_PYTHON, GENERATE_GO, _RUN = blocks("sh", ROOT / "docs/guide/grpc.md")
CLIENT = (ROOT / "docs/examples/grpc/holder.py").read_text()
(TTL,) = map(int, re.findall(r"^TTL = (\d+)", CLIENT, re.M))
VERBS = ("lock", "campaign")
# Seconds. Only a signal ends this work.
ENDLESS = 3600


def encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


class Holder:
    """One run of the program, with the times at which it reported its work."""

    def __init__(self, program: Path, verb: str, addresses: list[str]) -> None:
        command = [sys.executable, str(program), verb, verb, str(ENDLESS), *addresses]
        self.process = subprocess.Popen(
            command, env=environment({}), stdout=subprocess.PIPE, text=True
        )
        self.lines: Inbox[str] = Inbox()
        self.times: list[float] = []
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            self.times.append(now())
            self.lines.put(line)
        self.lines.close()

    def token(self) -> int:
        """Waits until it works."""
        return int(self.lines.take("the work starts").split()[-1])

    def await_end(self) -> None:
        assert self.lines.take("the work stops") == "stopped\n"
        assert self.process.wait(PATIENCE.get()) != 0


class Site(Members):
    """The members, and one queue for each service, which has the name of its verb."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.program = folder / "holder.py"
        self.program.write_text(CLIENT)
        generate = GENERATE_PYTHON.splitlines()[-1].replace("python", sys.executable, 1)
        env = environment({"client": str(folder)})
        subprocess.run(["bash", "-ec", generate], cwd=ROOT, env=env, check=True)
        # The member that the test itself asks.
        self.witness = 0

    def queue(self, verb: str) -> list[dict[str, Any]]:
        keys = {"key": encoded(f"{verb}/"), "range_end": encoded(f"{verb}0")}
        answers = []

        def answered() -> bool:
            answers.append(self.post(self.witness, "/v3/kv/range", keys))
            return answers[-1] is not None

        eventually("the witness answers", answered)
        return sorted(answers[-1].get("kvs", []), key=lambda it: int(it["create_revision"]))

    def tokens(self, verb: str) -> list[int]:
        return [int(place["create_revision"]) for place in self.queue(verb)]

    def join(self, verb: str, *members: int) -> Holder:
        """Starts a client with these members as its endpoints, and waits for its place."""
        before = set(self.tokens(verb))
        holder = Holder(self.program, verb, [self.addresses[member] for member in members])
        self.callback(holder.process.wait)
        self.callback(holder.process.kill)
        eventually("the client has a place", lambda: set(self.tokens(verb)) - before)
        return holder

    def confirm(self, verb: str, holder: Holder) -> int:
        """Waits until the client works, and checks that it is the cluster's holder."""
        token = holder.token()
        assert self.tokens(verb)[0] == token
        return token


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Site(tmp_path) as site:
        for member in range(MEMBERS):
            site.start(member)
        site.await_all()
        yield site


def strike(site: Site, fault: str, member: int) -> None:
    process = site.processes[member]
    if fault == "partition":
        site.cut_off(member)
    else:
        process.send_signal(signal.Signals[fault])
    if fault in ("SIGKILL", "SIGTERM"):
        process.wait(PATIENCE.get())
    eventually("the member does not serve", lambda: not site.serves(member))


def repair(site: Site, fault: str, member: int) -> None:
    if fault == "partition":
        site.heal(member)
    elif fault == "SIGSTOP":
        site.processes[member].send_signal(signal.SIGCONT)
    else:
        site.start(member)
    site.await_all()


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("fault", ["SIGKILL", "SIGTERM", "SIGSTOP", "partition"])
def test_the_clusters_holder_knows_it_when_its_member_fails(
    site: Site, fault: str, role: str
) -> None:
    victim = (site.leader() + (role == "follower")) % MEMBERS
    order = [(victim + step) % MEMBERS for step in range(MEMBERS)]
    site.witness = order[1]
    queues = {verb: [site.join(verb, *order) for _ in range(3)] for verb in VERBS}
    working = {verb: site.confirm(verb, holders[0]) for verb, holders in queues.items()}

    def hand_over(verb: str) -> None:
        holder, *waiters = queues[verb]
        assert site.tokens(verb)[0] == working[verb], "it has kept the lock through the fault"
        assert [len(it.times) for it in queues[verb]] == [1] + [0] * len(waiters)
        holder.process.terminate()
        holder.await_end()
        if waiters:
            # A waiter that leaves a member just as it recovers joins the queue anew.
            eventually("a waiter works", lambda: any(it.times for it in waiters))
            queues[verb] = sorted(waiters, key=lambda it: not it.times)
            working[verb] = site.confirm(verb, queues[verb][0])

    strike(site, fault, victim)
    for verb in VERBS:
        hand_over(verb)
    # The member now ends the calls that were left there. That must not remove the holder's place.
    repair(site, fault, victim)
    for verb in VERBS:
        hand_over(verb)
        hand_over(verb)
        assert not site.tokens(verb)


def test_a_holder_that_is_cut_off_stops_before_the_next_one_starts(site: Site) -> None:
    site.witness = 1
    queues = {verb: (site.join(verb, 0), site.join(verb, 1, 2)) for verb in VERBS}
    for verb, (first, _) in queues.items():
        site.confirm(verb, first)
    strike(site, "partition", 0)
    for verb, (first, second) in queues.items():
        site.confirm(verb, second)
        assert first.lines.take("the work stops") == "stopped\n"
        assert first.times[1] < second.times[0]


def test_a_killed_holder_is_succeeded_and_one_without_its_key_stops(site: Site) -> None:
    queues = {verb: [site.join(verb, 0, 1, 2) for _ in range(3)] for verb in VERBS}
    for verb, (killed, _, _) in queues.items():
        site.confirm(verb, killed)
        killed.process.kill()
    for verb, (_, robbed, last) in queues.items():
        site.confirm(verb, robbed)
        assert site.post(0, "/v3/kv/deleterange", {"key": site.queue(verb)[0]["key"]})["deleted"]
        robbed.await_end()
        site.confirm(verb, last)


def test_a_waiter_that_gives_up_after_a_crash_leaves_no_place(site: Site) -> None:
    """The killed member has left the place, and the waiter has had no time to repeat its call."""
    site.witness = 1
    first, waiter = site.join("lock", 1, 2), site.join("lock", 0, 1, 2)
    token = site.confirm("lock", first)
    waiter.process.send_signal(signal.SIGSTOP)
    strike(site, "SIGKILL", 0)
    assert len(site.tokens("lock")) == 2
    waiter.process.terminate()
    waiter.process.send_signal(signal.SIGCONT)
    waiter.process.wait(PATIENCE.get())
    assert site.tokens("lock") == [token]


def test_a_client_that_renews_elsewhere_holds_without_knowing_it(site: Site) -> None:
    """So the test of a partition would notice a client that breaks the fourth rule."""
    rule = "await self.renew_until(channel, call)"
    assert rule in CLIENT
    site.program.write_text(
        CLIENT.replace(rule, "await self.at_any_member(self.renew_until, call)")
    )
    victim = (site.leader() + 1) % MEMBERS
    site.witness = (victim + 1) % MEMBERS
    first, second = site.join("lock", site.witness), site.join("lock", victim, site.witness)
    site.confirm("lock", first)
    token = site.tokens("lock")[1]
    strike(site, "partition", victim)
    first.process.terminate()
    first.await_end()
    with pytest.raises(subprocess.TimeoutExpired):
        second.process.wait(1.5 * TTL)
    assert site.tokens("lock") == [token]
    assert not second.lines.history()


def test_unlock_takes_the_key_of_a_place_and_not_the_name(single: Cluster) -> None:
    lease = single.post("/v3/lease/grant", {"TTL": ENDLESS})["ID"]
    single.post("/v3/lock/lock", {"name": encoded("report"), "lease": lease})
    with pytest.raises(HTTPError) as refusal:
        single.post("/v3/lock/unlock", {"key": encoded("report")})
    assert "the key that Lock returned" in json.load(refusal.value)["message"]
    single.post("/v3/lock/unlock", {"key": encoded(f"report/{int(lease):x}")})
    assert not single.places("report")


USES_THE_GO_CLIENT = """package main
import ("context"; "fmt"; "os"; "google.golang.org/grpc"; "example.com/app/etcdpb")
func must[T any](value T, err error) T { if err != nil { panic(err) }; return value }
func main() {
    ctx, member := context.Background(), must(grpc.Dial(os.Args[1], grpc.WithInsecure()))
    lease := must(etcdpb.NewLeaseClient(member).LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{TTL: 60, ID: 7}))
    held := must(etcdpb.NewLockClient(member).Lock(ctx, &etcdpb.LockRequest{Name: []byte("a"), Lease: lease.ID}))
    won := must(etcdpb.NewElectionClient(member).Campaign(ctx, &etcdpb.CampaignRequest{Name: []byte("b"), Lease: lease.ID}))
    fmt.Println(string(held.Key), string(won.Leader.Key))
}"""  # noqa: E501


def test_the_generated_go_client_locks_and_campaigns(single: Cluster, tmp_path: Path) -> None:
    module = tmp_path / "src/example.com/app"
    module.mkdir(parents=True)
    env = environment({"client": str(module)})
    subprocess.run(["bash", "-ec", GENERATE_GO], cwd=ROOT, env=env, check=True)
    (module / "main.go").write_text(USES_THE_GO_CLIENT)
    # Debian's sources of gRPC stand in for the modules that a user downloads.
    env = os.environ | {"GO111MODULE": "off", "GOPATH": f"{tmp_path}:/usr/share/gocode"}
    subprocess.run(["go", "build", "-o", "app"], cwd=module, env=env, check=True)
    client = single.spawn(module / "app", single.endpoints[0].removeprefix("http://"))
    assert client.stdout
    assert client.stdout.read() == "a/7 b/7\n"
