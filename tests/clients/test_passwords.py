"""Password files, and passwords that change under running jobs."""

import os
import threading
import time
from pathlib import Path
from typing import Any

import grpc
import pytest

from cluster import Cluster
from drivers import CLIENTS, PROGRAM, Driver, lock
from inbox import eventually, now
from messages import holdfast
from scene import Scene
from scripted import UNAUTHENTICATED, Stream

# A client reads its file this often.
READ_SECONDS = 2
# The forms of the password `sé cret`.
FORMS = [
    "sé cret".encode(),
    "sé cret\r\nsecond\r\n".encode("utf-8-sig"),
    "sé cret \t\n".encode(),
    "sé cret\n".encode() + b"\xff" * 100_000,
]
FAULTS = {
    b"": "empty",
    b"\nhidden": "empty",
    b"hidden" * 20_000: "too long",
    b"hidden\xff\n": "UTF-8",
    "hidden\r\n".encode("utf-16"): "UTF-8",
    # Without a byte order mark, these are valid UTF-8.
    "hidden\r\n".encode("utf-16-le"): "UTF-8",
    "hidden\r\n".encode("utf-16-be"): "UTF-8",
}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    replace(tmp_path / "password", "old")
    return tmp_path / "password"


def replace(file: Path, password: str) -> None:
    """Exchanges a link, as Kubernetes does. The former target stays as it is."""
    target, link = file.with_name(f"with-{password}"), file.with_name("link")
    target.write_text(f"{password}\n")
    link.symlink_to(target)
    link.replace(file)


def login(file: Path | str) -> dict[str, str]:
    return {"ETCDCTL_USER": "app", "HOLDFAST_PASSWORD_FILE": str(file)}


def connect(scene: Scene, file: Path, password: str = "old", **options: float) -> None:
    scene.server.passwords = {password}
    scene.variables = login(file)
    scene.connect(**options)


def sent(scene: Scene) -> list[str]:
    return [it.password for it in scene.server.logins]


def await_warning(driver: Driver, words: str) -> None:
    while words not in driver.log.next("password_file")["text"].lower():
        pass


def accept_new_token(scene: Scene) -> Stream:
    before = scene.stream
    stream = scene.accept("attach")
    assert stream.metadata["token"] != before.metadata["token"]
    return stream


def write_with_expired_token(scene: Scene) -> None:
    write = scene.driver.start("put", key="k", value="v")
    scene.server.key_calls.take("put").answer(UNAUTHENTICATED)
    scene.server.key_calls.take("put").answer(checked=0)
    write.succeeds()


def refuse_session(scene: Scene) -> None:
    """Ends the stream, and the one that attaches with the same token."""
    scene.interrupt(UNAUTHENTICATED).end(UNAUTHENTICATED)


def test_a_session_renews_while_it_switches_and_switches_once(scene: Scene, file: Path) -> None:
    connect(scene, file)
    held, enter = scene.hold("a", token=5)
    scene.server.passwords = {"old", "new"}
    scene.server.answers_logins.clear()
    replace(file, "new")
    eventually("it logs in", lambda: "new" in sent(scene))
    # After a minute, the attempt would be abandoned.
    scene.ping(after=15)
    scene.settle()
    scene.server.answers_logins.set()
    stream = accept_new_token(scene)
    stream.grant(enter, token=5)
    stream.attached()
    # Each warning proves a further look at the file.
    file.write_text("")
    await_warning(scene.driver, "empty")
    file.unlink()
    await_warning(scene.driver, "no such file")
    assert (sent(scene), len(scene.server.streams.history())) == (["old", "new"], 2)
    write_with_expired_token(scene)
    assert sent(scene)[2:] == ["new"]
    assert held.valid()


def test_a_file_may_change_before_the_cluster(scene: Scene, file: Path) -> None:
    connect(scene, file)
    replace(file, "hidden")
    await_warning(scene.driver, "refuses")
    write_with_expired_token(scene)
    assert sent(scene).count("old") == 2
    scene.settle()
    assert len(scene.server.streams.history()) == 1
    scene.server.passwords = {"old", "hidden"}
    accept_new_token(scene)
    assert "hidden" not in str(scene.driver.events.history())


def test_tries_of_a_refused_password_slow_down(scene: Scene, file: Path) -> None:
    connect(scene, file)
    replace(file, "wrong")
    eventually("the fifth try", lambda: sent(scene).count("wrong") == 5)
    # The next pause is at least 8 s. Nothing announces that a client does not try.
    time.sleep(2.5 * READ_SECONDS)
    assert sent(scene).count("wrong") == 5


def test_the_session_follows_a_call_that_has_found_the_password(scene: Scene, file: Path) -> None:
    connect(scene, file)
    scene.server.passwords = {"new"}
    replace(file, "new")
    write_with_expired_token(scene)
    assert sent(scene).count("old") == 1
    accept_new_token(scene)


def test_a_waiter_fails_if_its_file_lags_for_a_ttl(scene: Scene, file: Path) -> None:
    ttl = 6
    connect(scene, file, ttl=ttl, grace=1)
    waiter, _ = scene.wait("a", token=5)
    scene.server.passwords = {"new"}
    began = now()
    refuse_session(scene)
    assert waiter.fails("unauthenticated")["at"] >= began + ttl
    # The first login, two refusals at once, and one after each pause of at least 0.5, 1, 2 and 4 s.
    assert len(sent(scene)) <= 7


def test_a_read_that_hangs_stops_neither_renewals_nor_logins(scene: Scene, file: Path) -> None:
    connect(scene, file)
    held, _ = scene.hold("a", token=5)
    # Opening a pipe without a writer blocks, as a lost file server does.
    os.mkfifo(file.with_name("pipe"))
    file.with_name("pipe").replace(file)
    await_warning(scene.driver, "hangs")
    scene.ping()
    write_with_expired_token(scene)
    held.release().succeeds()
    scene.driver.run("close")


def test_a_pipe_is_read_once(scene: Scene, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    threading.Thread(target=pipe.write_text, args=["old\n"], daemon=True).start()
    connect(scene, pipe)
    replace(pipe, "other")
    write_with_expired_token(scene)
    assert sent(scene) == ["old", "old"]


def test_a_relative_path_outlasts_a_change_of_directory(
    scene: Scene, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if scene.client == "java":
        pytest.skip("a JVM cannot change its directory")
    monkeypatch.chdir(file.parent)
    connect(scene, Path(file.name))
    scene.driver.run("chdir", name="/")
    scene.server.passwords = {"new"}
    replace(file, "new")
    accept_new_token(scene)


def test_set_login_replaces_the_file(scene: Scene, file: Path) -> None:
    connect(scene, file)
    scene.server.passwords = {"old", "set"}
    scene.driver.run("set_login", name="app", value="set")
    write_with_expired_token(scene)
    assert sent(scene) == ["old", "set"]


def test_ordinary_forms_of_a_file_are_read(client: str, file: Path) -> None:
    for content, password in [*((it, "sé cret") for it in FORMS), (b" ends \n", " ends ")]:
        file.write_bytes(content)
        with Scene(client) as scene:
            connect(scene, file, password)
            assert sent(scene)[-1] == password


def test_a_client_does_not_start_with_an_unusable_file(client: str, file: Path) -> None:
    def refusal(**variables: str) -> str:
        with Scene(client) as scene:
            scene.variables = login(file) | variables
            scene.launch()
            message = scene.driver.start("connect", owner="a").fails("invalid")["message"]
        assert "hidden" not in message
        return str(message)

    assert "only one" in refusal(ETCDCTL_PASSWORD="hidden")
    assert "only one" in refusal(ETCDCTL_USER="app:hidden")
    for content, words in FAULTS.items():
        file.write_bytes(content)
        message = refusal()
        assert words in message
        assert str(file) in message
    file.unlink()
    assert str(file) in refusal()


def test_a_file_that_has_never_worked_fails_at_once(scene: Scene, file: Path) -> None:
    scene.server.passwords = {"new"}
    scene.variables = login(file)
    scene.launch()
    ended = scene.driver.start("connect", owner="a", ttl=600).next("done")
    if not ended.get("error"):
        ended = scene.driver.acquire(lock("a")).next("done")
    assert ended["error"] == "unauthenticated"


class Fleet:
    """A holder and a standby of each library and of the command, and idle sessions."""

    def __init__(self, cluster: Cluster, file: Path) -> None:
        self._cluster = cluster
        cluster.add_user("app", "old", "app/")
        holding, waiting, self.idle = (cluster.connect_all(ttl=30, **login(file)) for _ in range(3))
        self.holders = [it.hold(lock(f"app/{it.client}")) for it in holding]
        self.waiters = [it.acquire(lock(f"app/{it.client}")) for it in waiting]
        for driver in self.idle:
            driver.hold(lock("app/idle")).release().succeeds()
        command = [PROGRAM, "lock", "app/command", "--ttl=30s"]
        self.commands = [cluster.spawn(*command, **login(file))]
        assert self.commands[0].stdout.readline()
        self.commands.append(cluster.spawn(*command, "--user=app", "--password-file", file))
        self.size = 3 * len(CLIENTS) + len(self.commands)
        cluster.await_places("app", 2 * len(CLIENTS) + len(self.commands))
        self._places = cluster.places("app")

    def check(self) -> None:
        """All have kept their places, and can use them."""
        assert self._cluster.places("app") == self._places
        for driver in self.idle:
            driver.hold(lock("app/idle")).release().succeeds()
        for held, waiter in zip(self.holders, self.waiters, strict=True):
            held.guard("put", key="app/data", value="v").succeeds()
            held.release().succeeds()
            waiter.granted()
        holder, standby = self.commands
        holder.terminate()
        assert holder.wait() == 0
        assert standby.stdout.readline().strip() in self._places


def account(cluster: Cluster) -> Any:
    root = {"name": cluster.state["user"], "password": cluster.state["password"]}
    token = cluster.post("/v3/auth/authenticate", root)["token"]
    request = holdfast("ListAccountsRequest")(name="app").SerializeToString()
    address = cluster.endpoints[0].removeprefix("http://")
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_unary("/holdfast.v1.Accounts/ListAccounts")
        answer = call(request, metadata=[("token", token)])
    return holdfast("ListAccountsResponse").FromString(answer).accounts[0]


def test_all_sessions_switch_before_the_old_password_ends(file: Path) -> None:
    with Cluster("--bcrypt-cost=4", auth=True) as cluster:
        fleet = Fleet(cluster, file)
        rotation = cluster.holdfast("user", "passwd", "app:new", "--keep-old=20s")
        assert rotation.returncode == 0, rotation.stderr
        assert account(cluster).sessions_with_old_password == fleet.size
        replace(file, "new")
        eventually("all have switched", lambda: account(cluster).sessions_with_old_password == 0)
        assert account(cluster).old_password_ends_unix_seconds, "the old password has ended first"
        eventually("it has ended", lambda: not account(cluster).old_password_ends_unix_seconds)
        fleet.check()


@pytest.mark.parametrize("is_file_first", [True, False])
def test_jobs_outlast_a_password_that_ends_at_once(file: Path, is_file_first: bool) -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        fleet = Fleet(cluster, file)
        steps = [
            lambda: replace(file, "new"),
            lambda: cluster.holdfast("user", "passwd", "app:new").check_returncode(),
        ]
        first, second = steps if is_file_first else reversed(steps)
        first()
        for call in fleet.waiters:
            await_warning(call.driver, "refuses")
        second()
        fleet.check()


def test_a_command_prefers_flags_and_hides_the_variable_from_its_job(file: Path) -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", "old", "app/")
        job = ["--", "sh", "-c", "printf %s ${HOLDFAST_PASSWORD_FILE-hidden}"]
        assert cluster.holdfast("lock", "app/a", *job, **login(file)).stdout == "hidden"
        kept = cluster.holdfast("lock", "app/a", "--keep-login", *job, **login(file))
        assert kept.stdout == str(file)
        for flag in ("--password=old", "--user=app:old", f"--password-file={file}"):
            assert cluster.holdfast("get", "app/k", flag, **login("missing")).returncode == 0
        both = cluster.holdfast("get", "app/k", ETCDCTL_PASSWORD="old", **login(file))
        assert both.returncode != 0
        assert "only one" in both.stderr
        piped = f"echo 'old ' | {PROGRAM} lock app/a -- true"
        assert cluster.spawn("sh", "-c", piped, **login("/dev/stdin")).wait() == 0
