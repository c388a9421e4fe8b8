"""The shutdown of the guide for Rust survives a deployment, and a drain begins no new job."""

import subprocess
from contextlib import closing
from pathlib import Path

import pytest

import test_deployments
from cluster import Cluster
from drivers import CLIENTS
from inbox import PATIENCE
from middleboxes import StartDelay
from test_deployments import Command, Guide
from test_manual import rustc_flags
from test_once import once

pytestmark = pytest.mark.skipif("rust" not in CLIENTS, reason="needs the Rust library")

JOBS = """
async fn next_job() -> String {
    static LAST: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    (LAST.fetch_add(1, std::sync::atomic::Ordering::SeqCst) + 1).to_string()
}

async fn work(id: &str) -> std::io::Result<()> {
    println!("begun {id}");
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    println!("ended {id}");
    Ok(())
}
"""


def build(code: str, folder: Path) -> Command:
    (folder / "service.rs").write_text(code + JOBS)
    subprocess.run(["rustc", *rustc_flags(), "service.rs"], cwd=folder, check=True)
    return [folder / "service"]


@pytest.fixture
def guide() -> Guide:
    return Guide("rust/shutdown.rs", build, ".close()", ".close_after(std::time::Duration::ZERO)")


test_a_deployment_repeats_no_job = test_deployments.test_a_deployment_repeats_no_job
test_an_abrupt_close_repeats_jobs = test_deployments.test_an_abrupt_close_repeats_jobs


def test_a_drain_takes_back_a_start_whose_work_has_not_begun(single: Cluster) -> None:
    with closing(StartDelay(single.endpoints[0])) as proxy:
        driver = single.connect("rust", [proxy])
        call = once(driver, "1", "a")
        assert proxy.has_start.wait(PATIENCE.get())
        draining = driver.start("close", drain=600)
        call.fails("closed")
        proxy.passes_start.set()
        draining.succeeds()
    assert not call.seen("granted")
    assert not single.etcdctl("get", "a.once/1")
