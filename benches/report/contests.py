"""What `rivals` compares: the ways to lock, the loads, and the parts that combine them."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Way:
    """One way to lock on one system."""

    title: str
    system: str
    # Its name in benches/go/loop.
    work: str
    awaits_release: bool = True
    # Whether a grant is synced on a majority.
    is_durable: bool = True


@dataclass(frozen=True)
class Load:
    title: str
    clients: int
    # Whether all clients wait for one name.
    is_shared: bool = False
    # Locks a second in all, or 0 for as many as possible.
    rate: int = 0


@dataclass(frozen=True)
class Part:
    name: str
    # What the manual adds to the title of a load.
    suffix: str
    loads: Sequence[Load]
    rivals: Sequence[Way]
    program: str = "go:lean"
    is_secure: bool = False
    via_follower: bool = False
    # A multiple of --seconds.
    round_length: int = 1


SESSIONS = Way("Holdfast, sessions", "Holdfast", "session", awaits_release=False)
SERVICE = Way("Holdfast, etcd's Lock service", "Holdfast", "lock-service")
OURS = (SESSIONS, SERVICE)
AHEAD = Way("ZooKeeper, release not awaited", "ZooKeeper", "zookeeper-ahead", awaits_release=False)
ZOOKEEPER = Way("ZooKeeper", "ZooKeeper", "zookeeper")
NATS = Way("NATS, a sync for each write", "NATS", "nats")
ETCD = Way("etcd, Lock service", "etcd", "lock-service")
ROW = Way("PostgreSQL, a lease in a row", "PostgreSQL", "row")
CONSUL = Way("Consul", "Consul", "consul")
ADVISORY = Way(
    "PostgreSQL, advisory lock (not durable)", "PostgreSQL", "advisory", is_durable=False
)

BUSY = Load("64 clients", 64)
USUAL = (Load("one client", 1), BUSY, Load("ten waiters", 10, is_shared=True))
RATES = [Load(f"99th percentile at {it:,} a second", 64, rate=it) for it in (500, 2_000)]

LEAN = Part("lean", "", USUAL, (AHEAD, ZOOKEEPER, NATS, ROW, ETCD, CONSUL, ADVISORY))
LIBRARIES = Part(
    "libraries", ", usual libraries", USUAL, (ZOOKEEPER, NATS, ROW, ETCD), "go:library"
)
BEST = (AHEAD, ZOOKEEPER, NATS, ETCD)
PARTS = (
    LEAN,
    LIBRARIES,
    Part("followers", " at followers", [BUSY], BEST, via_follower=True),
    # At a fixed rate, each release is sent at once and awaited.
    Part("latency", "", RATES, (ZOOKEEPER, NATS, ROW, ETCD), round_length=2),
    Part("secure", ", TLS and authentication", [BUSY], BEST, is_secure=True),
)
