"""Clients find a healthy member behind DNS names, nginx and HAProxy, and after changes."""

import subprocess
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest

from balancers import PrintedProxy
from cluster import (
    DEFAULT_TIMEOUTS,
    ETCDCTL,
    MEMBERS,
    Cluster,
    Proxy,
    RecommendedCluster,
    await_listener,
    free_port,
)
from drivers import CLIENTS, COMMANDS, MULTIPLEXING_CLIENTS, PROGRAM, Driver, lock
from inbox import eventually
from scene import Scene
from test_command_safety import await_output, grant_lease

# Above the 1,000 requests after which nginx sends GOAWAY.
WRITES, AT_ONCE = 1100, 50
# Above the 128 calls that nginx allows on a connection.
WATCHES = 150
# Seconds. A cluster from `holdfast init` grants this.
DEFAULT_TTL = 30
# So many calls show that a client repeats them. They are up to 3 s apart.
ATTEMPTS = 3
# nginx's directives for each HTTP status. The last is UNIMPLEMENTED, from a proxy that speaks gRPC.
PROXY_ANSWERS = {it: f"return {it};" for it in (401, 403, 404, 429, 503)} | {
    204: "add_header content-type application/grpc; add_header grpc-status 12; return 204;"
}


def balancer(cluster: Cluster, kind: str, folder: Path, *members: str, rules: str = "") -> str:
    """Starts a proxy with the settings that the manual prints, by default for all members."""
    ports, ca = [free_port(), free_port()], cluster.state.get("ca")
    proxy = PrintedProxy(kind, members or cluster.endpoints, ports, ca, rules=rules)
    cluster.spawn(*proxy.prepare(folder))
    await_listener(ports[0])
    return proxy.url


def with_hosts(folder: Path, hosts: str) -> list[str]:
    """The beginning of a command that runs with this file of hosts."""
    (folder / "hosts").write_text(hosts)
    script = 'mount --bind "$0" /etc/hosts && exec "$@"'
    return ["unshare", "--map-root-user", "--mount", "sh", "-c", script, str(folder / "hosts")]


def connect_by_name(
    cluster: Cluster, prefix: list[str], ttl: int = 60, **variables: str
) -> list[Driver]:
    drivers = [Driver(client, variables, prefix + COMMANDS[client]) for client in CLIENTS]
    for driver in drivers:
        cluster.callback(driver.kill)
    for driver in drivers:
        driver.run("connect", ttl=ttl, grace=1, owner=driver.client, timeout=10)
    return drivers


def test_no_write_fails_for_a_goaway(cluster: Cluster, tmp_path: Path) -> None:
    drivers = cluster.connect_all(ETCDCTL_ENDPOINTS=balancer(cluster, "nginx", tmp_path))
    for driver in drivers:
        watch = driver.start("watch", key=driver.client, quiet=True)
        watch.next("update")
        for _ in range(WRITES // AT_ONCE):
            for write in [
                driver.start("put", key=driver.client, value="v") for _ in range(AT_ONCE)
            ]:
                write.succeeds()
                watch.next("update")
        assert f'"version":{WRITES},' in cluster.etcdctl("get", driver.client, "--write-out=json")


@pytest.mark.parametrize("kind", ["nginx", "haproxy"])
def test_every_stream_notices_a_hung_member_behind_a_balancer(
    cluster: Cluster, tmp_path: Path, kind: str
) -> None:
    leader, url = cluster.leader(), balancer(cluster, kind, tmp_path)
    direct = cluster.connect(CLIENTS[0], ETCDCTL_ENDPOINTS=cluster.endpoints[leader])
    drivers = cluster.connect_all(timeout=5, ETCDCTL_ENDPOINTS=url)
    holders = [driver.hold(lock(driver.client)) for driver in drivers]
    streams = []
    for driver in drivers:
        for do, event, is_news in (
            ("observe", "leader", lambda it: it["value"] == "new"),
            ("watch", "update", lambda it: it["values"] == {"k": "new"}),
            ("group", "members", lambda it: "new" in it["members"]),
        ):
            # The balancer gives one of these to each member.
            for _ in range(MEMBERS):
                streams.append((driver.start(do, name="n", key="k", member="old"), event, is_news))
                streams[-1][0].next(event)
    cluster.do("pause", member=(leader + 1) % MEMBERS)
    direct.run("put", key="k", value="new")
    direct.start("lead", name="n", value="new")
    direct.start("group", name="n", member="new")
    for call, event, is_news in streams:
        while not is_news(call.next(event)):
            pass
    assert all(held.valid() for held in holders)


def test_no_holder_behind_a_balancer_loses_its_lock_to_a_hung_member(tmp_path: Path) -> None:
    """nginx chooses a member for each call, and HAProxy with TLS one for each connection."""
    with RecommendedCluster("app/") as cluster:
        holders = []
        for kind in ("nginx", "haproxy"):
            url = balancer(cluster, kind, tmp_path)
            for client in CLIENTS * 2:
                driver = cluster.launch(client, ETCDCTL_ENDPOINTS=url, **DEFAULT_TIMEOUTS)
                driver.run("connect", owner=client)
                holders.append(driver.hold(lock(f"app/{len(holders)}")))

        def count_connections() -> list[int]:
            return [len(held.driver.log.seen("connected")) for held in holders]

        # The members hang in turn, until that has struck a holder.
        before, leader = count_connections(), cluster.leader()
        for step in range(1, MEMBERS + 1):
            cluster.do("pause", member=(leader + step) % MEMBERS)
            # From then on, only a renewal after the fault can have kept a lock.
            time.sleep(DEFAULT_TTL)
            assert [held.driver for held in holders if not held.valid()] == []
            if count_connections() != before:
                return
            cluster.do("resume", member=(leader + step) % MEMBERS)
        pytest.fail("no holder has moved")


def test_haproxy_passes_calls_on_while_no_member_is_ready(cluster: Cluster, tmp_path: Path) -> None:
    ports = [free_port(), free_port()]
    proxy = PrintedProxy("haproxy", cluster.endpoints[:1], ports)
    process = cluster.spawn("sh", "-c", 'exec "$@" 2>&1', "sh", *proxy.prepare(tmp_path))
    await_listener(ports[0])
    for member in range(1, MEMBERS):
        cluster.do("kill", member=member)
    await_output(process, "is DOWN")
    with urlopen(f"{proxy.url}/version") as answer:
        assert b"etcdserver" in answer.read()


def test_more_watches_than_a_proxy_has_streams(single: Cluster, tmp_path: Path) -> None:
    for driver in single.connect_all(ETCDCTL_ENDPOINTS=balancer(single, "nginx", tmp_path)):
        watches = []
        for _ in range(WATCHES):
            watches.append(driver.start("watch", key=driver.client, quiet=True))
            watches[-1].next("update")
        driver.run("put", key=driver.client, value="v")
        for watch in watches:
            watch.next("update")
        driver.kill()


def answering_balancer(cluster: Cluster, folder: Path, member: str) -> str:
    """While a file with its number exists, nginx answers with that status."""
    rules = "".join(f"if (-f {folder}/{it}) {{ {how} }}" for it, how in PROXY_ANSWERS.items())
    return balancer(cluster, "nginx", folder, member, rules=f"access_log {folder}/log; {rules}")


@pytest.mark.parametrize("command", ["watch", "locks", "lease"])
def test_no_answer_of_a_proxy_ends_a_command_that_keeps_running(
    single: Cluster, tmp_path: Path, command: str
) -> None:
    (member,) = single.proxies()
    url = answering_balancer(single, tmp_path, member.url)
    single.etcdctl("put", "k", "old")
    arguments, news = {
        "watch": (["k", "--rev=1"], "newcomer"),
        "locks": (["watch", "job", "--command-timeout=60s"], "newcomer"),
        "lease": (["keep-alive", grant_lease(single, 15)], "keepalived"),
    }[command]
    process = single.spawn(PROGRAM, command, *arguments, ETCDCTL_ENDPOINTS=url)
    await_output(process, "\n")

    def has_tried(status: int) -> bool:
        assert process.poll() is None, status
        return (tmp_path / "log").read_text().count(f'" {status} ') > ATTEMPTS

    for status in PROXY_ANSWERS:
        (tmp_path / str(status)).touch()
        member.lead_to(single.endpoints[0])
        eventually("it has tried", partial(has_tried, status))
        (tmp_path / str(status)).unlink()
        if command == "lease":
            # The next answer must meet a renewal, and not only the question of a new connection.
            await_output(process, news)
    single.etcdctl("put", "k", "newcomer")
    single.spawn(PROGRAM, "lock", "job", "--owner=newcomer")
    await_output(process, news)


def test_no_answer_of_a_proxy_ends_a_loop_a_watch_or_a_shard(
    single: Cluster, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    (member,) = single.proxies()
    url = answering_balancer(single, tmp_path, member.url)
    drivers = single.connect_all(ETCDCTL_ENDPOINTS=url)
    watches = [driver.start("watch", key="k") for driver in drivers]
    loops = [driver.start("lead", name="e", value="v") for driver in drivers]
    loops += [it.start("shards", name=it.client, member="m", count=1) for it in drivers]
    single.await_places("e", len(drivers))
    for watch in watches:
        watch.next("update")
    # Each client repeats its session, its watch and the watch of its group.
    calls = 3 * ATTEMPTS * len(drivers)
    for status in PROXY_ANSWERS:
        (tmp_path / str(status)).touch()
        member.lead_to(single.endpoints[0])
        answer = f'" {status} '
        eventually("all have tried", lambda it=answer: log.read_text().count(it) > calls)
        (tmp_path / str(status)).unlink()
        # Otherwise all answers would be one outage, which outlasts the holds.
        for driver in drivers:
            driver.hold(lock(f"between-{driver.client}")).release().succeeds()
    single.etcdctl("put", "k", "v")
    for watch in watches:
        while not watch.next("update")["values"]:
            pass
        watch.driver.hold(lock(f"after-{watch.driver.client}"))
    assert not any(loop.seen("done", "cancelled") for loop in loops)


def test_each_address_of_a_name_is_tried(cluster: Cluster, tmp_path: Path) -> None:
    hosts, port = [f"127.0.0.{number}" for number in (2, 3, 4)], free_port()
    proxies = [cluster.proxy(*pair, port) for pair in zip(cluster.endpoints, hosts, strict=True)]
    prefix = with_hosts(tmp_path, "".join(f"{host} members.test\n" for host in hosts))
    name = {"ETCDCTL_ENDPOINTS": f"members.test:{port}"}
    drivers = connect_by_name(cluster, prefix, **name)
    holders = [driver.hold(lock(driver.client)) for driver in drivers]
    command = cluster.spawn(*prefix, PROGRAM, "lock", "command", "--ttl=12s", **name)
    cluster.await_places("command", 1)
    for number, proxy in enumerate(proxies):
        proxy.cut()
        listing = cluster.spawn(*prefix, PROGRAM, "locks", **name)
        for call in [driver.acquire(lock(f"{driver.client}-{number}")) for driver in drivers]:
            call.granted()
        for call in [held.guard("get", key="k") for held in holders]:
            call.succeeds()
        assert listing.wait() == 0
        proxy.heal()
    assert command.poll() is None


def test_a_client_with_one_name_moves_with_its_holds_from_a_member_that_stops(
    client: str, tmp_path: Path
) -> None:
    hosts, port = [f"127.0.0.{number}" for number in (2, 3, 4)], free_port()
    with Scene(client, endpoints=len(hosts)) as scene, ExitStack() as proxies:
        for endpoint, host in zip(scene.server.endpoints, hosts, strict=True):
            proxies.callback(Proxy(endpoint, host, port).close)
        scene.prefix = with_hosts(tmp_path, "".join(f"{host} members.test\n" for host in hosts))
        scene.variables = {"ETCDCTL_ENDPOINTS": f"members.test:{port}"}
        scene.connect()
        held, enter = scene.hold("a", token=5)
        former = scene.stream
        assert former.metadata["holdfast-can-move"] == "1"
        former.send("move", stopping=True)
        assert scene.accept("attach").endpoint != former.endpoint
        scene.stream.grant(enter, token=5)
        scene.stream.attached()
        scene.settle()
        assert held.valid()


@pytest.mark.parametrize("name", ["pod.members", "*.members"])
def test_a_self_signed_certificate_is_accepted(single: Cluster, tmp_path: Path, name: str) -> None:
    cert, key, port = str(tmp_path / "cert"), str(tmp_path / "key"), free_port()
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=holdfast"]
    subprocess.run(
        [*request, "-addext", f"subjectAltName=DNS:{name}", "-keyout", key, "-out", cert],
        check=True,
    )
    flags = [f"--{it}-client-urls=https://127.0.0.1:{port}" for it in ("listen", "advertise")]
    flags += [
        f"--cert-file={cert}",
        f"--key-file={key}",
        f"--trusted-ca-file={cert}",
        "--client-cert-auth",
    ]
    single.spawn(
        PROGRAM,
        f"--data-dir={tmp_path / 'data'}",
        f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
        *flags,
    )
    await_listener(port)
    prefix = with_hosts(tmp_path, "127.0.0.1 pod.members\n")
    variables = {
        "ETCDCTL_ENDPOINTS": f"pod.members:{port}",
        "ETCDCTL_CERT": cert,
        "ETCDCTL_KEY": key,
    }
    for trust in ({"ETCDCTL_CACERT": cert}, {"ETCDCTL_INSECURE_SKIP_TLS_VERIFY": "true"}):
        assert (
            single.spawn(*prefix, PROGRAM, "lock", "a", "--", "true", **variables, **trust).wait()
            == 0
        )
        for driver in connect_by_name(single, prefix, **variables, **trust):
            driver.hold(lock("a")).release().succeeds()


def test_a_burst_of_first_calls_shares_one_connection(single: Cluster) -> None:
    for client in MULTIPLEXING_CLIENTS:
        (proxy,) = single.proxies()
        held = single.connect(client, [proxy]).hold(lock(client))
        before = len(proxy.accepted)
        for write in [held.guard("put", key="k", value="v") for _ in range(AT_ONCE)]:
            write.succeeds()
        assert len(proxy.accepted) == before + 1


def test_endpoints_and_credentials_change_under_a_holder() -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", "first", "app/")
        cluster.add_user("heir", "secret", "app/")
        (former,), (later,) = cluster.proxies(), cluster.proxies()
        drivers = cluster.connect_all([former], ETCDCTL_USER="app:first")
        holders = [driver.hold(lock(f"app/{driver.client}")) for driver in drivers]
        for driver in drivers:
            driver.start("set_endpoints", value="no://where").fails("invalid")
            driver.run("set_endpoints", value=later.url)
            driver.run("set_login", name="app", value="second")
        passwd = 'echo second | "$0" user passwd app --interactive=false'
        assert cluster.spawn("sh", "-c", passwd, ETCDCTL).wait() == 0
        former.refuses = True
        for proxy in (former, later):
            proxy.lead_to(cluster.endpoints[0])
            for held in holders:
                held.driver.hold(lock("app/other")).release().succeeds()
                held.guard("get", key="app/k").succeeds()
                held.driver.run("set_login", name="heir", value="secret")
        assert all(held.valid() for held in holders)
        cluster.etcdctl("user", "delete", "app")
        for held in holders:
            held.driver.hold(lock(f"app/heir-{held.driver.client}"))
            held.fails("lost")
