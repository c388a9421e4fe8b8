"""Arguments and variables. Nothing here opens a connection."""

import pickle
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import holdfast_client as holdfast
from holdfast_client._settings import Endpoint, resolve
from holdfast_client._trust import names_host


def test_endpoints_follow_the_rules_of_etcdctl() -> None:
    variables = {"ETCDCTL_ENDPOINTS": "a:1, https://b:2/,[::1]:3,c"}
    assert resolve(None, {}, variables).endpoints == (
        Endpoint("a:1", False),
        Endpoint("b:2", True),
        Endpoint("[::1]:3", False),
        Endpoint("c:2379", False),
    )
    variables["ETCDCTL_INSECURE_TRANSPORT"] = "false"
    assert [it.tls for it in resolve(["a:1", "http://b:2"], {}, variables).endpoints] == [1, 0]


@pytest.mark.parametrize(
    ("options", "variables", "login"),
    [
        ({}, {"ETCDCTL_USER": "a:secret:x"}, ("a", "secret:x")),
        ({}, {"ETCDCTL_USER": "a:b", "ETCDCTL_PASSWORD": "secret"}, ("a:b", "secret")),
        ({"user": "a:secret"}, {"ETCDCTL_PASSWORD": "other"}, ("a", "secret")),
        ({"user": "a"}, {"ETCDCTL_PASSWORD": "secret"}, ("a", "secret")),
        ({"user": "a:secret"}, {"HOLDFAST_PASSWORD_FILE": "missing"}, ("a", "secret")),
        ({"user": ""}, {"ETCDCTL_USER": "a:secret"}, (None, "")),
    ],
)
def test_arguments_override_variables(options: Any, variables: Any, login: Any) -> None:
    settings = resolve("a:1", options, variables)
    assert (settings.user, settings.password) == login
    assert "secret" not in repr(settings)


def test_a_password_file_overrides_variables(tmp_path: Path) -> None:
    (file := tmp_path / "password").write_text("secret\n")
    variables = {"ETCDCTL_USER": "a", "ETCDCTL_PASSWORD": "other"}
    settings = resolve("a:1", {"password_file": file}, variables)
    assert (settings.password, settings.password_file) == ("secret", (file, True))
    with file.open() as opened:
        descriptor = Path(f"/dev/fd/{opened.fileno()}")
        settings = resolve("a:1", {"password_file": descriptor}, variables)
    assert settings.password_file == (descriptor, False)


@pytest.mark.parametrize(
    ("endpoints", "options", "hint"),
    [
        ([], {}, "at least one"),
        ("unix://a", {}, "HOST:PORT"),
        ("a:port", {}, "HOST:PORT"),
        ("http://a:secret@b:1", {}, "credentials"),
        ("a:1", {"ttl": 0}, "ttl"),
        ("a:1", {"ttl": 2.5}, "whole"),
        ("a:1", {"ttl": float("inf")}, "ttl"),
        ("a:1", {"grace": 6}, "half"),
        ("a:1", {"timeout": float("nan")}, "timeout"),
        ("a:1", {"owner": "x" * 257}, "256"),
        ("a:1", {"user": "a"}, "password"),
        ("a:1", {"cert": __file__}, "both"),
        ("a:1", {"cacert": __file__}, "PEM"),
        ("a:1", {"cert": __file__, "key": __file__}, "PEM"),
    ],
)
def test_a_bad_setting_is_named(endpoints: Any, options: Any, hint: str) -> None:
    with pytest.raises(holdfast.InvalidArgument, match=hint) as caught:
        resolve(endpoints, options, {})
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    "secret",
    ["app:hunter2", "-----BEGIN PRIVATE KEY-----\nhunter2", "eyJhbGciOiJub25lIn0.hunter2."],
)
def test_a_secret_in_another_option_is_not_shown(secret: str) -> None:
    cases: list[tuple[str, Any]] = [
        (secret, {}),
        ("https://a:1/v3?token=hunter2", {}),
        ("a:1", {"cacert": secret}),
        ("a:1", {"cert": secret, "key": __file__}),
        ("a:1", {"cert": __file__, "key": Path(secret * 100)}),
        ("a:1", {"user": "app", "password_file": secret}),
        ("a:1", {"user": "app", "password_file": secret * 100}),
        ("a:1", {"user": secret.replace(":", "")}),
        ("a:1", {"listed_order": secret}),
    ]
    for endpoints, options in cases:
        with pytest.raises(holdfast.InvalidArgument) as caught:
            resolve(endpoints, options, {})
        assert "hunter2" not in "".join(traceback.format_exception(caught.value))
    assert "hunter2" not in repr(resolve("http://a:1", {"cacert": secret}, {}))


def test_a_host_is_not_taken_for_a_token() -> None:
    assert resolve("surveyJobs.prod.invalid:2379", {}, {}).endpoints


@pytest.mark.parametrize(
    ("host", "kind", "name", "matches"),
    [
        ("A.example.", "DNS", "a.Example", True),
        ("pod.service", "DNS", "*.service", True),
        ("a.pod.service", "DNS", "*.service", False),
        ("service", "DNS", "*.service", False),
        ("common", "DNS", "other", False),
        ("::1", "IP Address", "0:0:0:0:0:0:0:1", True),
        ("10.0.0.1", "DNS", "*.0.0.1", False),
        ("10.0.0.1", "IP Address", "10.0.0.2", False),
    ],
)
def test_a_certificate_is_valid_only_for_its_names(
    host: str, kind: str, name: str, matches: bool
) -> None:
    certificate = {"subjectAltName": [(kind, name)], "subject": [[("commonName", "common")]]}
    assert names_host(certificate, host) == matches


def test_the_common_name_is_no_host() -> None:
    assert not names_host({"subject": [[("commonName", "member")]]}, "member")


def test_a_long_grace_asks_for_a_ttl() -> None:
    with pytest.raises(holdfast.InvalidArgument, match="needs a ttl"):
        resolve("a:1", {"grace": 6}, {})


def test_settings_that_would_be_ignored_are_refused() -> None:
    options: Any = {"tll": 5}
    with pytest.raises(TypeError, match="tll"):
        resolve("a:1", options, {})


@pytest.mark.parametrize(
    "request_for",
    [
        lambda hf: hf.lock(""),
        lambda hf: hf.lock(7),
        lambda hf: hf.lock("\ud800"),
        lambda hf: hf.lock("a", wait=-1),
        lambda hf: hf.lock("a", wait=True),
        lambda hf: hf.lock("a", value=bytes(1 << 20)),
        lambda hf: hf.semaphore("a", 2**32),
        lambda hf: hf.semaphore("a", 2, weight=3),
        lambda hf: hf.all(),
        lambda hf: hf.all("a", hf.read("a")),
        lambda hf: hf.all(*map(str, range(17))),
        lambda hf: hf.shards("g", count=0),
        lambda hf: hf.group("g", member="x" * 1025).__enter__(),
    ],
)
def test_a_bad_request_is_refused_at_once(request_for: Callable[[Any], object]) -> None:
    with pytest.raises(holdfast.InvalidArgument):
        request_for(holdfast.Client("holdfast.invalid:1"))


def test_errors_cross_process_boundaries() -> None:
    lost = pickle.loads(pickle.dumps(holdfast.StaleToken("gone", holdfast.Cause.FORKED)))
    assert (type(lost), str(lost), lost.cause) == (
        holdfast.StaleToken,
        "gone",
        holdfast.Cause.FORKED,
    )
