"""The checks of a member's certificate that OpenSSL does not make as Holdfast does."""

import ssl
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Any

#: From RFC 5280: the tags of two fields of a certificate, and the id of an extension.
_VERSION, _EXTENSIONS = 0xA0, 0xA3
_BASIC_CONSTRAINTS = bytes.fromhex("0603551d13")


def check_member(connection: ssl.SSLSocket, host: str) -> None:
    """Raises `OSError` if a certificate that OpenSSL has verified must be refused."""
    if not names_host(connection.getpeercert(), host):
        raise OSError(f"the certificate is not valid for {host!r}: add that to its subjectAltName")
    signers = _verified_chain(connection)[1:]
    if signers and _lacks_constraints(signers[-1]):
        raise OSError("the certificate's issuer is not a CA: sign with one that has CA:TRUE")


def names_host(certificate: Any, host: str) -> bool:
    """Whether a verified certificate is for this host. A wildcard stands for the first label."""
    names = certificate.get("subjectAltName", ())
    try:
        address = ip_address(host)
    except ValueError:
        wanted = host.encode("idna").decode().lower().rstrip(".")
    else:
        return any(kind == "IP Address" and ip_address(it.strip()) == address for kind, it in names)
    given = {name.lower() for kind, name in names if kind == "DNS"}
    parent = wanted.partition(".")[2]
    return wanted in given or (bool(parent) and f"*.{parent}" in given)


def _verified_chain(connection: Any) -> list[bytes]:
    if hasattr(connection, "get_verified_chain"):
        return list(connection.get_verified_chain())
    # Before Python 3.13, only the inner object has the method.
    chain = connection._sslobj.get_verified_chain()
    return [ssl.PEM_cert_to_DER_cert(certificate.public_bytes()) for certificate in chain]


def _lacks_constraints(certificate: bytes) -> bool:
    """OpenSSL refuses a listed signer with CA:FALSE, but not one that has only keyCertSign."""
    fields = dict(_elements(_content(_content(certificate))))
    # Version 1 has no extensions, and OpenSSL requires such a signer to be its own issuer.
    if _VERSION not in fields:
        return False
    extensions = _content(fields[_EXTENSIONS]) if _EXTENSIONS in fields else b""
    return not any(it.startswith(_BASIC_CONSTRAINTS) for _, it in _elements(extensions))


def _content(der: bytes) -> bytes:
    """The content of the first element."""
    return next(_elements(der))[1]


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """The tag and the content of each element. OpenSSL has parsed them before."""
    while der:
        start, size = 2, der[1]
        # The highest bit marks the number of bytes that hold the size.
        if size & 0x80:
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        yield der[0], der[start : start + size]
        der = der[start + size :]
