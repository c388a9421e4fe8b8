"""The SQL of the page on fencing, on real servers, with a holder that is paused at each statement.

A paused holder neither renews its lock nor sends its next statement, and its connections stay open.
Each scenario has a lock and a row of its own, so that all of a test wait for the TTL together.
"""

import itertools
import re
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import psycopg
import pymysql
import pytest

import servers
from cluster import LONG_TTL, Cluster
from drivers import ROOT
from inbox import PATIENCE, eventually, now
from postgres import pgbouncer, postgres, query
from test_manual import blocks

pytestmark = [pytest.mark.manual, pytest.mark.xdist_group("fencing")]

PAGE = ROOT / "docs/guide/fencing.md"
# Seconds. This replaces the page's 30.
TTL = 9
LEVELS = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
FENCE = " AND fence <= $token"
# What the two holders add to a balance of 0.
FORMER, SUCCESSOR = 1, 10
# More transactions than could time out one after the other within two TTLs.
POOL = 4
NAMES = (f"account/{number}" for number in itertools.count())


def statements(block: str) -> list[str]:
    code = re.sub(r"^--.*", "", block, flags=re.M)
    code = re.sub(r"(timeout = '?)(\d+)", lambda it: f"{it[1]}{int(it[2]) * TTL // 30}", code)
    return [it.strip() for it in code.split(";") if it.strip()]


BASIC, POSTGRESQL = map(statements, blocks("sql", PAGE))
MYSQL = statements((ROOT / "docs/examples/fencing/mysql.sql").read_text())


def without(text: str, recipe: list[str]) -> list[str]:
    """The recipe without the statements that contain `text`."""
    rest = [it for it in recipe if text not in it]
    assert rest != recipe
    return rest


@dataclass
class Database(ABC):
    """A server, reached as a user with only the rights that the page names."""

    address: Any
    level: str = LEVELS[0]
    user: str = "app"

    @property
    @abstractmethod
    def recipe(self) -> list[str]:
        """All that a holder sends for one transaction."""

    @abstractmethod
    def connect(self) -> Any:
        """A connection that sends nothing but the statements that it is given."""

    @abstractmethod
    def socket_of(self, connection: Any) -> socket.socket:
        """A duplicate of the connection's socket."""

    @abstractmethod
    def begin(self, statement: str) -> list[str]:
        """The statement, with the isolation level if it begins a transaction."""

    @abstractmethod
    def administer(self, sql: str) -> str:
        """Runs a statement with all rights. Returns its only value, if it has one."""

    @abstractmethod
    def waiting(self, name: str) -> int:
        """The number of statements that wait for this row."""

    def new_row(self) -> str:
        name = next(NAMES)
        self.administer(f"INSERT INTO account (id, balance) VALUES ('{name}', 0)")
        return name

    def balance(self, name: str) -> int:
        return int(self.administer(f"SELECT balance FROM account WHERE id = '{name}'"))


class Postgres(Database):
    recipe = POSTGRESQL

    def connect(self) -> Any:
        return psycopg.connect(
            host=self.address["PGHOST"], user=self.user, dbname="postgres", autocommit=True
        )

    def socket_of(self, connection: Any) -> socket.socket:
        return socket.fromfd(connection.fileno(), socket.AF_UNIX, socket.SOCK_STREAM)

    def begin(self, statement: str) -> list[str]:
        return [f"BEGIN ISOLATION LEVEL {self.level}" if statement == "BEGIN" else statement]

    def administer(self, sql: str) -> str:
        with psycopg.connect(host=self.address["server"], user="holder", dbname="postgres") as db:
            rows = db.execute(sql)
            return str(rows.fetchall()[0][0]) if rows.description else ""

    def waiting(self, name: str) -> int:
        waits = f"wait_event_type = 'Lock' AND query LIKE '%''{name}''%'"
        return int(self.administer(f"SELECT count(*) FROM pg_stat_activity WHERE {waits}"))


class Mysql(Database):
    recipe = MYSQL[1:]

    def connect(self) -> Any:
        return pymysql.connect(
            unix_socket=self.address,
            user=self.user,
            database="bank",
            autocommit=True,
            ssl_disabled=True,
        )

    def socket_of(self, connection: Any) -> socket.socket:
        return socket.fromfd(connection._sock.fileno(), socket.AF_UNIX, socket.SOCK_STREAM)

    def begin(self, statement: str) -> list[str]:
        level = [f"SET TRANSACTION ISOLATION LEVEL {self.level}"]
        return [*level, statement] if statement == "START TRANSACTION" else [statement]

    def administer(self, sql: str) -> str:
        with replace(self, user="root").connect() as db, db.cursor() as cursor:
            cursor.execute(sql)
            return str(cursor.fetchone()[0]) if cursor.description else ""

    def waiting(self, name: str) -> int:
        waits = f"info LIKE 'UPDATE%''{name}''%'"
        count = f"SELECT count(*) FROM information_schema.processlist WHERE {waits}"
        return int(self.administer(count))


class Refused(Exception):
    """The fence has refused a statement."""


FAILURES = (psycopg.Error, pymysql.Error)
# The errors after which the page says to repeat the transaction.
CONFLICTS = ("40001", 1205, 1213, 1020)


def code_of(error: Exception) -> Any:
    return error.sqlstate if isinstance(error, psycopg.Error) else error.args[0]


class Transaction:
    """Adds `amount` to a balance, one statement at a time, on a connection of its own."""

    def __init__(
        self, db: Database, name: str, grant: dict[str, Any], amount: int, recipe: Sequence[str]
    ) -> None:
        self.connection = db.connect()
        self.socket = db.socket_of(self.connection)
        self.committed = False
        self._db, self._amount, self._recipe, self._rest = db, amount, recipe, list(recipe)
        self._values = {"id": f"'{name}'", "lock": f"'{name}'", **grant}

    def step(self) -> None:
        statement = self._rest.pop(0)
        cursor = self.connection.cursor()
        for sql in self._db.begin(statement):
            cursor.execute(re.sub(r"\$(\w+)", lambda it: str(self._values[it[1]]), sql))
        self.committed |= statement == "COMMIT"
        if re.search("(RETURNING|SELECT) balance", statement):
            row = cursor.fetchone()
            if row is None:
                self.connection.cursor().execute("ROLLBACK")
                raise Refused
            self._values["balance"] = row[0] + self._amount

    def run_until(self, text: str) -> None:
        """Stops before the first statement that contains `text`."""
        while text not in self._rest[0]:
            self.step()

    def finish(self) -> None:
        while self._rest:
            self.step()

    def finish_or_repeat(self) -> None:
        deadline = now() + PATIENCE.get()
        while True:
            try:
                return self.finish()
            except FAILURES as error:
                if code_of(error) not in CONFLICTS or now() > deadline:
                    raise
            self.connection.cursor().execute("ROLLBACK")
            self._rest = list(self._recipe)


class Scenario(ExitStack):
    """One row, its lock, and the transactions of its holders."""

    def __init__(self, cluster: Cluster, db: Database, recipe: Sequence[str] = ()) -> None:
        super().__init__()
        self.db, self.name = db, db.new_row()
        self._cluster, self._recipe = cluster, recipe or db.recipe
        # At the end the sockets are shut down, which frees the threads that wait for a row. Only
        # then can their connections be closed.
        self._connections = self.enter_context(ExitStack())
        self.background = self.enter_context(ThreadPoolExecutor(POOL))

    def acquire(self, ttl: int = TTL, **more: Any) -> dict[str, Any]:
        request = {"name": self.name, "ttl_seconds": ttl, "wait_seconds": 50, **more}
        return dict(self._cluster.post("/v1/locks/acquire", request))

    def two_grants(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Those of a former holder and of its successor, without the wait for a TTL."""
        former = self.acquire(LONG_TTL)
        self._cluster.post("/v1/locks/release", {"handle": former["handle"]})
        return former, self.acquire(LONG_TTL)

    def transaction(self, grant: dict[str, Any], amount: int = FORMER) -> Transaction:
        transaction = Transaction(self.db, self.name, grant, amount, self._recipe)
        self._connections.callback(transaction.connection.close)
        self.callback(self.enter_context(transaction.socket).shutdown, socket.SHUT_RDWR)
        return transaction

    def await_waiters(self, count: int) -> None:
        eventually("statements wait for the row", lambda: self.db.waiting(self.name) == count)

    def succeed(self) -> int:
        """Takes the lock from a holder that was paused just now. Returns the written balance."""
        paused_at = now()
        successor = self.transaction(self.acquire(LONG_TTL), SUCCESSOR)
        self.background.submit(successor.finish_or_repeat).result(paused_at + 2 * TTL - now())
        print(f"{self.name}: the successor wrote {now() - paused_at:.1f} s after the pause")
        return self.db.balance(self.name)


def pause_after(count: int, scenario: Scenario) -> bool:
    """Pauses a holder after so many statements. Returns whether it overwrote its successor."""
    former = scenario.transaction(scenario.acquire())
    for _ in range(count):
        former.step()
    written = scenario.succeed()
    assert written == SUCCESSOR + FORMER * former.committed
    with suppress(Refused, *FAILURES):
        former.finish_or_repeat()
    return scenario.db.balance(scenario.name) != written


def pause_with_a_pool(scenario: Scenario) -> bool:
    """The paused process has further transactions, which wait for the row."""
    grant = scenario.acquire()
    first, *others = (scenario.transaction(grant) for _ in range(POOL))
    for transaction in (first, *others):
        transaction.run_until("GREATEST")
    first.step()
    for transaction in others:
        scenario.background.submit(transaction.step)
    scenario.await_waiters(len(others))
    return scenario.succeed() != SUCCESSOR


def pause_within_a_statement(scenario: Scenario) -> bool:
    """The server waits for the data of COPY, or for a client that does not read a large result."""
    former = scenario.transaction(scenario.acquire())
    former.run_until("COMMIT")
    if isinstance(scenario.db, Postgres):
        former.connection.pgconn.exec_(b"COPY imports FROM STDIN")
        assert former.connection.info.transaction_status == psycopg.pq.TransactionStatus.ACTIVE
    else:
        rows = " UNION ALL ".join(["SELECT repeat('x', 1000000)"] * 8)
        former.connection._execute_command(pymysql.constants.COMMAND.COM_QUERY, rows)
    return scenario.succeed() != SUCCESSOR


def pause_while_sending(scenario: Scenario) -> bool:
    """The server has the beginning of a statement of 32 bytes."""
    former = scenario.transaction(scenario.acquire())
    former.run_until("COMMIT")
    header = b"Q\0\0\0\x20" if isinstance(scenario.db, Postgres) else b"\x20\0\0\0\x03"
    former.socket.sendall(header + b"SELECT")
    return scenario.succeed() != SUCCESSOR


def at_once(
    cluster: Cluster,
    db: Database,
    pauses: Sequence[Callable[[Scenario], bool]],
    recipe: Sequence[str] = (),
) -> list[bool]:
    def run(pause: Callable[[Scenario], bool]) -> bool:
        with Scenario(cluster, db, recipe) as scenario:
            return pause(scenario)

    with ThreadPoolExecutor(len(pauses)) as pool:
        return list(pool.map(run, pauses))


def at_each_statement(db: Database) -> list[Callable[[Scenario], bool]]:
    return [partial(pause_after, count) for count in range(len(db.recipe) + 1)]


@pytest.fixture(scope="module")
def member() -> Iterator[Cluster]:
    with Cluster(members=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def postgresql() -> Iterator[Database]:
    with postgres() as variables:
        query(variables, f"{BASIC[0]}; CREATE TABLE imports (line text)")
        for role in ("app", "other"):
            query(variables, f"CREATE USER {role}; GRANT SELECT, UPDATE ON account TO {role}")
        query(variables, "GRANT INSERT ON imports TO app")
        yield Postgres(variables | {"server": variables["PGHOST"]})


@pytest.fixture(scope="module")
def pooled(postgresql: Database) -> Iterator[Database]:
    with pgbouncer(postgresql.address, "app") as variables:
        yield Postgres(variables)


def bank(program: str) -> Iterator[Database]:
    with servers.mysql(program) as path:
        with pymysql.connect(unix_socket=path, user="root", ssl_disabled=True) as root:
            root.cursor().execute("CREATE DATABASE bank")
        db = Mysql(path)
        db.administer(MYSQL[0])
        db.administer("CREATE USER app@localhost")
        db.administer("GRANT SELECT, UPDATE ON account TO app@localhost")
        yield db


@pytest.fixture(scope="module")
def mariadb() -> Iterator[Database]:
    yield from bank(servers.MARIADB)


@pytest.fixture(scope="module")
def oracle_mysql() -> Iterator[Database]:
    yield from bank(servers.MYSQL)


@pytest.fixture(params=["postgresql", "pooled", "mariadb", "oracle_mysql"])
def db(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(request.param)


def test_a_paused_holder_neither_overwrites_nor_blocks_its_successor(
    member: Cluster, db: Database
) -> None:
    pauses = [*at_each_statement(db), pause_with_a_pool]
    pauses += [pause_within_a_statement, pause_while_sending]
    with ThreadPoolExecutor(len(LEVELS)) as pool:
        harmed = pool.map(lambda level: at_once(member, replace(db, level=level), pauses), LEVELS)
        assert list(harmed) == [[False] * len(pauses)] * len(LEVELS)


def test_without_the_fence_a_paused_holder_writes_after_its_successor(
    member: Cluster, db: Database
) -> None:
    unfenced = [it.replace(FENCE, "") for it in db.recipe]
    assert any(at_once(member, db, at_each_statement(db), unfenced))


@pytest.mark.parametrize(
    ("db", "omitted", "pause"),
    [
        ("postgresql", "pg_terminate_backend", pause_within_a_statement),
        ("postgresql", "pg_terminate_backend", pause_with_a_pool),
        ("mariadb", "wait_timeout", pause_within_a_statement),
    ],
    indirect=["db"],
)
def test_without_its_precautions_a_paused_holder_blocks_its_successor(
    member: Cluster, db: Database, omitted: str, pause: Callable[[Scenario], bool]
) -> None:
    with Scenario(member, db, without(omitted, db.recipe)) as scenario:
        with pytest.raises(TimeoutError):
            pause(scenario)
        assert db.waiting(scenario.name)


def test_the_timeout_ends_a_transaction_that_the_successor_has_missed(
    member: Cluster, postgresql: Database
) -> None:
    with Scenario(member, postgresql) as scenario:
        grants = scenario.two_grants()
        former, successor = map(scenario.transaction, grants, (FORMER, SUCCESSOR))
        successor.run_until("BEGIN")
        former.run_until("COMMIT")
        successor.finish()
        with pytest.raises(psycopg.Error) as ended:
            former.finish()
        assert ended.value.sqlstate == "25P03"
        assert postgresql.balance(scenario.name) == SUCCESSOR


@pytest.mark.parametrize("level", LEVELS)
def test_a_refusal_looks_as_the_page_says(member: Cluster, db: Database, level: str) -> None:
    """The former holder wakes while the transaction of its successor is open."""
    with Scenario(member, replace(db, level=level)) as scenario:
        grants = scenario.two_grants()
        former, successor = map(scenario.transaction, grants, (FORMER, SUCCESSOR))
        successor.run_until("COMMIT")
        late = scenario.background.submit(former.finish)
        scenario.await_waiters(1)
        successor.finish()
        error = late.exception(PATIENCE.get())
        if isinstance(db, Postgres) and level != "READ COMMITTED":
            assert isinstance(error, psycopg.errors.SerializationFailure)
        else:
            assert isinstance(error, Refused)
        with pytest.raises(Refused):
            scenario.transaction(grants[0]).finish()
        assert db.balance(scenario.name) == SUCCESSOR


def test_snapshot_isolation_of_mariadb_reports_a_conflict(
    member: Cluster, mariadb: Database
) -> None:
    with Scenario(member, replace(mariadb, level="REPEATABLE READ")) as scenario:
        former, successor = map(scenario.transaction, scenario.two_grants())
        former.connection.cursor().execute("SET SESSION innodb_snapshot_isolation = ON")
        former.run_until("GREATEST")
        former.connection.cursor().execute("SELECT * FROM account")
        successor.finish()
        with pytest.raises(pymysql.Error, match=r"1020.*Record has changed since last read"):
            former.finish()


def test_a_holder_ends_no_transaction_of_another_reader_or_lock(
    member: Cluster, postgresql: Database
) -> None:
    with Scenario(member, postgresql) as other, Scenario(member, postgresql) as shared:
        grants = other.acquire(LONG_TTL), shared.acquire(LONG_TTL, shared=True)
        living = [other.transaction(grants[0]), shared.transaction(grants[1], 0)]
        for transaction in living:
            transaction.run_until("COMMIT")
        shared.transaction(shared.acquire(LONG_TTL, shared=True), 0).run_until("BEGIN")
        for transaction in living:
            transaction.finish()


def test_ending_the_transaction_of_another_role_needs_the_right_that_the_page_names(
    member: Cluster, postgresql: Database
) -> None:
    with Scenario(member, postgresql) as scenario:
        former_grant, grant = scenario.two_grants()
        former = scenario.transaction(former_grant)
        former.run_until("COMMIT")
        scenario.db = replace(postgresql, user="other")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            scenario.transaction(grant).finish()
        postgresql.administer("GRANT pg_signal_backend TO other")
        scenario.transaction(grant).finish()
        with pytest.raises(psycopg.errors.AdminShutdown):
            former.finish()
