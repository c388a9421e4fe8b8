"""Clients find a healthy member behind DNS names, nginx and HAProxy, and after changes."""

import re
import subprocess
from pathlib import Path

import pytest

from cluster import ETCDCTL, MEMBERS, Cluster, await_listener, free_port
from drivers import CLIENTS, COMMANDS, PROGRAM, ROOT, Driver, lock

# Above the 1,000 requests after which nginx sends GOAWAY.
WRITES, AT_ONCE = 1100, 50


def balancer(cluster: Cluster, kind: str, folder: Path) -> str:
    """Starts a proxy with the settings that the manual prints."""
    manual, port = (ROOT / "docs/operate/proxies.md").read_text(), free_port()
    text = re.search(f"```{kind}\n(.*?)```", manual, re.S)[1].replace(
        "10.0.0.9:2379", f"127.0.0.1:{port}"
    )
    for number, endpoint in enumerate(cluster.endpoints, 1):
        text = text.replace(f"10.0.0.{number}:2379", endpoint.removeprefix("http://"))
    if kind == "nginx":
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{it}_temp_path {it};" for it in kinds)
        text = f"http {{ access_log off; {paths} {text} }}"
        text += " daemon off; master_process off; pid pid; events {}"
    (folder / "settings").write_text(text)
    flags = ["-p", folder, "-e", "stderr", "-c"] if kind == "nginx" else ["-db", "-n", "200", "-f"]
    cluster.spawn(kind, *flags, folder / "settings")
    await_listener(port)
    return f"http://127.0.0.1:{port}"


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
    for client in CLIENTS:
        (proxy,) = single.proxies()
        held = single.connect(client, [proxy]).hold(lock(client))
        for write in [held.guard("put", key="k", value="v") for _ in range(AT_ONCE)]:
            write.succeeds()
        assert len(proxy.accepted) == 2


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
