"""Calls of /v1/locks. Each answer is validated against the OpenAPI file."""

import json
from functools import cache, partial
from http.client import HTTPConnection, HTTPSConnection
from ssl import SSLContext
from typing import Any

from jsonschema import Draft202012Validator

from drivers import ROOT
from inbox import PATIENCE

DESCRIPTION = json.loads((ROOT / "proto/locks.openapi.json").read_text())
JSON = "application/json"


@cache
def _validator(verb: str, status: int | None, kind: str) -> Draft202012Validator:
    """For the answer with this status, or for the request."""
    operation, components = (
        DESCRIPTION["paths"][f"/v1/locks/{verb}"]["post"],
        DESCRIPTION["components"],
    )
    part = operation["responses"][str(status)] if status else operation["requestBody"]
    if "$ref" in part:
        part = components["responses"][part["$ref"].rpartition("/")[2]]
    return Draft202012Validator(part["content"][kind]["schema"] | {"components": components})


class Pending:
    """A request that was sent."""

    def __init__(
        self,
        endpoint: str,
        verb: str,
        body: Any,
        headers: dict[str, str] | None = None,
        tls: SSLContext | None = None,
    ) -> None:
        self._verb, self._body = verb, body
        connect = partial(HTTPSConnection, context=tls) if tls else HTTPConnection
        self._connection = connect(endpoint.rpartition("://")[2], timeout=PATIENCE.get())
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        self._connection.request(
            "POST", f"/v1/locks/{verb}", data, {"Content-Type": JSON} | (headers or {})
        )

    def hang_up(self) -> None:
        self._connection.close()

    def answer(self) -> tuple[int, Any]:
        try:
            response = self._connection.getresponse()
            kind, text = response.headers.get_content_type(), response.read().decode()
        finally:
            self.hang_up()
        body = json.loads(text) if kind == JSON else text
        _validator(self._verb, response.status, kind).validate(body)
        if response.status in (200, 409, 410):
            _validator(self._verb, None, JSON).validate(self._body)
        return response.status, body

    def expect(self, status: int) -> Any:
        answered, body = self.answer()
        assert answered == status, body
        return body
