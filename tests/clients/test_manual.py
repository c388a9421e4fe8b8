"""The code of the README and the guides runs as it is printed."""

import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
from functools import cache
from pathlib import Path

import pytest

from cluster import FLAGS, Cluster
from drivers import PROGRAM, ROOT, TARGET
from inbox import eventually

PAGES = [ROOT / "README.md", *ROOT.glob("clients/*/README.md"), *ROOT.glob("docs/guide/*.md")]
# Such an example runs for ever, so its `work` ends the process.
ENDLESS = re.compile(r"\.(lead|observe|shards|watch|view)\(", re.I)
# test_frameworks.py and test_fenced_leader.py run these.
RUN_ELSEWHERE = re.compile(r"django|RAISE_FENCE")
EXAMPLES = ROOT / "docs/examples"
TUTORIAL = ROOT / "docs/guide/tutorial.md"
SOURCE = {"PYTHONPATH": str(ROOT / "clients/python/src")}


def blocks(language: str, *pages: Path) -> list[str]:
    texts = [page.read_text() for page in pages or PAGES]
    found = [it for text in texts for it in re.findall(f"```{language}\n(.*?)```", text, re.S)]
    assert found
    return list(dict.fromkeys(found))


def example(path: str) -> str:
    return (EXAMPLES / path).read_text()


def run(cluster: Cluster, folder: Path, *command: str | Path, **variables: str) -> str:
    if not (folder / "holdfast").exists():
        (folder / "holdfast").symlink_to(PROGRAM)
    path = f"{folder}:{os.environ['PATH']}"
    log, script = folder / "output", 'cd "$0" && exec "$@" > output 2>&1'
    code = cluster.spawn("sh", "-c", script, folder, *command, PATH=path, **variables).wait()
    assert code == 0, log.read_text()
    return log.read_text()


def test_python(single: Cluster, tmp_path: Path) -> None:
    for code in blocks("python"):
        if RUN_ELSEWHERE.search(code):
            continue
        work = "os._exit(0)" if ENDLESS.search(code) else "None"
        start = f"import asyncio, os, holdfast_client.aio\nwork = lambda *_: {work}\n"
        start += "hf = holdfast_client.connect()\n"
        if code.startswith("async with"):
            start += f"async def main():\n{textwrap.indent(code, '    ')}asyncio.run(main())\n"
        else:
            start += code
        (tmp_path / "example.py").write_text(code if code.startswith("import holdf") else start)
        tests = ["-m", "pytest", "-p", "holdfast_client._pytest"] * ("def test_" in code)
        run(single, tmp_path, sys.executable, *tests, "example.py", **SOURCE)


def test_the_view_for_fastapi_serves_in_each_lifespan(single: Cluster, tmp_path: Path) -> None:
    program = f"import asyncio\n{example('fastapi_view.py')}"
    program += "async def main():\n async with lifespan(api): print(await color())\n"
    program += "asyncio.run(main())\n" * 2
    single.etcdctl("put", "config/color", "green")
    assert run(single, tmp_path, sys.executable, "-c", program, **SOURCE).count("green\n") == 2


def go_module(folder: Path) -> None:
    (lines,) = blocks("text", ROOT / "docs/guide/go.md")
    (folder / "go.mod").write_text(
        "module example\ngo 1.24\n" + lines.replace("/path/to/holdfast", str(ROOT))
    )


def test_go(single: Cluster, tmp_path: Path) -> None:
    go_module(tmp_path)
    for code in (*blocks("go"), example("go/lock/main.go"), example("go/export_test.go")):
        whole = f"""package main
            import ("context"; "errors"; "log"; "os"; "os/exec"; "holdfast.invalid/holdfast")
            import "time"
            var _ time.Time
            var _, _, _ = errors.Is, exec.Command, os.Exit
            func work(...any) error {{ {"os.Exit(0)" if ENDLESS.search(code) else ""}; return nil }}
            func example(ctx context.Context, hf *holdfast.Client) error {{ {code} }}
            func main() {{
                hf, err := holdfast.Connect(context.Background(), holdfast.FromEnv())
                if err == nil {{ err = errors.Join(example(context.Background(), hf), hf.Close()) }}
                if err != nil {{ log.Fatal(err) }}
            }}"""
        verb, name = ("test", "a_test.go") if "func Test" in code else ("run", "main.go")
        (tmp_path / name).write_text(code if re.search("^package ", code, re.M) else whole)
        run(single, tmp_path, "go", verb, name)


@cache
def rustc_flags(*further_crates: str) -> list[str]:
    """Uses the libraries of the driver's build, because a crate of its own would take minutes."""
    build = "cargo build --workspace --features holdfast-client/defects --example driver"
    # With the CC that Go needs, cargo would compile its C libraries again.
    env = {name: value for name, value in os.environ.items() if name != "CC"}
    built = subprocess.check_output([*build.split(), "--message-format=json"], cwd=ROOT, env=env)
    crates = ("tokio", "holdfast_client", *further_crates)
    artifacts = [it for it in map(json.loads, built.splitlines()) if "filenames" in it]
    libraries = {
        it["target"]["name"]: it["filenames"]
        for it in artifacts
        if it["target"]["name"] in crates
        # The build scripts have copies of their own, with fewer features.
        if it["target"]["name"] != "log" or "std" in it["features"]
    }
    flags = [f"--extern={name}={file}" for name, files in libraries.items() for file in files]
    folders = {Path(file).parent for it in artifacts for file in it["filenames"]}
    return [*flags, "--edition=2024", "-Aunused", *(f"-Ldependency={it}" for it in folders)]


def test_rust(single: Cluster, tmp_path: Path) -> None:
    modules = []
    for code in (*blocks("rust"), example("rust/export_test.rs")):
        work = "{ std::process::exit(0) }" if ENDLESS.search(code) else "{}"
        if re.search(r"\|attempt\| work\(", code):
            work = "-> std::io::Result<()> { Ok(()) }"
        whole = f"""use std::time::Duration;
            async fn work<T>(_: T) {work}
            #[tokio::test] async fn example() -> Result<(), Box<dyn std::error::Error>> {{
                let hf = holdfast_client::Client::from_env().await?;
                {code}
                hf.close().await?;
                Ok(())
            }}"""
        text = code.replace("tokio::main", "tokio::test") if "#[tokio::" in code else whole
        modules.append(f"mod m{len(modules)} {{ {text} }}")
    (tmp_path / "examples.rs").write_text("\n".join(modules))
    run(single, tmp_path, "rustc", *rustc_flags(), "--test", "examples.rs")
    for number in range(len(modules)):
        assert "running 1 test" in run(single, tmp_path, "./examples", f"m{number}::")


@pytest.mark.parametrize(
    ("page", "shown"),
    [
        ("shell", "exit code 0"),
        ("http", '"revision"'),
        ("http", "reporting"),
        ("http", '"reset":true'),
    ],
)
def test_commands(single: Cluster, tmp_path: Path, page: str, shown: str) -> None:
    # test_remote_work.py runs the block that needs other servers.
    found = blocks("sh", ROOT / f"docs/guide/{page}.md")
    script = "".join(it for it in found if " -- docker run " not in it)
    variables = {"HOST": single.endpoints[0], "RUN_ID": "42"}
    assert shown in run(single, tmp_path, "bash", "-euc", script, **variables)


def test_the_first_call_of_a_job_reports(single: Cluster, tmp_path: Path) -> None:
    # test_cron.py runs the second block, which needs the job's login.
    trial, _ = blocks("sh", ROOT / "docs/guide/run-once.md")
    assert "reporting" in run(single, tmp_path, "bash", "-euc", trial)


def test_the_lines_for_curl_fail_unless_the_work_is_done(single: Cluster) -> None:
    (lines,) = [it for it in blocks("sh", ROOT / "docs/guide/http.md") if "echo reporting" in it]

    def call(work: str) -> tuple[int, str]:
        script = lines.replace("echo reporting", work)
        code = single.spawn("bash", "-c", script, HOST=single.endpoints[0]).wait()
        return code, json.loads(single.holdfast("runs", "report", "--json").stdout)["state"]

    # The last call finds the attempts used up.
    assert [call(it) for it in ("false", "false", "false", "true")] == [(1, "failed")] * 4
    single.holdfast("runs", "report", "2030-01-31", "--clear").check_returncode()
    assert [call(it) for it in ("true", "false")] == [(0, "succeeded")] * 2


def test_worker_ids_differ(single: Cluster, tmp_path: Path) -> None:
    worker, *_ = blocks("sh", ROOT / "docs/guide/recipes.md")
    beside_another = f"{worker.split(' -- ')[0]} -- {worker}"
    assert run(single, tmp_path, "sh", "-c", beside_another) == "worker 1\n"


def test_a_freeze_stops_the_deployments_that_wait(single: Cluster, tmp_path: Path) -> None:
    *_, freeze, deploy = blocks("sh", page := ROOT / "docs/guide/recipes.md")
    (end,) = re.findall("`(holdfast del .*?)`", page.read_text())
    running = single.post("/v1/locks/acquire", {"name": "deploy"})
    path = f"{tmp_path}:{os.environ['PATH']}"
    assert run(single, tmp_path, "sh", "-c", "holdfast get deploy/frozen") == ""
    waiting = [single.spawn("sh", "-c", f"exec 2>&1; {deploy}", PATH=path) for _ in range(2)]
    single.await_places("deploy", 3)
    run(single, tmp_path, "sh", "-c", freeze)
    single.post("/v1/locks/release", {"handle": running["handle"]})
    for deployment in waiting:
        assert deployment.wait() == 75
        assert "frozen for the sale" in deployment.stdout.read()
    assert run(single, tmp_path, "sh", "-c", f"{end}\n{deploy}").endswith("deploying\n")


def type_in(cluster: Cluster, folder: Path, script: str) -> str:
    """Runs a reader's commands in a copy of a built checkout, with a network of their own."""
    shutil.copytree(ROOT / "clients/python", folder / "clients/python")
    (folder / "target/debug").mkdir(parents=True)
    (folder / "target/debug/holdfast").symlink_to(PROGRAM)
    script = f"ip link set lo up; unset ETCDCTL_ENDPOINTS\n{script}"
    offline = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(TARGET / "clients/wheels")}
    alone = ["unshare", "--net", "--map-root-user", "bash", "-ec", script]
    return run(cluster, folder, *alone, **offline)


def test_the_tutorial_names_a_port_that_is_in_use(single: Cluster, tmp_path: Path) -> None:
    start = blocks("sh", TUTORIAL)[0].replace("holdfast status", "")
    (address,) = re.findall(r" a=(\S+)", start)
    other = f"--listen-client-urls http://{address} --advertise-client-urls http://{address}"
    script = f"holdfast {other} 2> other.log &\n"
    script += f"until holdfast health --endpoints {address}; do sleep 1; done\n{start}"
    assert f"cannot listen on {address}" in type_in(single, tmp_path, script)


def test_the_readme_and_then_the_tutorial(single: Cluster, tmp_path: Path) -> None:
    server, _, lock, *_ = blocks("sh", ROOT / "README.md")
    assert server == "cargo run\n"
    # The program under test stands in for the build. Its subshell stands for another terminal.
    script = "(target/debug/holdfast 2> readme.log &)\n"
    script += f"until holdfast health > /dev/null; do sleep 1; done\n{lock}"
    script += "".join(blocks("sh", TUTORIAL))
    # The README's member still runs, and the commands find it again.
    script += "holdfast locks history deploy"
    output = type_in(single, tmp_path, script)
    for expected, times in {
        "holding deploy/": 1,
        "exit code 0": 1,
        "tolerates 1 more failure": 1,
        "report +alice .* holder": 2,
        "report +bob .*waits": 2,
        "bob works with token": 1,
        # The library logs the loss from its own thread, before or after this.
        "stale fencing token\nrefused\n(?:(?:lost |no session).*\n?)*alice has stopped": 1,
    }.items():
        assert len(re.findall(expected, output)) == times, output


def test_grpc_in_the_readme_and_in_its_guide(single: Cluster, tmp_path: Path) -> None:
    # These stand in for deploy/trial, which tests/e2e/packages runs.
    ports = (2379, 22379, 32379)
    founders = ",".join(f"m{port}=http://127.0.0.1:{port + 1}" for port in ports)
    script = "export TMPDIR=$PWD\n"
    for port in ports:
        clients, peers = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{port + 1}"
        script += f"(holdfast --name m{port} --initial-cluster {founders} {' '.join(FLAGS)}"
        script += f" --listen-client-urls {clients} --advertise-client-urls {clients}"
        script += f" --listen-peer-urls {peers} --initial-advertise-peer-urls {peers}"
        script += f" 2> {port}.log &)\n"
    for port in ports:
        script += f"until holdfast health --endpoints 127.0.0.1:{port}; do sleep 1; done\n"
    (readme,) = [it for it in blocks("sh", ROOT / "README.md") if "grpcurl" in it]
    guide = ROOT / "docs/guide/grpc.md"
    script += readme + "".join(blocks("sh", guide))
    script += "call etcdserverpb.Maintenance/Status {} | jq -r 'select(.header.memberId != null)"
    script += """ | "leads: \\(.leader == .header.memberId)"'"""
    for folder in ("proto", "docs/examples"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    output = type_in(single, tmp_path, script)
    for expected in (
        *blocks("text", guide),
        '"key": "am9icy83"',
        "written under the lock",
        "holding report/",
        "leads: false",
    ):
        assert expected in output


def test_a_killed_test_leaves_no_member(single: Cluster) -> None:
    script = "from holdfast_client.testing import *; import time; member = Member(); "
    script += "print(member._process.pid, flush=True); time.sleep(600)"
    test = single.spawn(sys.executable, "-c", script, HOLDFAST_BIN=PROGRAM, **SOURCE)
    program = Path(f"/proc/{int(test.stdout.readline())}/exe")
    assert program.exists()
    test.kill()
    eventually("the member has ended", lambda: not program.exists())
