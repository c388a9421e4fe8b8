"""The settings of a client, from arguments and from etcdctl's variables, and checks of input."""

import inspect
import math
import os
import re
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypedDict
from urllib.parse import urlsplit

from . import _secrets
from ._errors import InvalidArgument
from ._password_file import PasswordFile, load

if TYPE_CHECKING:
    from ._hook import LockEvent

#: What a client asks for if the application has named no TTL. The cluster may grant more.
_DEFAULT_TTL_SECONDS = 10
_LEAST_PATIENCE_SECONDS = 2.0
_LONGEST_OWNER_BYTES = 256
_LONGEST_LABEL_BYTES = 256
_LONGEST_TTL_SECONDS = 9_000_000_000


class Options(TypedDict, total=False):
    """The keyword arguments of `connect` and `Client`. Times are seconds; None means the default.

    Attributes:
        ttl: How long the locks of a dead or silent process stay held. The cluster raises it to its
            minimum. By default the cluster chooses: 30, unless its members have another
            `--holdfast-default-session-ttl`, and at least 10.
        grace: How long before the session can expire the work is told to stop. Default a fifth
            of the granted TTL. At most half of `ttl`. More than 5 needs an explicit `ttl`.
        timeout: The limit for connecting, for a try, and for each read or write. Default 5.
        watchdog: If set, a hold is lost when its work has not called `progress()` for this long.
            If the work does not return either, its lock is released after this time or the TTL,
            whichever is longer.
        owner: The name that others see, at most 256 bytes. Default `HOST:PID`.
        user: `NAME` or `NAME:PASSWORD`. Default `ETCDCTL_USER`.
        password: Default `ETCDCTL_PASSWORD`.
        password_file: A file whose first line is the password. Default `HOLDFAST_PASSWORD_FILE`.
            It is reread for each authentication and every 2 s, so the password can change while
            locks are held. A pipe is read only once.
        cacert: A PEM file with the CAs to trust. Default `ETCDCTL_CACERT`, or else the
            system's. The three files are read again for each connection.
        cert: A PEM file with this client's certificate. Default `ETCDCTL_CERT`.
        key: A PEM file with its key. Default `ETCDCTL_KEY`.
        listed_order: Tries the endpoints and their addresses in their order. Otherwise the order is
            random, so that clients spread over the members. Default: whether
            `HOLDFAST_ENDPOINT_ORDER` is `listed` and not `random`.
        on_lock: A plain function that receives a `LockEvent` at each request for a lock, at the end
            of its wait, and at its release. It can record traces and metrics, and set the label.
    """

    ttl: int | None
    grace: float | None
    timeout: float | None
    watchdog: float | None
    owner: str | None
    user: str | None
    password: str | None
    password_file: str | os.PathLike[str] | None
    cacert: str | os.PathLike[str] | None
    cert: str | os.PathLike[str] | None
    key: str | os.PathLike[str] | None
    listed_order: bool | None
    on_lock: "Callable[[LockEvent], object] | None"


class Endpoint(NamedTuple):
    address: str
    tls: bool

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])


@dataclass(frozen=True)
class PemFile:
    path: Path = field(repr=False)
    #: What an error may say of it.
    shown: str


@dataclass(frozen=True)
class Settings:
    endpoints: tuple[Endpoint, ...]
    #: The TTL to ask for. Times follow the granted one, which `Engine.ttl` returns.
    ttl: int
    grace: float | None
    timeout: float
    watchdog: float
    owner: str | None
    #: No message shows it either, because it may be the password.
    user: str | None = field(repr=False)
    password: str = field(repr=False)
    cacert: PemFile | None
    cert: PemFile | None
    key: PemFile | None
    #: Whether endpoints without a scheme use TLS, and whether certificates are verified.
    prefers_tls: bool = False
    verifies: bool = True
    listed_order: bool = False
    #: Where `password` was read from.
    password_file: PasswordFile | None = None
    #: Whether the application has left the TTL to the cluster.
    is_default_ttl: bool = False
    on_lock: "Callable[[LockEvent], object] | None" = None

    def grace_for(self, granted_ttl: int) -> float:
        return granted_ttl / 5 if self.grace is None else min(self.grace, granted_ttl / 2)

    @property
    def patience(self) -> float:
        """How long a census waits for one member."""
        return max(0.4 * self.timeout, _LEAST_PATIENCE_SECONDS)

    def with_endpoints(self, endpoints: str | Sequence[str]) -> "Settings":
        texts = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        listed = enumerate((it.strip() for it in texts if it.strip()), start=1)
        parsed = tuple(to_endpoint(it, position, self.prefers_tls) for position, it in listed)
        if not parsed:
            raise InvalidArgument("pass at least one endpoint, such as 127.0.0.1:2379")
        if any(endpoint.tls for endpoint in parsed):
            self.tls_context()
        return replace(self, endpoints=parsed)

    def tls_context(self) -> ssl.SSLContext:
        """Reads the files, or raises `InvalidArgument`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        # Any certificate in the file is trusted, whatever has signed it.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        # OpenSSL refuses names such as `*.service`, so the dialer compares the names.
        context.check_hostname = False
        if not self.verifies:
            context.verify_mode = ssl.CERT_NONE
        elif not self.cacert:
            context.load_default_certs()
        else:
            try:
                context.load_verify_locations(self.cacert.path)
            except OSError as error:
                text = f"cacert {self.cacert.shown} is not a readable PEM file"
                raise InvalidArgument(f"{text}: {_secrets.reason(error)}") from None
        if self.cert and self.key:
            try:
                context.load_cert_chain(self.cert.path, self.key.path, password="")
            except OSError as error:
                pair = f"cert {self.cert.shown} and key {self.key.shown}"
                text = f"{pair} are not a readable, unencrypted PEM pair"
                raise InvalidArgument(f"{text}: {_secrets.reason(error)}") from None
        return context


def resolve(
    endpoints: str | Sequence[str] | None, options: Options, environ: Mapping[str, str]
) -> Settings:
    """Combines arguments, variables and defaults, or raises `InvalidArgument`."""
    if unknown := options.keys() - Options.__annotations__.keys():
        raise TypeError(f"unknown option {min(unknown)!r}: see holdfast_client.Options")

    def variable(name: str) -> str:
        return environ.get(f"ETCDCTL_{name.upper()}", "")

    def path(name: str, given: str | os.PathLike[str] | None) -> PemFile | None:
        chosen = variable(name) if given is None else given
        return PemFile(Path(chosen).absolute(), _secrets.shown_path(chosen)) if chosen else None

    def duration(name: str, given: float | None, default: float) -> float:
        if given is not None and seconds(name, given) == 0:
            raise InvalidArgument(f"{name} must be more than 0 seconds")
        return default if given is None else given

    ttl = duration("ttl", options.get("ttl"), _DEFAULT_TTL_SECONDS)
    if ttl > _LONGEST_TTL_SECONDS or ttl != int(ttl):
        raise InvalidArgument(f"ttl must be whole seconds, at most {_LONGEST_TTL_SECONDS}: {ttl}")
    grace = options.get("grace")
    if grace is not None and seconds("grace", grace) > ttl / 2:
        if options.get("ttl") is None:
            raise InvalidArgument(
                f"grace is at most half of the ttl, so {grace} s needs a ttl: pass one"
            )
        raise InvalidArgument(f"grace must be at most half of the ttl of {ttl} s, not {grace}")
    owner = options.get("owner")
    if owner is not None and len(to_bytes("owner", owner)) > _LONGEST_OWNER_BYTES:
        raise InvalidArgument(f"owner must have at most {_LONGEST_OWNER_BYTES} bytes")
    on_lock = options.get("on_lock")
    if on_lock is not None and (not callable(on_lock) or inspect.iscoroutinefunction(on_lock)):
        raise InvalidArgument("on_lock must be a function that takes a LockEvent, and not async")

    user, password, password_file = _login(options, environ)
    cacert = path("cacert", options.get("cacert"))
    cert, key = path("cert", options.get("cert")), path("key", options.get("key"))
    if bool(cert) != bool(key):
        raise InvalidArgument("set both cert and key (ETCDCTL_CERT, ETCDCTL_KEY), or neither")
    verifies = variable("insecure_skip_tls_verify").lower() not in ("1", "t", "true")
    tls = bool(cacert or cert) or variable("insecure_transport").lower() in ("0", "f", "false")
    if endpoints is None:
        endpoints = variable("endpoints") or "127.0.0.1:2379"
    return Settings(
        endpoints=(),
        ttl=int(ttl),
        is_default_ttl=options.get("ttl") is None,
        grace=grace,
        timeout=duration("timeout", options.get("timeout"), 5),
        watchdog=duration("watchdog", options.get("watchdog"), math.inf),
        owner=owner,
        user=user or None,
        password=password,
        password_file=password_file,
        cacert=cacert,
        cert=cert,
        key=key,
        prefers_tls=tls or not verifies,
        verifies=verifies,
        listed_order=_is_listed(options.get("listed_order"), environ),
        on_lock=on_lock,
    ).with_endpoints(endpoints)


def _login(options: Options, environ: Mapping[str, str]) -> tuple[str, str, PasswordFile | None]:
    """Returns the user, its password, and the file of that. An argument overrides all variables."""
    user, password = options.get("user"), options.get("password")
    file = options.get("password_file")
    if user is None:
        user = environ.get("ETCDCTL_USER", "")
    elif password is None and ":" in user and not file:
        user, password = user.split(":", 1)
    if not user:
        return "", "", None
    if not password and not file:
        password = environ.get("ETCDCTL_PASSWORD")
        file = environ.get("HOLDFAST_PASSWORD_FILE")
    if file and (password or ":" in user):
        raise InvalidArgument(
            "password_file or HOLDFAST_PASSWORD_FILE conflicts with a password: set only one"
        )
    if file:
        return user, *load(file)
    if not password:
        user, _, password = user.partition(":")
    if not password:
        raise InvalidArgument(
            "the user needs a password, or ETCDCTL_PASSWORD or HOLDFAST_PASSWORD_FILE"
        )
    return user, password, None


def _is_listed(given: bool | None, environ: Mapping[str, str]) -> bool:
    if isinstance(given, bool):
        return given
    if given is not None:
        raise InvalidArgument("listed_order must be True or False")
    order = environ.get("HOLDFAST_ENDPOINT_ORDER") or "random"
    if order not in ("listed", "random"):
        raise InvalidArgument("HOLDFAST_ENDPOINT_ORDER has another value: write listed or random")
    return order == "listed"


def seconds(what: str, value: float | None) -> float:
    """Checks a duration. None means no limit."""
    if value is None:
        return math.inf
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= 0:
        raise InvalidArgument(f"{what} must be a number of seconds, 0 or more, not {value!r}")
    return value


def whole(what: str, value: int, most: int) -> int:
    """Checks a count."""
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= most:
        raise InvalidArgument(f"{what} must be an integer from 1 to {most}, not {value!r}")
    return value


def to_bytes(what: str, value: str | bytes) -> bytes:
    """Returns bytes as they are, and text as UTF-8."""
    if isinstance(value, bytes):
        return value
    if not isinstance(value, str):
        raise InvalidArgument(f"{what} must be str or bytes, not {type(value).__name__}")
    try:
        return value.encode(errors="surrogateescape")
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"{what} is not valid text: {error.reason}") from None


def to_name(what: str, value: str | bytes) -> bytes:
    """Like `to_bytes`, for what must not be empty."""
    if not (name := to_bytes(what, value)):
        raise InvalidArgument(f"{what} must not be empty")
    return name


def to_label(label: str | None) -> str:
    """Checks the label of a request. None means no label."""
    if label is None:
        return ""
    if not isinstance(label, str):
        raise InvalidArgument(f"label must be str, not {type(label).__name__}")
    try:
        size = len(label.encode())
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"label is not valid text: {error.reason}") from None
    if size > _LONGEST_LABEL_BYTES:
        raise InvalidArgument(f"label must have at most {_LONGEST_LABEL_BYTES} bytes, not {size}")
    # The session's thread formats it, and must not run the methods of a subclass.
    return str.__str__(label)


def refuse_address(what: str, name: bytes) -> bytes:
    """Returns the name of a lock or the id of a job, unless it would differ between processes."""
    if re.search(rb" at 0x[0-9A-Fa-f]+>", name):
        raise InvalidArgument(
            f"the {what} {to_text(name)!r} has an object's address, so each process would use "
            "another one: format a field of the object, as in {invoice.number}"
        )
    return name


def to_text(name: bytes) -> str:
    """The inverse of `to_bytes`."""
    return name.decode(errors="surrogateescape")


def to_endpoint(text: str, position: int, tls: bool) -> Endpoint:
    if "@" in text:
        raise InvalidArgument("an endpoint must not contain credentials: pass user and password")
    if _secrets.has_known_secret(text):
        raise InvalidArgument("an endpoint is a key or a token: pass HOST:PORT")
    try:
        url = urlsplit(text if "://" in text else f"{'https' if tls else 'http'}://{text}")
        if url.scheme in ("http", "https") and url.hostname and url.path in ("", "/"):
            address = url.netloc if url.port is not None else f"{url.netloc.rstrip(':')}:2379"
            return Endpoint(address, url.scheme == "https")
    except ValueError:
        pass
    shown, rule = _secrets.shown_url(text), "must be HOST:PORT, or that after http:// or https://"
    raise InvalidArgument(f"endpoint {shown} {rule} (number {position} of the list)")
