"""No error or log line shows a secret that was given in place of a path, a name or an address."""

from base64 import b64encode
from collections.abc import Iterator

import pytest
import trustme

from cluster import Cluster
from drivers import Driver, lock
from test_once import once, working

pytestmark = pytest.mark.xdist_group("secrets")

KEY = trustme.CA().private_key_pem.bytes().decode()
PASSWORD = "correct-Horse+9"
SECRETS = {
    "key": KEY,
    "encoded key": b64encode(KEY.encode()).decode(),
    "password": PASSWORD,
    "login": f"app:{PASSWORD}",
    "token": "eyJhbGciOiJFUzI1NiJ9.eyJ1c2VybmFtZSI6ImFwcCJ9.c2lnbmF0dXJlLW9mLXRoZS10b2tlbg",
}
# Each variable, with those that make the client use it. {} is the secret.
PLACES = [
    {"ETCDCTL_CACERT": "{}"},
    {"ETCDCTL_CERT": "{}", "ETCDCTL_KEY": "{}"},
    {"ETCDCTL_USER": "app", "HOLDFAST_PASSWORD_FILE": "{}"},
    {"ETCDCTL_USER": "{}"},
    {"ETCDCTL_USER": "{}", "ETCDCTL_PASSWORD": "app"},
    {"ETCDCTL_ENDPOINTS": "{}"},
    {"ETCDCTL_ENDPOINTS": "https://app:{}@127.0.0.1:1"},
    {"HOLDFAST_ENDPOINT_ORDER": "{}"},
]
# No part of a secret may be shown that has so many characters.
PART = 12


@pytest.fixture(scope="module")
def secure() -> Iterator[Cluster]:
    with Cluster(members=1, init=["app/"]) as cluster:
        yield cluster


def failure(driver: Driver) -> str:
    """Returns all that the client has printed. Some clients connect only on first use."""
    done = driver.start("connect", owner="tester").next("done")
    if not done.get("error"):
        done = driver.acquire(lock("app/a"), wait=0).next("granted", "done")
    assert done.get("error") in ("invalid", "unauthenticated"), done
    driver.kill()
    return f"{driver.events.history()} {driver.stderr}"


@pytest.mark.parametrize("kind", SECRETS)
def test_no_variable_shows_a_secret(secure: Cluster, client: str, kind: str) -> None:
    secret = SECRETS[kind]
    lines = [it for it in secret.splitlines() if not it.startswith("-----")]
    parts = {line[at : at + PART] for line in lines for at in range(len(line) - PART + 1)}
    for place in PLACES:
        if (kind, place) == ("password", {"ETCDCTL_ENDPOINTS": "{}"}):
            # That is a host name.
            continue
        variables = {name: value.format(secret) for name, value in place.items()}
        printed = failure(secure.launch(client, **variables))
        assert not [it for it in parts if it in printed], place


def test_the_path_of_a_missing_file_is_shown(secure: Cluster, client: str) -> None:
    assert "/missing/ca.pem" in failure(secure.launch(client, ETCDCTL_CACERT="/missing/ca.pem"))


def test_a_hidden_path_may_be_a_typo(secure: Cluster, client: str) -> None:
    driver = secure.launch(client, ETCDCTL_USER="app", HOLDFAST_PASSWORD_FILE="secrets/password")
    assert "relative path that does not exist" in failure(driver)


def test_a_hidden_endpoint_has_its_position(secure: Cluster, client: str) -> None:
    driver = secure.launch(client, ETCDCTL_ENDPOINTS="127.0.0.1:1,127.0.0.1:23790o,127.0.0.1:2")
    assert "number 2 of the list" in failure(driver)


def test_names_and_ids_that_resemble_secrets_are_shown(single: Cluster, client: str) -> None:
    driver = single.connect(client)
    for text in ("https://app@shop.invalid/orders?page=2", f"{'9f' * 16}.2", SECRETS["token"]):
        working(once(driver, text, text, attempts=1, fail=True)).release().fails("other")
        message = once(driver, text, text, attempts=1).fails("exhausted")["message"]
        assert message.count(text) >= 2, message
        assert "not shown" not in message
