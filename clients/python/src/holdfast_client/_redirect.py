"""Sends the clients of this process to the member of a test, whenever they were made.

A client has one engine for each scope. So a test starts with a new session and new connections,
and the client continues with its own cluster afterwards.
"""

import os
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import NamedTuple

from ._engine import Engine
from ._errors import InvalidArgument
from ._settings import Endpoint, Settings, to_endpoint


@dataclass(eq=False)
class Redirect:
    #: The member's `HOST:PORT`.
    address: str
    #: What `ETCDCTL_ENDPOINTS` was before.
    replaced: str
    #: Whether it grants no exemptions.
    is_strict: bool = False
    id: bytes = field(default_factory=lambda: os.urandom(16))
    #: The engines that end with the test.
    engines: list[Engine] = field(default_factory=list)


class Exemption(NamedTuple):
    """Lets a client use its endpoints during one redirect: a proxy or cluster of that test."""

    redirect_id: bytes
    #: Whether the client was one of a further member. Its session continues outside the redirect.
    is_apart: bool


class Scope(NamedTuple):
    pid: int
    redirect: Redirect | None

    def adapt(self, settings: Settings, exemption: Exemption | None) -> Settings:
        if self.redirect is None or (exemption and exemption.redirect_id == self.redirect.id):
            return settings
        return settings.with_endpoints(f"http://{self.redirect.address}")


#: The addresses of all running test members.
members: set[str] = set()
#: The last one applies.
active: list[Redirect] = []


def find(settings: Settings, exemption: Exemption | None) -> Redirect | None:
    """Returns the redirect for a client. That of a further test member has none."""
    if not (redirects := active.copy()):
        return None
    if exemption and exemption.redirect_id == redirects[-1].id:
        return None if exemption.is_apart else redirects[-1]
    further = members - {redirect.address for redirect in redirects}
    is_apart = all(endpoint.address in further for endpoint in settings.endpoints)
    return None if is_apart else redirects[-1]


def exempt(settings: Settings, present: Redirect | None) -> Exemption | None:
    """Judges the explicit endpoints that a client gets now. `present` is its redirect so far."""
    redirects = active.copy()
    if not redirects or redirects[-1].is_strict:
        return None
    named = []
    for text in ",".join(redirect.replaced for redirect in redirects).split(","):
        # An empty or invalid entry names no cluster.
        with suppress(InvalidArgument):
            named.append(to_endpoint(text.strip(), position=1, tls=False))
    # Ports are compared, because loopback has several names.
    real_ports = {endpoint.port for endpoint in named if _is_loopback(endpoint)}
    if all(_is_loopback(it) and it.port not in real_ports for it in settings.endpoints):
        return Exemption(redirects[-1].id, is_apart=present is None)
    return None


def _is_loopback(endpoint: Endpoint) -> bool:
    try:
        return ip_address(endpoint.host).is_loopback
    except ValueError:
        return endpoint.host.lower() == "localhost"
