"""With the example for Rust, the exported span of a slow wait leads to the holder's span."""

import json
import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from cluster import Cluster
from drivers import CLIENTS, TARGET
from test_manual import EXAMPLES, rustc_flags

pytestmark = pytest.mark.skipif("rust" not in CLIENTS, reason="needs the Rust library")

REQUESTS = 50
# A package outside the workspace, so that no other build has these crates.
MANIFEST = """
[package]
name = "telemetry-tools"
edition = "2024"

[workspace]

[profile.dev]
debug = false

[dependencies]
opentelemetry = { version = "=0.33.1", default-features = false, features = ["trace"] }
opentelemetry_sdk = { version = "=0.33.1", default-features = false, features = ["trace"] }
prometheus = { version = "=0.14.0", default-features = false }
"""
CRATES = ("opentelemetry", "opentelemetry_sdk", "prometheus")
# Serves one request for each customer at once. As `holder`, it keeps customer 7 until SIGTERM.
SERVICE = """
use std::time::Duration;

use holdfast_client::{Client, Config};
use opentelemetry::context::FutureExt;
use opentelemetry::trace::{TraceContextExt, Tracer};
use opentelemetry::{Context, global};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug)]
struct Printer;

impl SpanExporter for Printer {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        for span in spans {
            let links = span.links.iter().map(|it| it.span_context.span_id().to_string());
            let mut fields = serde_json::json!({
                "name": span.name, "links": Vec::from_iter(links),
                "parent": span.parent_span_id.to_string(),
                "trace": span.span_context.trace_id().to_string(),
                "id": span.span_context.span_id().to_string(),
                "seconds": span.end_time.duration_since(span.start_time).unwrap().as_secs_f64(),
            });
            for it in span.attributes {
                fields[it.key.as_str()] = it.value.to_string().into();
            }
            println!("{fields}");
        }
        Ok(())
    }
}

async fn serve(hf: Client, customer: u32, is_holder: bool) {
    let (lock, is_slow) = (hf.lock(format!("customer/{customer}")), customer == 7);
    if is_slow && !is_holder {
        lock.clone().wait(Duration::from_millis(200)).acquire().await.unwrap_err();
        println!("waiting");
    }
    let work = lock.run(async move |_| {
        if is_slow && is_holder {
            let mut terminate = signal(SignalKind::terminate()).unwrap();
            println!("holding");
            terminate.recv().await;
        }
    });
    work.await.unwrap();
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let role = std::env::args().nth(1).unwrap();
    global::set_tracer_provider(SdkTracerProvider::builder().with_simple_exporter(Printer).build());
    let registry = prometheus::Registry::new();
    let hf = telemetry::instrument(Config::from_env()?, &registry)?.connect().await?;
    let mut requests = tokio::task::JoinSet::new();
    for customer in 0..REQUESTS {
        let span = global::tracer("shop").start(format!("{role} {customer}"));
        let request = serve(hf.clone(), customer, role == "holder");
        requests.spawn(request.with_context(Context::current_with_span(span)));
    }
    requests.join_all().await;
    print!("{}", prometheus::TextEncoder::new().encode_to_string(&registry.gather())?);
    Ok(())
}
"""


def tool_flags() -> list[str]:
    """Downloads and compiles the crates at the first use."""
    package = TARGET / "clients/rust-telemetry"
    (package / "src").mkdir(parents=True, exist_ok=True)
    (package / "src/lib.rs").write_text("")
    (package / "Cargo.toml").write_text(MANIFEST)
    build = ["cargo", "build", "--message-format=json"]
    env = os.environ | {"CARGO_TARGET_DIR": str(TARGET)}
    built = subprocess.check_output(build, cwd=package, env=env)
    artifacts = [it for it in map(json.loads, built.splitlines()) if "filenames" in it]
    files = [(it["target"]["name"], file) for it in artifacts for file in it["filenames"]]
    flags = [f"--extern={name}={file}" for name, file in files if name in CRATES]
    return [*flags, *{f"-Ldependency={Path(file).parent}" for _, file in files}]


def build_service(folder: Path) -> Path:
    module = f'#[path = "{EXAMPLES / "rust/telemetry.rs"}"] mod telemetry;'
    (folder / "service.rs").write_text(f"{module} const REQUESTS: u32 = {REQUESTS}; {SERVICE}")
    flags = [*rustc_flags("serde_json"), *tool_flags()]
    subprocess.run(["rustc", *flags, "service.rs"], cwd=folder, check=True)
    return folder / "service"


class Service:
    def __init__(self, cluster: Cluster, program: Path, role: str) -> None:
        self.process = cluster.spawn(program, role)
        self.output = ""

    def read_until(self, last: str) -> None:
        """The empty text stands for the end of the output."""
        assert self.process.stdout
        while (line := self.process.stdout.readline()) != last:
            assert line, self.output
            self.output += line

    def spans(self) -> list[dict[str, Any]]:
        self.read_until("")
        assert self.process.wait() == 0
        return [json.loads(line) for line in self.output.splitlines() if line.startswith("{")]

    def count(self, metric: str, outcome: str) -> int:
        (count,) = re.findall(rf'{metric}_count{{outcome="{outcome}"}} (\d+)', self.output)
        return int(count)


def test_a_waiters_span_leads_to_the_holders(single: Cluster, tmp_path: Path) -> None:
    program = build_service(tmp_path)
    holder = Service(single, program, "holder")
    holder.read_until("holding\n")
    waiter = Service(single, program, "waiter")
    waiter.read_until("waiting\n")
    single.await_places("customer/7", 2)
    holder.process.send_signal(signal.SIGTERM)

    (blocker,) = [it for it in holder.spans() if it["name"] == "holder 7"]
    spans = waiter.spans()
    (request,) = [it for it in spans if it["name"] == "waiter 7"]
    waits = [it for it in spans if it["parent"] == request["id"]]
    assert [it["lock.outcome"] for it in waits] == ["busy", "granted"]
    assert 0.2 <= waits[0]["seconds"] <= request["seconds"]
    for wait in waits:
        assert (wait["trace"], wait["lock.name"]) == (request["trace"], "customer/7")
        assert wait["links"] == [blocker["id"]]
        assert wait["lock.holder.trace_id"] == blocker["trace"]
    assert waiter.count("lock_wait_seconds", "busy") == 1
    assert waiter.count("lock_wait_seconds", "granted") == REQUESTS
    assert holder.count("lock_hold_seconds", "released") == REQUESTS
