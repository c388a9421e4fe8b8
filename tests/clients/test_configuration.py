"""The recipes for configuration and discovery, with a duplicate, a killed worker and an outage."""

import re
import sys
import threading
from pathlib import Path
from typing import Any

from cluster import DEFAULT_TIMEOUTS, Cluster
from drivers import LANGUAGES, ROOT
from inbox import eventually
from test_keys import SecureMember
from test_manual import SOURCE, blocks, go_module, run, rustc_flags
from test_publishing import pairs

# Each program runs the recipe that its argument names. Its `work` prints a line.
PYTHON = """
import functools, sys, holdfast_client
hf, work = holdfast_client.connect(timeout=20), functools.partial(print, flush=True)
exec('''REACT''' if sys.argv[1] == "react" else '''DISCOVER''')
"""
GO = """package main
import ("context"; "fmt"; "log"; "os"; "time"; "holdfast.invalid/holdfast")
func work(_ context.Context, shown ...any) { fmt.Println(shown...) }
func react(ctx context.Context, hf *holdfast.Client) error { REACT }
func discover(ctx context.Context, hf *holdfast.Client) error { DISCOVER }
func main() {
    ctx, config := context.Background(), holdfast.FromEnv()
    config.Timeout = 20 * time.Second
    hf, err := holdfast.Connect(ctx, config)
    if err != nil { log.Fatal(err) }
    if os.Args[1] == "react" { log.Fatal(react(ctx, hf)) }
    log.Fatal(discover(ctx, hf))
}
"""
RUST = """async fn work(shown: impl std::fmt::Debug) { println!("{shown:?}") }
#[tokio::main] async fn main() -> Result<(), holdfast_client::Error> {
    let config = holdfast_client::Config::from_env()?;
    let hf = config.timeout(std::time::Duration::from_secs(20)).connect().await?;
    if std::env::args().any(|it| it == "react") { REACT } else { DISCOVER }
}
"""


def build(cluster: Cluster, folder: Path, language: str) -> list[Any]:
    _, react, discover, *_ = blocks(language, ROOT / "docs/guide/configuration.md")
    frame = {"python": PYTHON, "go": GO, "rust": RUST}[language]
    code = frame.replace("REACT", react).replace("DISCOVER", discover)
    if language == "python":
        return [sys.executable, "-c", code]
    if language == "go":
        go_module(folder)
        (folder / "in_go.go").write_text(code)
        run(cluster, folder, "go", "build", "in_go.go")
    else:
        (folder / "in_rust.rs").write_text(code)
        run(cluster, folder, "rustc", *rustc_flags(), "in_rust.rs")
    return [folder / f"in_{language}"]


class Worker:
    def __init__(self, cluster: Cluster, *command: Any, **variables: str) -> None:
        self.process = cluster.spawn(*command, **variables, **SOURCE, **DEFAULT_TIMEOUTS)
        self.latest = ""
        reader = threading.Thread(target=self._read)
        reader.start()
        cluster.callback(reader.join)
        cluster.callback(self.process.kill)

    def _read(self) -> None:
        for line in self.process.stdout:
            self.latest = line
            print(f"{self.process.pid} printed {line}", end="")


def await_work(workers: list[Worker], pattern: str, times: int = 1) -> None:
    def has_printed(worker: Worker) -> bool:
        assert worker.process.poll() is None, worker.process
        return len(re.findall(pattern, worker.latest, re.I)) == times

    eventually(f"all have printed {pattern} {times} times", lambda: all(map(has_printed, workers)))


def test_the_recipes_end_with_the_state_of_the_cluster(tmp_path: Path) -> None:
    with SecureMember("config/", "services/") as cluster:
        programs = [build(cluster, tmp_path, language) for language in LANGUAGES]
        proxies, count = cluster.proxies(), len(programs)
        urls = ",".join(proxy.url for proxy in proxies)

        def start(recipe: str) -> list[Worker]:
            return [Worker(cluster, *it, recipe, ETCDCTL_ENDPOINTS=urls) for it in programs]

        def leases() -> set[int]:
            return {pair["lease"] for pair in pairs(cluster, "services/").values()}

        cluster.etcdctl("put", "config/color", "blue")
        readers, instances = start("react"), start("discover")
        await_work(readers, "blue.*false")
        await_work(instances, ":8080", count)

        original = leases()
        duplicates = start("discover")
        await_work(duplicates, ":8080", count)
        taken = leases()
        assert not taken & original
        for duplicate in duplicates:
            duplicate.process.kill()
        eventually("the first instances are listed again", lambda: len(leases() - taken) == count)

        # One instance does not survive the outage.
        for proxy in proxies:
            proxy.cut()
        instances.pop().process.kill()
        cluster.etcdctl("put", "config/color", "green")
        await_work(readers, "blue.*true")
        cluster.await_places("services", 0)
        for proxy in proxies:
            proxy.heal()
        await_work(readers, "green.*false")
        cluster.await_places("services", count - 1)
        await_work(instances, ":8080", count - 1)
