"""The codec, against the bytes that tests/formats/golden/client_messages.rs records."""

import random
from pathlib import Path

import pytest

from holdfast_client import _codec
from holdfast_client import _messages as pb
from holdfast_client._holds import SHARED

FILE = Path(__file__).resolve().parents[3] / "tests/formats/golden/client_messages.txt"
LINES = [line.split(" ") for line in FILE.read_text().splitlines() if not line.startswith("#")]
GOLDEN = {name: bytes.fromhex(data) for name, data in LINES}

LEASE, TOKEN, ID = -2, 1 << 40, 300
WANTS = (pb.Want(b"a", 1, SHARED, b"v"), pb.Want(b"b", 2, 3))
PLACES = (pb.Held(b"a", b"a/1.2", 1, SHARED, 0, TOKEN), pb.Held(b"b", b"b/1.2", 2, 3, 1, 5))
QUEUE = tuple(pb.Place(TOKEN, "zoë", it, 1, SHARED, b"a/1.2") for it in (b"m1", b"m2", b"m3"))
HEADER = pb.Header(9)

SESSION_REQUESTS: dict[str, pb.Request] = {
    "open": pb.Open("zoë", 10),
    "attach": pb.Attach(LEASE, 2),
    "ping": pb.Ping(7),
    "enter": pb.Enter(ID, WANTS),
    "enter_try": pb.Enter(ID, WANTS, only_if_free=True),
    "leave": pb.Leave(ID),
    "relax": pb.Relax(ID, b"a", 1, SHARED),
    "close": pb.Close(),
}
SESSION_RESPONSES: dict[str, pb.Response] = {
    "attached": pb.Attached(LEASE, 2, 10),
    "renewed": pb.Renewed(7),
    "queued": pb.Queued(ID, TOKEN),
    "granted": pb.Granted(ID, TOKEN, TOKEN + 1, PLACES),
    "busy": pb.Busy(ID, b"a", pb.Place(TOKEN, "zoë", b"", 1, SHARED, b"a/1.2"), 4),
    "refused": pb.Refused(ID, pb.Command.ENTER, pb.Reason.PERMISSION_DENIED, "denied"),
    "relaxed": pb.Relaxed(ID, b"a", 1, SHARED),
    "asked": pb.Asked(ID, "ops", "deploy"),
    "lost": pb.Lost(ID, 3, "stuck", "root"),
    "left": pb.Left(ID),
    "closed": pb.Closed(),
    "move": pb.Move(),
}
REQUESTS: dict[str, object] = {
    "watch_request": pb.WatchRequest(b"a"),
    "observe_request": pb.ObserveRequest(b"a", 9),
    "get_request": pb.TxnRequest((pb.RequestOp(pb.RangeRequest(b"k")),)),
    "put_request": pb.PutRequest(b"k", b"v"),
    "delete_request": pb.DeleteRangeRequest(b"k"),
    "authenticate_request": pb.AuthenticateRequest("zoë", "secret"),
}
RESPONSES: dict[str, object] = {
    "watch_lock": pb.WatchResponse(pb.Lock(b"a", QUEUE[:2], QUEUE[0], QUEUE[2:], 1, 2)),
    "watch_synced": pb.WatchResponse(synced=True),
    "observe_leader": pb.ObserveResponse(pb.Header(9), leader=pb.Leader(b"v", TOKEN, "zoë")),
    "observe_updated": pb.ObserveResponse(pb.Header(9), updated=pb.Leader(b"w", TOKEN, "zoë")),
    "observe_vacant": pb.ObserveResponse(pb.Header(9), vacant=pb.Empty()),
    "get_found": pb.TxnResponse(
        (pb.ResponseOp(pb.RangeResponse((pb.KeyValue(b"v", b"k", 8),), HEADER)),), HEADER, True
    ),
    "get_missing": pb.TxnResponse((pb.ResponseOp(pb.RangeResponse((), HEADER)),), HEADER, True),
    "put_response": pb.Empty(),
    "delete_response": pb.DeleteRangeResponse(1),
    "authenticate_response": pb.AuthenticateResponse("t.1"),
}


def test_requests_have_the_bytes_of_the_server() -> None:
    for name, request in SESSION_REQUESTS.items():
        assert pb.encode_request(request) == GOLDEN[name], name
    for name, message in REQUESTS.items():
        assert _codec.encode(message) == GOLDEN[name], name


def test_the_responses_of_the_server_are_understood() -> None:
    for name, response in SESSION_RESPONSES.items():
        assert pb.decode_response(GOLDEN[name]) == response, name
    for name, message in RESPONSES.items():
        assert _codec.decode(type(message), GOLDEN[name]) == message, name


def test_an_unknown_response_is_ignored() -> None:
    assert pb.decode_response(b"\xa2\x06\x03new") is None


@pytest.mark.parametrize("data", ["0a", "0a05", "08" + "ff" * 11, "0b", "0a020a00", "0901"])
def test_malformed_bytes_are_refused(data: str) -> None:
    with pytest.raises(_codec.DecodeError):
        pb.decode_response(bytes.fromhex(data))


def test_damage_raises_no_other_error() -> None:
    chance, refused = random.Random(1), 0
    for _ in range(3000):
        data = bytearray(GOLDEN[chance.choice(list(SESSION_RESPONSES))])
        data[chance.randrange(len(data))] = chance.randrange(256)
        try:
            pb.decode_response(bytes(data))
        except _codec.DecodeError:
            refused += 1
    assert refused > 100


def test_a_login_does_not_show_its_secrets() -> None:
    assert "secret" not in repr(pb.AuthenticateRequest("app", "secret"))
    assert "secret" not in repr(pb.AuthenticateResponse("secret"))
