"""The deployments of test_deployments.py, with the guides for Java and Node."""

import subprocess
from pathlib import Path

import pytest

import test_deployments as deployments
from drivers import TARGET, THIN_CLIENTS
from installations import JAVA_FLAGS
from test_deployments import Command, Guide
from test_node import NODE, TOOLS

JAVA_JOBS = """
class Jobs {
  static int last;
  static String nextJob() { return String.valueOf(++last); }
  static void work(String id) throws InterruptedException {
    System.out.println("begun " + id);
    Thread.sleep(500);
    System.out.println("ended " + id);
  }
}
"""
NODE_JOBS = """
let last = 0;
const nextJob = () => String(++last);
async function work(id) {
  console.log("begun", id);
  await new Promise((done) => setTimeout(done, 500));
  console.log("ended", id);
}
"""
# The JVM ends with 128 plus the number of SIGTERM.
JAVA_EXIT_CODE = 143


def java(code: str, folder: Path) -> Command:
    (source := folder / "Service.java").write_text(code + JAVA_JOBS)
    path = ("--class-path", f"{TARGET}/clients/java/driver:{folder}")
    subprocess.run(["javac", *(f"-J{it}" for it in JAVA_FLAGS), *path, source], check=True)
    return ["java", *JAVA_FLAGS, *path, "Service"]


def node(code: str, folder: Path) -> Command:
    (folder / "node_modules").mkdir()
    (folder / "node_modules/holdfast-client").symlink_to(TOOLS / "package")
    (source := folder / "service.mjs").write_text(NODE_JOBS + code)
    return [NODE, source]


JAVA_ABRUPT_CLOSE = "() -> hf.closeAfter(java.time.Duration.ZERO)"
GUIDES = {
    "java": Guide(
        "java/Service.java", java, "hf::close", JAVA_ABRUPT_CLOSE, exit_code=JAVA_EXIT_CODE
    ),
    "node": Guide("node/shutdown.mjs", node, ".close()", ".close({ drainMs: 0 })"),
}


@pytest.fixture(params=THIN_CLIENTS)
def guide(request: pytest.FixtureRequest) -> Guide:
    return GUIDES[request.param]


test_a_deployment_repeats_no_job = deployments.test_a_deployment_repeats_no_job
test_an_abrupt_close_repeats_jobs = deployments.test_an_abrupt_close_repeats_jobs
