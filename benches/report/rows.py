"""The rows of the table. Each section runs on new clusters, with its heavy rows last."""

import json
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import sides
from members import Cluster
from sides import Side, bench, command, loop

MEGABYTE = 1_000_000
LOCK = "lock {name} -- true"
PIPELINE = "deploy --id run-17"
LONGEST_LABEL = 256
SMALL_STORE, LARGE_STORE = 10_000, 300_000
# The title of each load of locks, with its callers and names.
LOADS = {"1": (1, 1), "64": (64, 64), "64-on-1": (64, 1)}

# What Holdfast does beyond its peer. The manual shows this for the rows that are behind.
RENEWS = "The library renews each lock and reports its loss. The peer is a bare HTTP loop."
IN_GO = "Its library runs in Java or Node. The peer is etcd's client for Go."
OWN_LEASE = "Each lock has its own lease and a record of its holder. The peer reuses one lease."
LOADS_LIBRARY = "The process loads a library that renews its locks. The peer renews nothing."
ORDERED_VIEW = "A view is a sorted, immutable snapshot. The peer fills a hash map."
MEMBERSHIP = "Each member gets the sorted ids of the whole group. The peer only gets an event."
OBSERVERS = "Each observer also gets the leader's owner and term."
RECORDS = "It records the start and the result of the job. The peer only locks."
READS_RECORD = "It applies the job's rules to its record. The peer only reads a key."
LISTING = "It reports the holder, age and queue of each lock. The peer prints raw keys."
SURVEY = "It counts all locks, and orders them by their wait. The peer reads a page of keys."
SAVE = "It encodes and verifies each record. etcd copies its file."
RESTORE = "It checks each record, builds a store and loads it. etcd copies a file and indexes it."
REBUILDS = "A member loads all values and queues into memory. etcd reads values on demand."
DELETES = "It ends each lock and records that. For etcd they are only keys."
ALL_MEMBERS = "It checks every member, and that they form one cluster. The peer asks one member."
PAGES = "It first reads one key, so that large values also load over a slow link."
PURE_PYTHON = "Its HTTP/2 is in Python, which survives a fork. The peer uses gRPC's C library."
SESSION = "A session commits its owner and epoch. The peer only grants or reads a lease."
BATCH = "It queues, grants and records each lock. The peer writes keys in one transaction."
ASSIGNS = "It assigns 256 shards evenly at each change. The peer only passes an event on."
VERIFIES = "It reads its files from the disk, at a limited pace. The peer hashes cached keys."
LOSSES = "It searches the history of all locks. The peer reads a page of keys."
BY_ID = "It finds all that the id holds or waits for. The peer deletes one key."
DURABLE_RENEWAL = "A renewal is committed on a majority. etcd renews only in its leader's memory."


@dataclass(frozen=True)
class Row:
    name: str
    ours: Side
    peer: str = ""
    theirs: Side | None = None
    more: str = ""


@dataclass(frozen=True)
class Section:
    name: str
    title: str
    rows: Sequence[Row]
    # The arguments of `sides.fill`.
    contents: Sequence[tuple[str, int, str]] = ()
    is_secure: bool = False
    # Both sides then use our cluster, and the manual's summaries omit the section.
    is_own_peer: bool = False

    @property
    def has_locks(self) -> bool:
        return any(work == "fill-locks" for work, _, _ in self.contents)


@dataclass(frozen=True)
class Pair:
    """One of our timed clients, and its peer."""

    ours: str
    peer: str
    theirs: str
    more: str = ""

    def row(
        self,
        name: str,
        work: str,
        callers: int = 1,
        size: int = 1,
        *,
        like: str = "",
        more: str = "",
    ) -> Row:
        """The peer does the same work, or the one that `like` names, if it lacks the feature."""
        their_work, _, their_size = (like or work).partition(" ")
        theirs = loop(self.theirs, their_work, callers, int(their_size or size))
        return Row(name, loop(self.ours, work, callers, size), self.peer, theirs, more or self.more)

    def locks(self, work: str = "lock", like: str = "") -> Iterator[Row]:
        for title, load in LOADS.items():
            yield self.row(f"{work}-{title}", work, *load, like=like)

    def single(self, name: str = "process") -> Row:
        """A whole process that takes one lock."""
        ours, theirs = (command(f"{it} single") for it in (self.ours, self.theirs))
        return Row(name, ours, self.peer, theirs, "" if self.peer == GO.peer else LOADS_LIBRARY)

    def via_follower(self, like: str = "lock") -> Row:
        ours = loop(self.ours, "lock", via_follower=True)
        return Row(
            "lock-follower", ours, self.peer, loop(self.theirs, like, via_follower=True), self.more
        )


GO = Pair("go:holdfast", "clientv3", "go:etcd")
RUST = Pair("rust:timed", "clientv3", "go:etcd")
THREADS = Pair("python:threads", "etcd3", "python:etcd3", PURE_PYTHON)
ASYNCIO = Pair("python:asyncio", "aetcd", "python:aetcd", PURE_PYTHON)
JAVA = Pair("java:holdfast", "gateway", "java:gateway", RENEWS)
NODE = Pair("node:holdfast", "gateway", "node:gateway", RENEWS)
HTTP = Pair("go:plain", "gateway", "go:plain", OWN_LEASE)
GATEWAY = Pair("go:plain", "gateway", "go:plain")


def alike(name: str, side: Side, more: str = "") -> Row:
    return Row(name, side, "etcd", side, more)


def cli(
    name: str,
    ours: str,
    theirs: str,
    callers: int = 1,
    names: int = 1,
    more: str = "",
    before: Callable[[Cluster], None] | None = None,
) -> Row:
    run = partial(command, callers=callers, names=names, before=before)
    return Row(name, run(f"holdfast {ours}"), "etcdctl", run(f"etcdctl {theirs}"), more)


def base64(data: bytes) -> str:
    return b64encode(data).decode()


def call(path: str, **fields: object) -> Side:
    """Bytes are sent as base64. Without fields, this is a GET."""
    body = json.dumps(fields, default=base64)
    return loop("go:plain", "call", CALL=f"{path} {body}" if fields else path)


def keys(pair: Pair, large: int, view: int) -> Iterator[Row]:
    """The rows of the libraries that have all calls for configuration."""
    yield pair.row("fenced-put", "fenced", size=100)
    yield pair.row("get", "get", size=100)
    yield pair.row("put", "put", size=100)
    yield pair.row("put-64", "put", 64, 100)
    yield pair.row("view-load-100", "view-load", size=100, more=PAGES)
    yield pair.row("view-load-10k", "view-load", size=view, more=ORDERED_VIEW)
    yield pair.row("view-change-10k", "view-change", size=view, more=ORDERED_VIEW)
    yield pair.row("get-1mb", "get", size=large)
    yield pair.row("put-1mb", "put", size=large)


def library(pair: Pair, read_write: str = "lock", elect: str = "lock") -> Iterator[Row]:
    """The rows that all libraries have."""
    yield from pair.locks()
    yield pair.single()
    yield pair.row("semaphore-64-on-8", "semaphore", 64, 8, like="lock")
    # One of eight callers writes. A peer without read locks gets a name for each of the eight.
    yield pair.row("read-write-64", "read-write", 64, 8, like=read_write)
    yield pair.row("elect-1", "elect", like=elect)
    yield pair.row("once", "once")


def shards(pair: Pair, many: int) -> Iterator[Row]:
    for title, members in (("2", 2), ("16", many)):
        yield Row(f"shards-among-{title}", loop(pair.ours, "shards", size=members))


def beside(pair: Pair, held: int) -> Row:
    """For the peers that renew nothing, so that held locks would cost them nothing."""
    return pair.row("lock-beside-2k", "lock-beside", size=held, like="lock 1")


def without_etcd_library(pair: Pair, big: Callable[[int], int]) -> Iterator[Row]:
    """The rows of Java and Node. etcd's client for Go does what a bare loop cannot."""
    with_go = Pair(pair.ours, "clientv3 in Go", GO.theirs, IN_GO)
    yield from library(pair)
    for work in ("get", "put"):
        yield pair.row(work, work, size=100)
        yield pair.row(f"{work}-1mb", work, size=min(MEGABYTE, big(MEGABYTE)))
    yield pair.row("put-64", "put", 64, 100)
    yield with_go.row("fenced-put", "fenced", size=100)
    yield with_go.row("all-of-8", "all", size=8)
    yield with_go.row("publish", "publish")
    yield with_go.row("view-load-100", "view-load", size=100)
    yield with_go.row("view-load-10k", "view-load", size=big(10_000))
    yield with_go.row("view-change-10k", "view-change", size=big(10_000))
    for title, size in (("10", 10), ("100", big(100))):
        yield with_go.row(f"proclaim-to-{title}", "proclaim", size=size)
        yield with_go.row(f"group-of-{title}", "group", size=size)
    yield from shards(pair, big(16))
    yield beside(pair, big(2_000))


def labels() -> Iterator[Row]:
    """Each lock has a label, which the libraries set in their hook."""
    pairs = {"go": GO, "rust": RUST, "python": THREADS, "asyncio": ASYNCIO}
    for name, pair in (pairs | {"java": JAVA, "node": NODE, "http": HTTP}).items():
        for title, label in (("1", "order-17"), ("64-on-1", "x" * LONGEST_LABEL)):
            side = partial(loop, pair.ours, "lock", *LOADS[title])
            yield Row(f"{name}-{title}", side(LABEL=label), "no label", side())
    labelled = command("holdfast lock {name} --label order-17 -- true")
    yield Row("cli-1", labelled, "no label", command(f"holdfast {LOCK}"))


def streams(big: Callable[[int], int]) -> Iterator[Row]:
    """The rows of the calls over HTTP that stream their responses."""

    def row(name: str, size: int = 1, more: str = "") -> Row:
        kind, work, *_ = name.split("-")
        return GATEWAY.row(name, f"{kind}-{work}", size=size, like=f"gateway-{work}", more=more)

    yield from GATEWAY.locks("session-lock", like="gateway-lock")
    yield row("session-open", more=SESSION)
    yield row("session-ping", more=DURABLE_RENEWAL)
    yield row("session-batch-100", 100, BATCH)
    yield row("session-attach-1", more=SESSION)
    yield row("session-attach-2k", big(2_000), SESSION)
    yield row("follow-load-100", 100)
    yield row("follow-load-10k", big(10_000))
    for work, more in (("change", ""), ("leader", OBSERVERS), ("group", ASSIGNS)):
        yield row(f"follow-{work}-to-10", 10, more)
        yield row(f"follow-{work}-to-400", big(400), more)


def commands(prefix: str = "") -> Iterator[Row]:
    yield cli(f"{prefix}lock-1", LOCK, LOCK)
    yield cli(f"{prefix}once", "lock {name} --once {fresh} -- true", LOCK, more=RECORDS)
    yield cli(f"{prefix}get", "get w/key", "get w/key")


def store(title: str, count: int) -> Section:
    """Rows on a store whose keys are so many held locks."""
    span = {"key": b"job/", "range_end": b"job0"}
    page = call("/v3/kv/range", **span, limit=50, keys_only=True)
    save, restore = "snapshot save {folder}/saved", "restore {folder}/saved"
    add_tenth = partial(sides.fill, work="fill-locks", count=count // 10, prefix="old/")
    churn = partial(sides.fill, work="fill-keys", count=count // 10, prefix="changing/")
    single = partial(cli, before=remove_saved)
    delete, compact = "del old/ --prefix", "compact {revision} --physical"
    overview = loop("go:plain", "call", CALL="/holdfast.v1.Monitor/Overview {}")
    one_lock = call("/v3/kv/range", key=b"job/0000001/", range_end=b"job/00000010")
    acquire, first_keys = (
        f"holdfast locks acquire {PIPELINE} --ttl 30m",
        "get job/ --prefix --limit 50",
    )
    # Further keys of the first locks wait for them.
    add_waiters = partial(sides.fill, work="fill-locks", count=count // 100, prefix="job/")

    def add_losses(cluster: Cluster) -> None:
        sides.fill(cluster, "fill-locks", count // 100, "lost/")
        cluster.call(
            0, "/v3/kv/deleterange", {"key": base64(b"lost/"), "range_end": base64(b"lost0")}
        )

    rows = [
        single("locks", "locks", "get job/ --prefix", more=LISTING),
        single("elections", "elections", "get job/ --prefix", more=LISTING),
        single("get-prefix", "get job/ --prefix", "get job/ --prefix"),
        cli("status", "status", "endpoint status", more=ALL_MEMBERS),
        alike("range-json", call("/v3/kv/range", **span, limit=10_000)),
        alike("metrics", call("/metrics")),
        alike("ui-keys", page),
        Row("ui-locks", call("/holdfast.v1.Inspector/Survey", limit=50), "etcd", page, SURVEY),
        Row("ui-lock", call("/holdfast.v1.Locks/Get", name=b"job/0000001"), "etcd", one_lock),
        Row("ui-overview", overview),
        Row("ui-jobs", call("/holdfast.v1.Jobs/ListJobs", prefix=b"")),
        Row("ui-recent", call("/holdfast.v1.Journal/Recent", prefix=b"")),
        Row("ui-usage", call("/holdfast.v1.Usage/Measure", prefix=b"")),
        Row(
            "release-id",
            command(f"holdfast locks release {PIPELINE}", before=partial(sides.run, line=acquire)),
            "etcdctl",
            command("etcdctl del deploy", before=partial(sides.run, line="etcdctl put deploy 1")),
            BY_ID,
        ),
        single("verify", "verify", "endpoint hashkv", more=VERIFIES),
        single("save", save, save, more=SAVE),
        Row(
            "restore",
            # These locks have TTLs so long that the pause must be chosen.
            sides.restore(
                f"holdfast {restore} --holdfast-restore-pause 60s", f"holdfast {save}", "holdfast"
            ),
            "etcdutl",
            sides.restore(f"etcdutl snapshot {restore}", f"etcdctl {save}", "etcd"),
            RESTORE,
        ),
        alike("new-member", sides.new_member, REBUILDS),
        alike("restart", sides.restart, REBUILDS),
        cli("delete-tenth", f"{delete} --force", delete, more=DELETES, before=add_tenth),
        cli("compact", compact, compact, before=churn),
        cli("waits", "locks waits", first_keys, more=SURVEY, before=add_waiters),
        cli("losses", "locks losses", first_keys, more=LOSSES, before=add_losses),
    ]
    return Section(title, f"a store of {count:,} locks", rows, [("fill-locks", count, "job/")])


def remove_saved(cluster: Cluster) -> None:
    (cluster.folder / "saved").unlink(missing_ok=True)


def sections(scale: float) -> list[Section]:
    """`scale` multiplies the large inputs, but does not change the names of the rows."""

    def big(size: int) -> int:
        return max(1, round(size * scale))

    view, held, large = big(10_000), big(2_000), min(MEGABYTE, big(MEGABYTE))
    config = [("fill-keys", count, f"w/config-{count}/") for count in (100, view)]
    go = [
        *library(GO, "read-write", "elect"),
        GO.via_follower(),
        GO.row("hand-over-10", "lock-apart", 10),
        GO.row("all-of-8", "all", size=8),
        GO.row("elect-16-on-1", "elect", 16),
        GO.row("once-done", "once-done"),
        GO.row("once-64", "once", 64, 64),
        GO.row("publish", "publish"),
        GO.row("proclaim-to-10", "proclaim", size=10, more=OBSERVERS),
        GO.row("group-of-10", "group", size=10, more=MEMBERSHIP),
        *shards(GO, big(16)),
        *keys(GO, large, view),
        GO.row("proclaim-to-1k", "proclaim", size=big(1_000), more=OBSERVERS),
        GO.row("group-of-200", "group", size=big(200), more=MEMBERSHIP),
        GO.row("semaphore-beside-1k", "semaphore-beside", size=big(1_000), like="lock 1"),
        GO.row("read-beside-1k", "read-beside", size=big(1_000)),
        GO.row("lock-beside-2k", "lock-beside", size=held),
    ]
    with_etcd3 = Pair(ASYNCIO.ours, THREADS.peer, THREADS.theirs)
    asyncio = [
        *ASYNCIO.locks(),
        ASYNCIO.single(),
        ASYNCIO.row("semaphore-64-on-8", "semaphore", 64, 8, like="lock"),
        ASYNCIO.row("elect-1", "elect", like="lock"),
        with_etcd3.row("once", "once"),
        ASYNCIO.row("get-64", "get", 64, 100),
        ASYNCIO.row("put-64", "put", 64, 100),
        with_etcd3.row("view-load-10k", "view-load", size=view, more=ORDERED_VIEW),
        Row("group-of-50", loop(ASYNCIO.ours, "group", size=big(50))),
        *shards(ASYNCIO, big(16)),
    ]
    http = [
        *HTTP.locks(like="gateway-lock"),
        HTTP.via_follower("gateway-lock"),
        HTTP.row("semaphore-64-on-8", "semaphore", 64, 8, like="gateway-lock"),
        HTTP.row("read-write-64", "read-write", 64, 8, like="gateway-lock"),
        HTTP.row("once", "once", like="gateway-once"),
    ]
    gateway = [
        *(GATEWAY.row(f"lock-{title}", "gateway-lock", *load) for title, load in LOADS.items()),
        *(GATEWAY.row(it, f"gateway-{it}", size=100) for it in ("get", "put")),
        *(GATEWAY.row(f"{it}-1mb", f"gateway-{it}", size=large) for it in ("get", "put")),
    ]
    unnumbered = Pair(GATEWAY.ours, "no number", GATEWAY.theirs)
    numbered = [
        unnumbered.row(name, "put-numbered", callers, size, like="gateway-put")
        for name, callers, size in (("put-1", 1, 100), ("put-64", 64, 100), ("put-1mb", 1, large))
    ]
    cli_rows = [
        *commands(),
        cli("once-done", "lock {name} --once same -- true", "get w/key", more=READS_RECORD),
        cli("elect", "elect {name} address -- true", LOCK),
        cli("put", "put w/key value", "put w/key value"),
        cli("lock-16", LOCK, LOCK, 16, 16),
        cli("lock-16-on-1", LOCK, LOCK, 16),
    ]
    grpc = [
        *(
            alike(f"lock-{it}", bench("lock", load[0], f"--names {load[1]}"))
            for it, load in LOADS.items()
        ),
        alike("put-64", bench("put", 64, "--key-space 1000")),
        alike("range-64", bench("range", 64, "--key-space 1000")),
        alike("watch-1k", bench("watch", big(1_000))),
        alike("keep-alive-1", bench("keep-alive", 1), DURABLE_RENEWAL),
        alike("keep-alive-1k", bench("keep-alive", big(1_000)), DURABLE_RENEWAL),
        alike("failover", sides.failover),
    ]
    # Only the peers in Go have TLS and credentials.
    secure = [
        GO.row("go-lock-1", "lock"),
        GO.row("go-hand-over-10", "lock-apart", 10),
        GO.row("go-once", "once"),
        GO.single("go-process"),
        RUST.row("rust-lock-64", "lock", 64, 64),
        Pair(THREADS.ours, GO.peer, GO.theirs).row("python-lock-1", "lock"),
        Pair(JAVA.ours, "gateway in Go", "go:plain", RENEWS).row(
            "java-lock-1", "lock", like="gateway-lock"
        ),
        Pair(NODE.ours, "gateway in Go", "go:plain", RENEWS).row(
            "node-lock-1", "lock", like="gateway-lock"
        ),
        HTTP.row("http-lock-1", "lock", like="gateway-lock"),
        *commands("cli-"),
        cli("cli-user-get", "user get app", "user get app"),
    ]
    return [
        Section("go", "Go", go, config),
        Section(
            "rust",
            "Rust",
            [
                *library(RUST, "read-write", "elect"),
                *keys(RUST, large, view),
                *shards(RUST, big(16)),
            ],
            config,
        ),
        Section(
            "python",
            "Python, threads",
            [
                *library(THREADS),
                *keys(THREADS, large, view),
                *shards(THREADS, big(16)),
                beside(THREADS, held),
            ],
            config,
        ),
        Section("asyncio", "Python, asyncio", asyncio, config),
        Section("java", "Java", list(without_etcd_library(JAVA, big)), config),
        Section("node", "Node", list(without_etcd_library(NODE, big)), config),
        Section("http", "locks over HTTP", http),
        Section("streams", "sessions and changes over HTTP", list(streams(big)), config),
        Section("numbered", "numbered writes", numbered, is_own_peer=True),
        Section("labels", "labels and hooks", list(labels()), is_own_peer=True),
        Section("gateway", "etcd's JSON gateway", gateway),
        Section("grpc", "etcd's gRPC API", grpc),
        Section("cli", "CLI", cli_rows),
        Section("secure", "TLS and authentication", secure, is_secure=True),
        store("small", big(SMALL_STORE)),
        store("large", big(LARGE_STORE)),
    ]
