"""One table of good and bad certificates, tried on members, commands and all libraries.

One file lists the trusted certificates of all rows. Each row has a server that presents its
chain, and counts it as accepted if the other end sends anything after the handshake.
"""

import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID as Purpose

from cluster import await_listener, free_port
from drivers import PROGRAM, Driver, environment, lock
from inbox import PATIENCE, eventually

HOST = "127.0.0.1"
ADDRESS = x509.IPAddress(ip_address(HOST))
# The first and the last day of validity, counted from today.
VALID, EXPIRED, EARLY = (-2, 2), (-2, -1), (1, 2)
FOR_MAIL = x509.ExtendedKeyUsage([Purpose.EMAIL_PROTECTION])
FOR_TLS = x509.ExtendedKeyUsage([Purpose.SERVER_AUTH, Purpose.CLIENT_AUTH])
NO_AUTHORITY = x509.BasicConstraints(ca=False, path_length=None)
# The first flag is digitalSignature, and the sixth is keyCertSign.
SIGNS_DATA = x509.KeyUsage(*(flag == 0 for flag in range(9)))
SIGNS_CERTIFICATES = x509.KeyUsage(*(flag in (0, 5) for flag in range(9)))
# A member does not compare the certificate of a client with its address.
MISNAMED = (
    "for another host",
    "with localhost only as its common name",
    "for another host, with localhost as its common name",
)
ANY_PURPOSE = "for any purpose"
# OpenSSL refuses that, and neither Python nor Node can change it.
WITH_OPENSSL = ("threads", "asyncio", "node")


class Certificate:
    def __init__(
        self,
        signer: "Certificate | None",
        *extensions: x509.ExtensionType,
        days: tuple[int, int] = VALID,
        host: x509.GeneralName | None = ADDRESS,
        name: x509.Name | None = None,
        key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | None = None,
    ) -> None:
        self.signer = signer
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = name or x509.Name.from_rfc4514_string(f"CN={uuid4().hex}")
        builder = x509.CertificateBuilder(
            issuer_name=(signer or self).name,
            subject_name=self.name,
            public_key=self.key.public_key(),
            serial_number=x509.random_serial_number(),
        )
        builder = builder.not_valid_before(datetime.now(UTC) + timedelta(days[0]))
        builder = builder.not_valid_after(datetime.now(UTC) + timedelta(days[1]))
        if host:
            builder = builder.add_extension(x509.SubjectAlternativeName([host]), critical=False)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=True)
        self.pem = builder.sign((signer or self).key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def with_chain_and_key(self) -> bytes:
        """As usual, the chain leaves out its root."""
        content, signer = self.pem, self.signer
        while signer and signer.signer:
            content, signer = content + signer.pem, signer.signer
        return content + self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def authority(
    signer: Certificate | None,
    *extensions: x509.ExtensionType,
    pathlen: int | None = None,
    **options: Any,
) -> Certificate:
    constraints = x509.BasicConstraints(ca=True, path_length=pathlen)
    return Certificate(signer, constraints, *extensions, **options)


@dataclass
class Table:
    trusted: Path
    # By row, the file with its chain and key, and whether it is good.
    files: dict[str, Path]
    verdicts: dict[str, bool]


@pytest.fixture
def table(tmp_path: Path) -> Table:
    trusted = tmp_path / "trusted"

    def listed(certificate: Certificate) -> Certificate:
        with trusted.open("ab") as file:
            file.write(certificate.pem)
        return certificate

    def root(*extensions: x509.ExtensionType, **options: Any) -> Certificate:
        return listed(authority(None, *extensions, **options))

    leaf = Certificate
    usual, outdated = root(SIGNS_CERTIFICATES), root(days=EXPIRED)
    short_key = rsa.generate_private_key(65537, 1024)
    unknown = x509.UnrecognizedExtension(x509.ObjectIdentifier("2.999.1"), b"\5\0")
    good = {
        "usual": leaf(usual, NO_AUTHORITY, SIGNS_DATA, FOR_TLS),
        "for localhost": leaf(usual, host=x509.DNSName("localhost")),
        ANY_PURPOSE: leaf(usual, x509.ExtendedKeyUsage([Purpose.ANY_EXTENDED_KEY_USAGE])),
        "without constraints": leaf(root()),
        "within pathlen": leaf(authority(root(pathlen=1))),
        "by a listed intermediate": leaf(listed(authority(authority(None)))),
        "by a renewed authority": leaf(root(name=outdated.name, key=outdated.key)),
        "listed without its signer": listed(leaf(authority(None), NO_AUTHORITY)),
        "listed and self-signed": listed(leaf(None, NO_AUTHORITY)),
        "a listed authority itself": root(),
    }
    bad = {
        "self-signed": leaf(None),
        "by a stranger": leaf(authority(None)),
        "by a stranger with a listed name": leaf(authority(None, name=usual.name)),
        "by a listed CA:FALSE": leaf(listed(leaf(None, NO_AUTHORITY))),
        "by a listed one without constraints": leaf(listed(leaf(None))),
        "by a listed one with only keyCertSign": leaf(listed(leaf(None, SIGNS_CERTIFICATES))),
        "by an authority without keyCertSign": leaf(root(SIGNS_DATA)),
        "by an expired authority": leaf(root(days=EXPIRED)),
        "by an early authority": leaf(root(days=EARLY)),
        "by an authority for mail": leaf(root(FOR_MAIL)),
        "by an authority with a short key": leaf(root(key=short_key)),
        "by an intermediate CA:FALSE": leaf(leaf(usual, NO_AUTHORITY)),
        "by an intermediate without keyCertSign": leaf(authority(usual, SIGNS_DATA)),
        "by an expired intermediate": leaf(authority(usual, days=EXPIRED)),
        "by an intermediate for mail": leaf(authority(usual, FOR_MAIL)),
        "beyond the pathlen of the root": leaf(authority(root(pathlen=0))),
        "beyond that of an intermediate": leaf(authority(authority(usual, pathlen=0))),
        "expired": leaf(usual, days=EXPIRED),
        "early": leaf(usual, days=EARLY),
        "for mail": leaf(usual, FOR_MAIL),
        "with a short key": leaf(usual, key=short_key),
        "with an unknown critical extension": leaf(usual, unknown),
        "listed but expired": listed(leaf(None, days=EXPIRED)),
        "listed but for mail": listed(leaf(None, FOR_MAIL)),
        MISNAMED[0]: leaf(usual, host=x509.IPAddress(ip_address("127.0.0.2"))),
        MISNAMED[1]: leaf(
            usual, FOR_TLS, host=None, name=x509.Name.from_rfc4514_string("CN=localhost")
        ),
        MISNAMED[2]: leaf(usual, name=x509.Name.from_rfc4514_string("CN=localhost")),
    }
    files = {row: tmp_path / row for row in good | bad}
    for row, certificate in (good | bad).items():
        files[row].write_bytes(certificate.with_chain_and_key())
    return Table(trusted, files, {row: row in good for row in files})


def presenting(file: Path, protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    # At a higher level, OpenSSL does not present a short key.
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    context.load_cert_chain(file)
    return context


class Server:
    def __init__(self, file: Path) -> None:
        self.verdicts: list[bool] = []
        self._context = presenting(file, ssl.PROTOCOL_TLS_SERVER)
        self._context.set_alpn_protocols(["h2"])
        self._listener = socket.create_server((HOST, 0))
        host = "localhost" if "localhost" in file.name else HOST
        self.url = f"https://{host}:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _serve(self) -> None:
        with suppress(OSError):
            while True:
                self.verdicts.append(self._is_accepted_by(self._listener.accept()[0]))

    def _is_accepted_by(self, plain: socket.socket) -> bool:
        with plain, suppress(OSError), self._context.wrap_socket(plain, server_side=True) as secure:
            return bool(secure.recv(1))
        return False


@pytest.fixture
def servers(table: Table) -> Iterator[dict[str, Server]]:
    with ExitStack() as stack:
        yield {row: stack.enter_context(closing(Server(it))) for row, it in table.files.items()}


def verdicts_at(servers: dict[str, Server], times: int = 1) -> dict[str, bool]:
    eventually("all were tried", lambda: all(len(it.verdicts) >= times for it in servers.values()))
    return {row: any(server.verdicts) for row, server in servers.items()}


def variables(table: Table, servers: dict[str, Server]) -> dict[str, str]:
    endpoints = ",".join(server.url for server in servers.values())
    return {"ETCDCTL_ENDPOINTS": endpoints, "ETCDCTL_CACERT": str(table.trusted)}


@contextmanager
def running(*arguments: str, **variables: str) -> Iterator[None]:
    with subprocess.Popen([PROGRAM, *arguments], env=environment(variables)) as process:
        try:
            yield
        finally:
            process.kill()


def member_flags(table: Table, client_port: int, *peers: str) -> list[str]:
    own, clients = f"https://{HOST}:{free_port()}", f"https://{HOST}:{client_port}"
    founders = ",".join(f"m{number}={url}" for number, url in enumerate([own, *peers]))
    flags = [
        "--name=m0",
        f"--data-dir={table.trusted.parent}/data",
        f"--initial-cluster={founders}",
    ]
    flags += [f"--{it}-peer-urls={own}" for it in ("listen", "initial-advertise")]
    flags += [f"--{it}-client-urls={clients}" for it in ("listen", "advertise")]
    for side in ("--", "--peer-"):
        flags += [f"{side}{it}-file={table.files['usual']}" for it in ("cert", "key")]
        flags += [f"{side}trusted-ca-file={table.trusted}", f"{side}client-cert-auth"]
    return flags


def test_libraries(table: Table, servers: dict[str, Server], client: str) -> None:
    exceptions = {ANY_PURPOSE: False} if client in WITH_OPENSSL else {}
    driver = Driver(client, variables(table, servers))
    try:
        connect = driver.start("connect", ttl=600, grace=2, owner=client, timeout=60)
        # Only the library for Go connects before its first use.
        if client != "go":
            connect.succeeds()
            driver.acquire(lock("a"))
        assert verdicts_at(servers) == table.verdicts | exceptions
    finally:
        driver.kill()


@pytest.mark.parametrize("command", ["health", "lock a"])
def test_commands(table: Table, servers: dict[str, Server], command: str) -> None:
    with running(*command.split(), **variables(table, servers)):
        assert verdicts_at(servers) == table.verdicts


def test_a_member_that_calls_its_peers(table: Table, servers: dict[str, Server]) -> None:
    with running(*member_flags(table, free_port(), *(it.url for it in servers.values()))):
        # On a busy machine, a member can give up its first attempt.
        assert verdicts_at(servers, times=3) == table.verdicts


def test_a_member_that_is_called(table: Table) -> None:
    port = free_port()

    def is_served(file: Path) -> bool:
        context = presenting(file, ssl.PROTOCOL_TLS_CLIENT)
        with (
            socket.create_connection((HOST, port), PATIENCE.get()) as plain,
            suppress(ssl.SSLError, ConnectionError),
            context.wrap_socket(plain) as secure,
        ):
            secure.sendall(b"GET /version HTTP/1.0\r\n\r\n")
            return bool(secure.recv(1))
        return False

    with running(*member_flags(table, port)):
        await_listener(port)
        verdicts = {row: is_served(file) for row, file in table.files.items()}
    assert verdicts == table.verdicts | dict.fromkeys(MISNAMED, True)
