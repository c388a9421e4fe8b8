"""TLS and logins, with all clients at once on real members."""

import re
import secrets
import time
from functools import partial
from pathlib import Path

import trustme

from cluster import LONG_TTL, MEMBERS, Cluster
from drivers import CLIENTS, Driver, lock

LOGIN_SECONDS = 6


def assert_no_lock_for_anyone(drivers: list[Driver], advice: str = "") -> None:
    """A client may fail when it connects or at its first call."""
    connects = [it.start("connect", ttl=LONG_TTL, grace=2, owner="refused") for it in drivers]
    ends = {call.driver: call.next("done") for call in connects}
    calls = [
        driver.acquire(lock(f"refused-{driver}"), wait=3)
        for driver, end in ends.items()
        if not end.get("error")
    ]
    ends |= {call.driver: call.next("granted", "done") for call in calls}
    for driver, end in ends.items():
        assert end.get("error"), driver
        assert advice in end["message"], driver


def test_names_and_authorities_are_verified(tmp_path: Path) -> None:
    stranger = str(tmp_path / "ca")
    trustme.CA().cert_pem.write_to_path(stranger)
    with Cluster(tls=True) as cluster:
        for driver in cluster.connect_all(cluster.proxies()):
            driver.hold(lock(driver.client))
        # The members' certificates do not name this address.
        misnamed = cluster.proxies("127.0.0.2")
        launch = partial(cluster.launch, ETCDCTL_COMMAND_TIMEOUT="3s")
        assert_no_lock_for_anyone([launch(client, misnamed) for client in CLIENTS])
        assert_no_lock_for_anyone(
            [launch(client, ETCDCTL_CACERT=stranger) for client in CLIENTS], "set ETCDCTL_CACERT"
        )


def test_pem_files_as_people_save_them(tmp_path: Path) -> None:
    with Cluster(members=1, client_certificates=True) as cluster:

        def saved(variable: str, encoding: str) -> str:
            text, copy = Path(cluster.variables[variable]).read_text(), tmp_path / encoding
            copy.mkdir(exist_ok=True)
            (copy / variable).write_text(text, encoding=encoding, newline="\r\n")
            return str(copy / variable)

        variables = ("ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY")
        marked = {variable: saved(variable, "utf-8-sig") for variable in variables}
        for client in CLIENTS:
            driver = cluster.launch(client, None, **marked)
            driver.run("connect", owner=client)
            driver.hold(lock(client))
        for variable in variables:
            file = saved(variable, "utf-16")
            drivers = [cluster.launch(client, None, **{variable: file}) for client in CLIENTS]
            assert_no_lock_for_anyone(drivers, file)


def test_holders_outlast_the_replacement_of_all_certificates() -> None:
    with Cluster(client_certificates=True) as cluster:
        holders = [driver.hold(lock(driver.client)) for driver in cluster.connect_all()]
        folder = Path(cluster.state["ca"]).parent
        authority = trustme.CA()
        authority.cert_pem.write_to_path(str(folder / "ca"))
        for key in folder.glob("*.key"):
            issued = authority.issue_cert("127.0.0.1", common_name=key.stem)
            issued.private_key_pem.write_to_path(str(key))
            issued.cert_chain_pems[0].write_to_path(str(folder / key.stem))
        for member in range(MEMBERS):
            cluster.do("restart", member=member)
        cluster.leader()
        for held in holders:
            held.driver.hold(lock(f"after-{held.driver.client}"))
            held.guard("put", key="data", value="v").succeeds()
            held.release().succeeds()


def test_logins_expire_and_permissions_count(tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_text(secrets.token_hex(32))
    tokens = f"jwt,sign-method=HS256,priv-key={key},ttl={LOGIN_SECONDS}s"
    with Cluster("--auth-token", tokens, "--bcrypt-cost", "4", auth=True) as cluster:
        cluster.add_user("app", "secret", "app/")
        drivers = cluster.connect_all(ETCDCTL_USER="app", ETCDCTL_PASSWORD="secret")
        holders = [driver.hold(lock(f"app/{driver.client}")) for driver in drivers]
        for held in holders:
            denial = held.driver.acquire(lock("other")).fails("denied")
            assert re.search("readwrite on the prefix .other/", denial["message"])
            held.guard("put", key="other", value="v").fails("denied")

        # Nothing announces the end of a login.
        time.sleep(LOGIN_SECONDS + 1)
        for index, held in enumerate(holders):
            held.driver.hold(lock(f"app/after-{index}"))
        time.sleep(LOGIN_SECONDS + 1)
        for held in holders:
            held.guard("put", key="app/data", value="v").succeeds()
            held.release().succeeds()
            cluster.await_places(f"app/{held.driver.client}", 0)
