"""Sessions and followers in JSON over HTTP/1.1. Each message is checked by the OpenAPI file."""

import json
from base64 import b64decode, b64encode
from collections import deque
from functools import cache, partial
from http.client import HTTPConnection, HTTPSConnection
from itertools import cycle
from ssl import SSLContext
from typing import Any

from jsonschema import Draft202012Validator

from http_locks import DESCRIPTION, JSON
from inbox import PATIENCE

SHARED = 2**32 - 1


def encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def decoded(text: str) -> str:
    return b64decode(text).decode()


def want(name: str, weight: int = 1, limit: int = 1, value: str = "") -> dict[str, Any]:
    return {"name": encoded(name), "weight": weight, "limit": limit, "value": encoded(value)}


@cache
def _validator(path: str, has_succeeded: bool) -> Draft202012Validator:
    components = DESCRIPTION["components"]
    success = DESCRIPTION["paths"][path]["post"]["responses"]["200"]
    part = success if has_succeeded else components["responses"]["Failed"]
    return Draft202012Validator(part["content"][JSON]["schema"] | {"components": components})


class Call:
    """A call of holdfast.v1, whose response has one object or a line for each."""

    def __init__(
        self,
        url: str,
        method: str,
        body: Any,
        token: str = "",
        tls: SSLContext | None = None,
        **metadata: str,
    ) -> None:
        connect = partial(HTTPSConnection, context=tls) if tls else HTTPConnection
        self._connection = connect(url.rpartition("://")[2], timeout=PATIENCE.get())
        self._path = f"/holdfast.v1.{method}"
        headers = {"Content-Type": JSON} | ({"Authorization": token} if token else {})
        headers |= {
            f"grpc-metadata-holdfast-{key.replace('_', '-')}": it for key, it in metadata.items()
        }
        self._connection.request("POST", self._path, json.dumps(body).encode(), headers)
        self._response = self._connection.getresponse()
        self.status = self._response.status

    def hang_up(self) -> None:
        self._response.close()
        self._connection.close()

    def next(self) -> Any:
        message = json.loads(self._response.readline())
        _validator(self._path, self.status == 200).validate(message)
        return message

    def result(self) -> Any:
        message = self.next()
        assert "result" in message, message
        return message["result"]

    def error(self) -> Any:
        """Skips results."""
        while "result" in (message := self.next()):
            pass
        return message if "code" in message else message["error"]


class Session:
    """Listens at the first of `urls`, and sends to each in turn."""

    def __init__(
        self, urls: list[str], token: str = "", tls: SSLContext | None = None, **attach: Any
    ) -> None:
        begin = {"attach": attach} if attach else {"open": {"owner": "me", "ttl_seconds": 600}}
        self.call = Call(urls[0], "Channels/Listen", begin, token, tls)
        self._urls, self._tls, self.offset = cycle(urls), tls, 0
        first = self.call.result()
        self.channel, self._unread = first["channel"], deque(first["responses"])
        # What an attach has reported.
        self.reported = []
        while "attached" not in (response := self.next()):
            self.reported.append(response)
        self.attached = response["attached"]
        self.lease = self.attached["lease"]

    def post(self, **body: Any) -> tuple[int, Any]:
        body = {"channel": self.channel} | body
        call = Call(next(self._urls), "Channels/Send", body, tls=self._tls)
        return call.status, call.next()

    def send(self, *commands: Any) -> None:
        assert self.post(offset=self.offset, commands=commands) == (200, {})
        self.offset += len(commands)

    def next(self) -> Any:
        while not self._unread:
            self._unread.extend(self.call.result()["responses"])
        return self._unread.popleft()

    def expect(self, kind: str) -> Any:
        response = self.next()
        assert kind in response, response
        return response[kind]

    def enter(self, number: int, *wants: Any, answer: str = "granted", **fields: Any) -> Any:
        self.send({"enter": {"id": number, "wants": wants, **fields}})
        return self.expect(answer)

    def explain(self, number: int) -> Any:
        self.send({"explain": {"id": number}})
        return self.expect("explained")

    def leave(self, number: int) -> None:
        self.send({"leave": {"id": number}})
        self.expect("left")


class Follower:
    """Keeps the state of a prefix, an election or a group."""

    def __init__(self, **subject: Any) -> None:
        self._subject, self.cursor, self.resets = subject, "", 0
        self.keys: dict[str, str] = {}
        self.members: set[str] = set()
        self.shards: list[int] = []
        self.leader: str | None = None

    def connect(self, url: str, token: str = "", tls: SSLContext | None = None) -> "Follower":
        self.call = Call(url, "Changes/Follow", self._subject | {"cursor": self.cursor}, token, tls)
        return self

    def update(self) -> list[Any]:
        """Applies the next update, and returns its messages."""
        messages: list[Any] = []
        while not messages or messages[-1].get("more"):
            message = self.call.result()
            messages = [message] if message.get("reset") else [*messages, message]
        if messages[0].get("reset"):
            self.keys, self.members, self.resets = {}, set(), self.resets + 1
        for message in messages:
            self._apply(message)
        self.cursor = messages[-1]["cursor"]
        return messages

    def news(self) -> list[Any]:
        """Skips the updates that only confirm the state."""
        while (messages := self.update())[0].keys() == {"cursor", "revision"}:
            pass
        return messages

    def _apply(self, message: Any) -> None:
        for event in message.get("events", []):
            if "type" in event:
                del self.keys[decoded(event["kv"]["key"])]
            else:
                self.keys[decoded(event["kv"]["key"])] = decoded(event["kv"].get("value", ""))
        if (election := message.get("election")) is not None:
            self.leader = decoded(election["leader"]["value"]) if election else None
        if (group := message.get("group")) is not None:
            self.members -= set(map(decoded, group.get("left", [])))
            self.members |= set(map(decoded, group.get("joined", [])))
            self.shards = group.get("shards", [])
