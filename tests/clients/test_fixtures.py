"""An application's tests stay away from the cluster in its variables, which here is `single`."""

import sys
from pathlib import Path

import pytest

from cluster import Cluster
from test_manual import SOURCE, go_module, run, rustc_flags

PYTHON = """
import asyncio, os, pytest, holdfast_client
from holdfast_client import aio

lazy, eager = holdfast_client.Client(timeout=60), holdfast_client.connect(timeout=60)
named = aio.Client(os.environ["REAL"], timeout=60)
view, started = eager.view(""), named.view("")

async def serve():
    async with named, started:
        await named.put("named", "v")

@pytest.mark.parametrize("number", ["1", "2"])
def test(holdfast_member, number):
    assert view.snapshot().values == {}
    with lazy.lock("a") as held:
        held.put(number, "v")
    held.wait_released()
    eager.set_endpoints(os.environ["REAL"])
    eager.publish("eager", "v")
    for _ in range(2):
        asyncio.run(serve())
    assert list(holdfast_member.connect(timeout=60).list("")) == [number, "eager", "named"]
    assert "named" in started.snapshot().values

early = holdfast_client.Client(os.environ["OWN"], timeout=60)

def test_own_cluster(monkeypatch, holdfast_member):
    own, real = os.environ["OWN"], os.environ["REAL"]
    assert holdfast_client.connect(own, timeout=60).get("real") == b"v"
    assert early.get("real") is None
    for endpoints in (real, real.replace("127.0.0.1", "localhost"), [own, real]):
        assert holdfast_client.connect(endpoints, timeout=60).get("real") is None
    lazy.set_endpoints(own)
    assert lazy.get("real") == b"v"
    with eager.lock("kept"):
        eager.set_endpoints(holdfast_member.endpoint.replace("127.0.0.1", "localhost"))
        assert eager.status().connected
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", own)

def test_the_exemption_has_ended(holdfast_member):
    assert lazy.get("real") is None

def test_the_variable_is_restored(before=os.environ["ETCDCTL_ENDPOINTS"]):
    assert os.environ["ETCDCTL_ENDPOINTS"] == before
"""
CLEAN_UPS = """
import os, subprocess, pytest, holdfast_client

hf, real = holdfast_client.Client(timeout=60), os.environ["ETCDCTL_ENDPOINTS"]

def clean():
    hf.delete_prefix("real")
    holdfast_client.Client(real, timeout=60).delete_prefix("real")
    subprocess.run(["holdfast", "del", "real"], check=True)

@pytest.fixture(scope="session", autouse=True)
def at_the_end():
    yield
    clean()

class TestWithTheMember:
    @pytest.fixture(autouse=True)
    def later(self, request):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("ETCDCTL_ENDPOINTS", f"{real},{real}")
            yield request.addfinalizer
            clean()

    @pytest.mark.parametrize("number", [1, 2])
    def test(self, holdfast_member, later, number):
        later(clean)

def test_of_the_real_cluster():
    assert hf.get("real") == b"v"
    assert os.environ["ETCDCTL_ENDPOINTS"] == real
"""
NO_SECOND_MEMBER = """
import os, pytest, holdfast_client

@pytest.fixture(autouse=True)
def later():
    yield
    with pytest.raises(holdfast_client.Unavailable):
        holdfast_client.Client(timeout=1).delete_prefix("real")

def test(holdfast_member):
    os.environ["HOLDFAST_BIN"] = "./missing"
"""
GO = """package example
import ("fmt"; "runtime"; "strings"; "testing"
    "holdfast.invalid/holdfast"; "holdfast.invalid/holdfast/holdfasttest")

type failing struct { testing.TB; text chan string }
func (f failing) Fatalf(text string, with ...any) {
    f.text <- fmt.Sprintf(text, with...)
    runtime.Goexit()
}

func Test(t *testing.T) {
    ctx, config := t.Context(), holdfast.FromEnv()
    must := func(err error) { t.Helper(); if err != nil { t.Fatal(err) } }
    early, err := holdfast.Connect(ctx, config)
    must(err)
    holdfasttest.Start(t)
    holdfasttest.Start(t)
    own, err := holdfast.Connect(ctx, config)
    must(err)
    if _, found, err := own.Get(ctx, "real"); !found { t.Fatal("it was redirected", err) }
    must(own.Close())
    refused := failing{t, make(chan string)}
    go func() { holdfasttest.StartIsolated(refused); close(refused.text) }()
    if text := <-refused.text; !strings.Contains(text, "is open") { t.Fatal(text) }
    must(early.Close())

    member := holdfasttest.StartIsolated(t)
    hf, err := holdfast.Connect(ctx, config)
    must(err)
    must(hf.SetEndpoints(config.Endpoints...))
    must(hf.Put(ctx, "k", "v"))
    holdfasttest.StartIsolated(t)
    if _, found, err := member.Connect(config).Get(ctx, "k"); !found { t.Fatal(err) }
    if _, err := holdfast.Connect(ctx, config); err == nil { t.Fatal("it has chosen a member") }
}
"""
RUST = """use holdfast_client::{Client, Config, testing::Member};
#[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let early = Config::from_env()?.build()?;
    let _plain = (Member::start()?, Member::start()?);
    let own = Config::from_env()?.endpoints([std::env::var("OWN")?]).build()?;
    assert!(own.get("real").await?.is_some());
    drop(own);
    assert!(Member::start_isolated().unwrap_err().to_string().contains("is open"));
    drop(early);

    let member = Member::start_isolated()?;
    let _of_another_test = std::thread::spawn(Member::start_isolated).join().unwrap()?;
    let hf = Client::from_env().await?;
    hf.set_endpoints([std::env::var("ETCDCTL_ENDPOINTS")?])?;
    hf.put("k", "v").await?;
    assert!(member.config().build()?.get("k").await?.is_some());
    assert!(std::thread::spawn(|| Config::from_env()?.build()).join().unwrap().is_err());
    Ok(())
}
"""
GO_CLEAN_UPS = """package example
import ("context"; "errors"; "runtime"; "testing"; "time"
    "holdfast.invalid/holdfast"; "holdfast.invalid/holdfast/holdfasttest")

type failing struct { testing.TB }
func (failing) Fatalf(string, ...any) { runtime.Goexit() }

func cleanLater(t *testing.T) {
    clean := func() error {
        hf, err := holdfast.NewClient(holdfast.FromEnv())
        if err != nil { return err }
        defer hf.Close()
        return hf.Put(context.Background(), "real", "cleaned")
    }
    t.Cleanup(func() {
        elsewhere := make(chan error)
        go func() { elsewhere <- clean() }()
        for _, err := range []error{<-elsewhere, clean()} {
            if !errors.Is(err, holdfast.ErrInvalid) { t.Error("it was not refused:", err) }
        }
    })
}

func useTheRealCluster(t *testing.T) {
    hf, err := holdfast.Connect(context.Background(), holdfast.FromEnv())
    if err != nil { t.Fatal(err) }
    defer hf.Close()
    if _, found, err := hf.Get(context.Background(), "real"); !found { t.Fatal(err) }
}

func TestOwn(t *testing.T) { cleanLater(t); holdfasttest.StartIsolated(t) }

func TestSkipped(t *testing.T) { cleanLater(t); holdfasttest.StartIsolated(t); t.SkipNow() }

func TestEnclosing(t *testing.T) {
    t.Cleanup(func() { useTheRealCluster(t) })
    t.Run("outer", func(t *testing.T) {
        t.Run("isolated", func(t *testing.T) {
            t.Parallel()
            cleanLater(t)
            holdfasttest.StartIsolated(t)
        })
    })
    t.Run("real", func(t *testing.T) { t.Cleanup(func() { useTheRealCluster(t) }) })
}

func TestWithoutAProgram(t *testing.T) {
    cleanLater(t)
    t.Setenv("HOLDFAST_BIN", "./missing")
    ended := make(chan struct{})
    go func() { defer close(ended); holdfasttest.StartIsolated(failing{t}) }()
    <-ended
}

func TestTheEndedMemberIsAway(t *testing.T) {
    config := holdfast.Config{Timeout: time.Millisecond}
    t.Cleanup(func() {
        _, err := holdfast.Connect(context.Background(), config)
        if !errors.Is(err, holdfast.ErrUnavailable) { t.Error(err) }
    })
    config.Endpoints = []string{holdfasttest.StartIsolated(t).Endpoint}
}

func TestReal(t *testing.T) {
    t.Cleanup(func() { useTheRealCluster(t) })
    holdfasttest.Start(t)
    useTheRealCluster(t)
}
"""
RUST_CLEAN_UPS = """use holdfast_client::{Client, Error, testing::Member};
use std::thread;

struct CleanUp;
impl Drop for CleanUp {
    fn drop(&mut self) {
        #[tokio::main] async fn clean() -> Result<(), Error> {
            Client::from_env().await?.put("real", "cleaned").await.map(drop)
        }
        thread::spawn(clean).join().unwrap().unwrap();
    }
}

#[tokio::test] async fn isolation_lasts_as_long_as_the_member() {
    {
        let _member = Member::start_isolated().unwrap();
        let _clean_up = CleanUp;
    }
    assert!(Client::from_env().await.unwrap().get("real").await.unwrap().is_some());
}
"""


def revision(cluster: Cluster) -> int:
    return int(cluster.post("/v3/kv/range", {"key": "eA=="})["header"]["revision"])


@pytest.mark.parametrize("isolates", [False, True])
def test_python(single: Cluster, tmp_path: Path, isolates: bool) -> None:
    single.etcdctl("put", "real", "v")
    (proxy,), before = single.proxies(), revision(single)
    (tmp_path / "test_app.py").write_text(PYTHON)
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nholdfast_isolate = {isolates}\n")
    command = [sys.executable, "-m", "pytest", "-p", "holdfast_client._pytest"]
    variables = {"REAL": proxy.url, "ETCDCTL_ENDPOINTS": proxy.url, "OWN": single.endpoints[0]}
    run(single, tmp_path, *command, **variables, **SOURCE)
    assert revision(single) == before
    assert bool(proxy.accepted) != isolates


def test_python_fixtures_that_end_after_the_member(single: Cluster, tmp_path: Path) -> None:
    single.etcdctl("put", "real", "v")
    before = revision(single)
    (tmp_path / "test_app.py").write_text(CLEAN_UPS)
    run(single, tmp_path, sys.executable, "-m", "pytest", "-p", "holdfast_client._pytest", **SOURCE)
    assert revision(single) == before


def test_python_clean_up_whose_member_cannot_start(single: Cluster, tmp_path: Path) -> None:
    single.etcdctl("put", "real", "v")
    before = revision(single)
    (tmp_path / "test_app.py").write_text(NO_SECOND_MEMBER)
    command = sys.executable, "-m", "pytest", "-p", "holdfast_client._pytest"
    with pytest.raises(AssertionError, match=r"cannot start \./missing"):
        run(single, tmp_path, *command, **SOURCE)
    assert revision(single) == before


def test_go(single: Cluster, tmp_path: Path) -> None:
    single.etcdctl("put", "real", "v")
    before = revision(single)
    go_module(tmp_path)
    (tmp_path / "app_test.go").write_text(GO)
    run(single, tmp_path, "go", "test", "-vet=off", "app_test.go")
    assert revision(single) == before


def test_rust(single: Cluster, tmp_path: Path) -> None:
    (proxy,) = single.proxies()
    (tmp_path / "app.rs").write_text(RUST)
    run(single, tmp_path, "rustc", *rustc_flags(), "app.rs")
    single.etcdctl("put", "real", "v")
    run(single, tmp_path, "./app", OWN=single.endpoints[0], ETCDCTL_ENDPOINTS=proxy.url)
    assert not proxy.accepted


def test_go_clean_ups_that_run_after_the_member(single: Cluster, tmp_path: Path) -> None:
    single.etcdctl("put", "real", "v")
    go_module(tmp_path)
    (tmp_path / "app_test.go").write_text(GO_CLEAN_UPS)
    run(single, tmp_path, "go", "test", "-vet=off", "-count=2", "app_test.go")
    assert single.etcdctl("get", "--print-value-only", "real").strip() == "v"


def test_rust_isolation_ends_with_its_member(single: Cluster, tmp_path: Path) -> None:
    single.etcdctl("put", "real", "v")
    (tmp_path / "app.rs").write_text(RUST_CLEAN_UPS)
    run(single, tmp_path, "rustc", *rustc_flags(), "--test", "app.rs")
    assert "1 passed" in run(single, tmp_path, "./app")
    assert single.etcdctl("get", "--print-value-only", "real").strip() == "v"
