"""What only clients/java has: its jar, its page of the guide, and its use of the JDK's HTTP client.

Its interrupts and threads are in its unit tests.
"""

import os
import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path
from zipfile import ZipFile

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from cluster import Cluster
from drivers import CLIENTS, ROOT, TARGET, Driver, lock
from inbox import PATIENCE, eventually, in_some_round
from services import REAL_LOGIN, stop_worker_and_standby
from test_certificates import Certificate, authority
from test_manual import blocks, run

pytestmark = pytest.mark.skipif("java" not in CLIENTS, reason="needs the Java client")

PACKAGE = ROOT / "clients/java"
GUIDE = ROOT / "docs/guide/java.md"
EXAMPLES = ROOT / "docs/examples/java"
# These flags make a short run cheaper.
CHEAP_JVM = {"JDK_JAVA_OPTIONS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"}
# Maven Central lacks this version, so the POM must not name it.
DEBIANS_SUREFIRE = "2.22.3"
APPLICATION = """<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId><artifactId>example</artifactId><version>1</version>
  <properties><maven.compiler.release>17</maven.compiler.release></properties>
  <dependencies>{dependency}<dependency>
    <groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter</artifactId>
    <version>5.9.2</version><scope>test</scope>
  </dependency></dependencies>
  <build><plugins>
    <plugin><artifactId>maven-resources-plugin</artifactId><version>3.3.0</version></plugin>
    <plugin><artifactId>maven-compiler-plugin</artifactId><version>3.10.1</version></plugin>
    <plugin><artifactId>maven-surefire-plugin</artifactId><version>{surefire}</version></plugin>
  </plugins></build>
</project>"""
# What the guide's service leaves to its reader. A plain close would interrupt the sleep.
JOBS = """
class Jobs {
  static String nextJob() { return System.getenv("JOB"); }
  static void work(String id) throws InterruptedException {
    var stopping = new java.util.concurrent.Semaphore(0);
    Runtime.getRuntime().addShutdownHook(new Thread(stopping::release));
    System.out.println("working");
    stopping.acquire();
    Thread.sleep(500);
  }
}
"""
TIMER = """
var timer = java.util.concurrent.Executors.newSingleThreadScheduledExecutor();
Report.schedule(hf, timer);
timer.submit(() -> {}).get();
timer.shutdown();
"""
SHARDS = 12
KOTLIN = TARGET / "tools/kotlin/libexec/kotlin/bin"
SPRING = [f"spring3-{it}" for it in ("core", "beans", "aop", "context", "expression")]
SPRING += ["spring3-transaction", "spring3-jdbc", "aopalliance", "commons-logging", "h2"]


def tool(*command: str | Path) -> None:
    subprocess.run(command, env=os.environ | CHEAP_JVM, check=True)


def guide_program(name: str) -> str:
    (program,) = (it for it in blocks("java", GUIDE) if f"class {name} " in it)
    return program


@pytest.fixture(scope="module")
def module(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The classes of the library."""
    folder = tmp_path_factory.mktemp("module")
    tool("javac", "-encoding", "UTF-8", "-d", folder, *(PACKAGE / "src/main").rglob("*.java"))
    return folder


def example_program(snippets: list[str]) -> str:
    """Runs the guide's whole program, and then each snippet in a block of its own."""
    steps = ["Example.main(arguments);"]
    for snippet in [*snippets, TIMER]:
        steps.append(f"try (var hf = holdfast.client.Holdfast.connect()) {{ {snippet} }}")
    main = "public static void main(String[] arguments) throws Exception"
    return f"class All {{ {main} {{ {''.join(steps)} }} }}"


def install_as_the_guide_says(single: Cluster, folder: Path, repository: Path) -> Path:
    """Installs from a Git URL, and then anew from the jar of that build. Returns the jar."""
    origin = folder / "origin"
    shutil.copytree(PACKAGE, origin / "clients/java", ignore=shutil.ignore_patterns("target"))
    git = ("git", "-C", origin, "-c", "user.name=test", "-c", "user.email=test@example.invalid")
    for arguments in (["init"], ["add", "."], ["commit", "--message=test"]):
        run(single, folder, *git, *arguments, GIT_CONFIG_GLOBAL="/dev/null")
    from_git, from_jar = blocks("sh", GUIDE)[0].splitlines()
    run(single, folder, "sh", "-c", from_git, URL=origin.as_uri(), **CHEAP_JVM)
    assert list(repository.glob("holdfast/holdfast-client/*/*.jar"))

    source = folder / "holdfast-source/clients/java"
    assert f">{DEBIANS_SUREFIRE}<" not in (source / "pom.xml").read_text()
    tests = ("mvn", "--file", source, "test", "-Dtest=ValuesTest,DrainTest")
    assert "Failures: 0, Errors: 0" in run(single, folder, *tests, **CHEAP_JVM)
    run(single, source, "sh", "-c", *blocks("sh", PACKAGE / "README.md"), **CHEAP_JVM)
    assert (source / "target/reference/holdfast.client/holdfast/client/Holdfast.html").exists()

    shutil.copy(*source.glob("target/*.jar"), folder)
    for gone in (origin, folder / "holdfast-source", repository / "holdfast"):
        shutil.rmtree(gone)
    # Offline, Maven cannot look up which plugin a prefix names.
    plugin = "org.apache.maven.plugins:maven-install-plugin:3.1.0:"
    run(single, folder, "sh", "-c", from_jar.replace("install:", plugin), **CHEAP_JVM)
    (jar,) = repository.glob("holdfast/holdfast-client/*/*.jar")
    return jar


@pytest.mark.manual
def test_the_jar_is_installed_and_runs_the_guide(tmp_path: Path, single: Cluster) -> None:
    # Debian's plugins stand in for the public repository.
    repository = tmp_path / "repository"
    shutil.copytree("/usr/share/maven-repo", repository, copy_function=os.symlink)
    maven = tmp_path / "mvn"
    flags = f"-B -o -Dmaven.repo.local={repository} -Dsurefire.version={DEBIANS_SUREFIRE}"
    maven.write_text(f'#!/bin/sh\nexec {shutil.which("mvn")} {flags} "$@"\n')
    maven.chmod(0o755)
    jar = install_as_the_guide_says(single, tmp_path, repository)
    with ZipFile(jar) as archive:
        tops = {it.partition("/")[0] for it in archive.namelist()}
        assert tops == {"META-INF", "holdfast", "module-info.class"}

    application = tmp_path / "application"
    (code := application / "src/main/java").mkdir(parents=True)
    (dependency,) = blocks("xml", GUIDE)
    (application / "pom.xml").write_text(
        APPLICATION.format(dependency=dependency, surefire=DEBIANS_SUREFIRE)
    )
    whole, service = guide_program("Example"), (EXAMPLES / "Service.java").read_text()
    snippets = [it for it in blocks("java", GUIDE) if not it.startswith("import")]
    (readme,) = blocks("java", PACKAGE / "README.md")
    (code / "Example.java").write_text(whole)
    (code / "All.java").write_text(example_program([*snippets, readme.replace("hf", "own")]))
    (code / "Service.java").write_text(service + JOBS)
    shutil.copy(EXAMPLES / "Report.java", code)
    (tests := application / "src/test/java").mkdir(parents=True)
    shutil.copy(EXAMPLES / "ExportTest.java", tests)
    report = run(single, application, maven, "test", **CHEAP_JVM, **REAL_LOGIN)
    assert "Tests run: 1, Failures: 0, Errors: 0" in report
    classes = f"{jar}:{application}/target/classes"
    stop_worker_and_standby(single, "java", "--class-path", classes, "Service")

    def run_all() -> None:
        single.etcdctl("del", "--prefix", "")
        command = ("java", "--class-path", f"{jar}:target/classes", "All")
        output = run(single, application, *command, **CHEAP_JVM)
        for printed in ("slot 0", "closing 2030-01", "leading ", "color green", "reporting"):
            assert printed in output

    in_some_round(run_all)
    keys = single.etcdctl("get", "--prefix", "--keys-only", "").split()
    assert [it for it in keys if ".once/" not in it] == ["checked/42", "config/color", "paid/42"]


@pytest.mark.manual
def test_the_worker_of_the_guide_shares_a_group_with_python(
    tmp_path: Path, module: Path, single: Cluster
) -> None:
    tool("javac", "--class-path", module, "-d", tmp_path, EXAMPLES / "Worker.java")
    java = ("java", "--class-path", f"{module}:{tmp_path}", "Worker")
    python = single.connect("threads")

    def await_painted(**counts: int) -> None:
        def has_counts() -> bool:
            painted = Counter(python.run("list", key="painted/")["values"].values())
            return all(painted[it.replace("_", " ")] == count for it, count in counts.items())

        eventually(f"the shards are {counts}", has_counts)

    first = single.spawn(*java, "a", **CHEAP_JVM)
    await_painted(a_grey=SHARDS)
    shards = python.start("shards", name="consumers", member="p", count=SHARDS)
    single.spawn(*java, "b", **CHEAP_JVM)
    single.await_places("consumers/workers", 3)
    await_painted(b_grey=SHARDS // 3)
    python.run("put", key="config/color", value="red")
    await_painted(a_red=SHARDS // 3, b_red=SHARDS // 3)
    assert shards.seen("granted")

    first.terminate()
    await_painted(b_red=SHARDS // 2)
    eventually("b leads", lambda: python.run("get", key="schedule/author")["value"] == "b")
    first.wait(PATIENCE.get())
    assert python.run("list", key="workers/")["values"] == {"workers/b": "b"}


@pytest.mark.manual
def test_an_image_of_jlink_runs_the_guide_under_tls(tmp_path: Path, module: Path) -> None:
    (tmp_path / "module-info.java").write_text("module example { requires holdfast.client; }")
    (tmp_path / "Example.java").write_text(f"package example;\n{guide_program('Example')}")
    classes, image = tmp_path / "classes", tmp_path / "image"
    tool("javac", "--module-path", module, "-d", classes, *tmp_path.glob("*.java"))
    (needed,) = re.findall(r"`--add-modules (\S+)`", GUIDE.read_text())
    modules = ("--module-path", f"{module}:{classes}", "--add-modules", f"example,{needed}")
    tool("jlink", *modules, "--output", image)
    with Cluster(members=1, tls=True) as cluster:
        command = (image / "bin/java", "--module", "example/example.Example")
        in_some_round(lambda: run(cluster, tmp_path, *command, **CHEAP_JVM))
        assert cluster.etcdctl("get", "--print-value-only", "checked/42").strip() == "yes"


@pytest.mark.manual
@pytest.mark.skipif(not KOTLIN.exists(), reason="needs Kotlin")
def test_the_guide_runs_in_kotlin(tmp_path: Path, module: Path, single: Cluster) -> None:
    source = EXAMPLES / "Main.kt"
    tool(KOTLIN / "kotlinc", "-jvm-target", "17", "-cp", module, "-d", tmp_path, source)
    output = run(single, tmp_path, KOTLIN / "kotlin", "-cp", f"{module}:.", "MainKt", **CHEAP_JVM)
    assert "closing 2030-01" in output
    assert "leading " in output


@pytest.mark.manual
def test_the_guide_runs_in_spring(tmp_path: Path, module: Path, single: Cluster) -> None:
    """Debian's Spring 4 schedules and closes. `spring/` stands in for Spring Boot."""
    jars = [f"/usr/share/java/{it}.jar" for it in SPRING]
    path = ":".join([str(module), str(tmp_path), *jars])
    source = EXAMPLES / "Billing.java"
    stand_ins = Path(__file__).with_name("spring").glob("*.java")
    tool("javac", "-proc:none", "--class-path", path, "-d", tmp_path, source, *stand_ins)
    java = ("java", "--class-path", path, "billing.Billing")
    held = single.connect("threads").hold(lock("billing/nightly"))
    standby, worker = (single.spawn(*java, **CHEAP_JVM) for _ in range(2))
    single.await_places("billing/nightly", 3)

    standby.terminate()
    assert standby.communicate(timeout=PATIENCE.get())[0] == ""
    assert len(single.places("billing/nightly")) == 2
    held.release().succeeds()
    single.await_places("billing/nightly", 0)
    worker.terminate()
    assert worker.communicate(timeout=PATIENCE.get())[0] == "changed 1\n"
    assert '"succeeded"' in single.etcdctl("get", "--prefix", "billing/nightly.once/")


def test_every_address_of_a_name_is_tried_and_only_the_name_is_verified(tmp_path: Path) -> None:
    hosts = tmp_path / "hosts"
    # The member's certificate has localhost and 127.0.0.1. Nothing listens on 127.0.0.2.
    hosts.write_text("127.0.0.2 localhost other\n127.0.0.3 localhost\n127.0.0.1 other\n")
    lookups = {"JDK_JAVA_OPTIONS": f"-Djdk.net.hosts.file={hosts}"}
    with Cluster(members=1, tls=True) as cluster:
        (endpoint,) = cluster.endpoints
        proxy = cluster.proxy(endpoint, "127.0.0.3")
        driver = cluster.connect("java", ETCDCTL_ENDPOINTS=f"localhost:{proxy.port}", **lookups)
        driver.hold(lock("a")).release().succeeds()
        misnamed = endpoint.replace("127.0.0.1", "other")
        driver = cluster.launch("java", ETCDCTL_ENDPOINTS=misnamed, **lookups)
        driver.run("connect", owner="java", timeout=10)
        driver.acquire(lock("a"), wait=0).fails("unavailable")


@pytest.mark.parametrize("kind", ["ec", "rsa"])
def test_a_key_without_the_envelope_of_pkcs8_logs_in(tmp_path: Path, kind: str) -> None:
    key = (
        ec.generate_private_key(ec.SECP256R1())
        if kind == "ec"
        else rsa.generate_private_key(65537, 2048)
    )
    root = authority(None)
    bare = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    files = {"ca": root.pem, "cert": Certificate(root, key=key).pem, "key": bare}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    with Cluster(members=1, client_certificates=True) as cluster:
        with open(cluster.state["ca"], "ab") as trusted:
            trusted.write(root.pem)
        cluster.do("restart", member=0)
        identity = {"ETCDCTL_CERT": str(tmp_path / "cert"), "ETCDCTL_KEY": str(tmp_path / "key")}
        cluster.connect("java", **identity).hold(lock("a")).release().succeeds()


def http_clients(driver: Driver) -> int:
    """Each HttpClient has a thread, and an epoll descriptor."""
    descriptors = Path(f"/proc/{driver.process.pid}/fd").iterdir()
    return sum("eventpoll" in os.path.realpath(it) for it in descriptors)


def test_replaced_connections_and_a_closed_client_leave_nothing_open() -> None:
    with Cluster(members=1, tls=True) as cluster:
        (proxy,) = cluster.proxies()
        # No collection closes anything.
        driver = cluster.connect("java", [proxy], ttl=600, JDK_JAVA_OPTIONS="-Xmn500m")
        held = driver.hold(lock("a"))
        for _ in range(3):
            before = len(proxy.accepted)
            proxy.refuses = True
            proxy.lead_to(cluster.endpoints[0])
            read = held.guard("get", key="k")
            eventually("it reconnects", lambda least=before + 3: len(proxy.accepted) > least)
            proxy.refuses = False
            read.succeeds()
        eventually("the session and the calls have one each", lambda: http_clients(driver) == 2)
        held.release().succeeds()
        driver.run("close")
        eventually("none is left", lambda: http_clients(driver) == 0)
