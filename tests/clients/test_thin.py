"""The thin clients under faults, at etcd, and with logins."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import test_clusters as clusters
import test_faults as faults
import test_once as jobs
import test_passwords as passwords
import test_replacement as replacement
import test_security as security
import thin
from balancers import PrintedProxy
from cluster import MEMBERS, Cluster, RecommendedCluster, await_listener, free_port
from drivers import CLIENTS, LISTED_ORDER, Call, Driver, lock
from inbox import now
from test_once import completes, once, skips, working

only_thin_clients, client = thin.only_thin_clients, thin.client
twins, other, file = clusters.twins, replacement.other, passwords.file

# Seconds.
DEFAULT_TTL = 30
SHORT_TTL = 12
MANY_HOLDS = 200
AT_ONCE = 20


@pytest.fixture
def cluster() -> Iterator[RecommendedCluster]:
    with RecommendedCluster(*CLIENTS, "app/", "queue/", "data") as cluster:
        yield cluster


test_a_holder_that_is_cut_off = (
    faults.test_a_holder_that_is_cut_off_stops_before_its_successor_starts
)
test_a_paused_holder = faults.test_a_paused_holder_is_replaced_and_cannot_write
test_overloaded_members = faults.test_clients_without_holds_keep_their_turns_at_overloaded_members
test_leaders = faults.test_leaders_stop_without_a_quorum_and_campaign_again_after_a_restart
test_an_outage_as_the_work_ends = jobs.test_an_outage_as_the_work_ends
test_names_and_authorities_are_verified = security.test_names_and_authorities_are_verified
test_pem_files = security.test_pem_files_as_people_save_them
test_new_certificates = security.test_holders_outlast_the_replacement_of_all_certificates
test_endpoints_of_two_clusters = clusters.test_endpoints_of_two_clusters_are_an_error
test_a_replaced_cluster = replacement.test_a_holder_gives_up_a_replaced_cluster
test_a_result_stays_in_its_cluster = replacement.test_a_result_is_not_offered_to_the_new_cluster
test_a_stray_and_silence = replacement.test_a_stray_beside_a_silent_member_changes_nothing
test_a_stray_at_the_start = replacement.test_a_stray_behind_a_balancer_attracts_no_new_client


def outlast(struck_at: float, ttl: float) -> None:
    """From then on, only a renewal after the fault can have kept a lock."""
    time.sleep(max(0, struck_at + ttl - now()))


def starting_with(endpoints: list[str], first: int) -> dict[str, str]:
    return {"ETCDCTL_ENDPOINTS": ",".join(endpoints[first:] + endpoints[:first]), **LISTED_ORDER}


@pytest.mark.quick
def test_holders_waiters_and_jobs_outlast_a_killed_leader(cluster: RecommendedCluster) -> None:
    leader = cluster.leader()
    drivers = cluster.connect_all(ttl=SHORT_TTL, **starting_with(cluster.endpoints, leader))
    holders = [driver.hold(lock(driver.client)) for driver in drivers]
    waiters = [driver.acquire(lock(driver.client)) for driver in drivers]
    for client in CLIENTS:
        cluster.await_places(client, 2)
    attempts = [working(once(driver, "1")) for driver in drivers]
    cluster.do("kill", member=leader)
    outlast(now(), SHORT_TTL)
    for held, waiter, attempt in zip(holders, waiters, attempts, strict=True):
        held.guard("put", key="data", value="v").succeeds()
        held.release().succeeds()
        assert held.token < waiter.granted()["token"] < attempt.token, "it has lost its place"
        completes(attempt)
        skips(once(attempt.driver, "1"))


def hold_many(driver: Driver) -> list[Call]:
    holders: list[Call] = []
    for first in range(0, MANY_HOLDS, AT_ONCE):
        names = [f"app/{driver.client}-{it}" for it in range(first, first + AT_ONCE)]
        holders += [driver.acquire(lock(name)) for name in names]
        for call in holders[first:]:
            call.granted()
    return holders


@pytest.mark.long
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("route", ["direct", "nginx", "haproxy"])
def test_no_hold_of_many_is_lost_with_any_member(
    cluster: RecommendedCluster, tmp_path: Path, route: str, fault: str
) -> None:
    if route != "direct":
        ports = [free_port(), free_port()]
        proxy = PrintedProxy(route, cluster.endpoints, ports, cluster.state["ca"])
        cluster.spawn(*proxy.prepare(tmp_path))
        await_listener(ports[0])
    variables = {} if route == "direct" else {"ETCDCTL_ENDPOINTS": proxy.url}
    drivers = [cluster.launch(client, **variables) for client in CLIENTS]
    for driver in drivers:
        driver.run("connect", owner=driver.client)
    holders = [held for driver in drivers for held in hold_many(driver)]
    places = cluster.places("app")
    assert len(places) == len(holders)
    leader = cluster.leader()
    for step in range(MEMBERS):
        member = (leader + step) % MEMBERS
        cluster.do(fault, member=member)
        outlast(now(), DEFAULT_TTL)
        assert [held.id for held in holders if held.seen("cancelled", "done")] == []
        cluster.do("restart" if fault == "kill" else "resume", member=member)
    assert cluster.places("app") == places
    assert all(held.valid() for held in holders)


def test_only_one_call_waits_for_a_silent_member(cluster: RecommendedCluster, client: str) -> None:
    follower = (cluster.leader() + 1) % MEMBERS
    proxies = cluster.proxies()
    driver = cluster.connect(client, **starting_with([it.url for it in proxies], follower))
    driver.hold(lock(client)).release().succeeds()
    silent = proxies[follower]
    silent.cut()
    driver.hold(lock(client)).release().succeeds()
    # From now on, each return to that member needs a connection.
    silent.refuses = True
    silent.lead_to(cluster.endpoints[follower])
    before = len(silent.accepted)
    for _ in range(3):
        driver.hold(lock(client)).release().succeeds()
    assert len(silent.accepted) == before


def test_a_release_during_an_outage_is_completed_afterwards(single: Cluster) -> None:
    (proxy,) = single.proxies()
    drivers = single.connect_all([proxy], ttl=600, timeout=5)
    holders = [driver.hold(lock(driver.client)) for driver in drivers]
    proxy.refuses = True
    proxy.lead_to(single.endpoints[0])
    for held in [it.release() for it in holders]:
        held.succeeds()
        assert single.places(held.driver.client)
    proxy.refuses = False
    for client in CLIENTS:
        single.await_places(client, 0)


def test_etcd_gets_a_clear_error() -> None:
    with Cluster(members=1, program=os.environ["ETCD"]) as cluster:
        for call in [cluster.launch(it).start("connect", owner=it, timeout=10) for it in CLIENTS]:
            done = call.next("done")
            assert done.get("error") == "unsupported", done
            assert "not a member of Holdfast" in done["message"]


def test_a_wrong_login_or_a_missing_right_is_named(cluster: RecommendedCluster) -> None:
    for client in CLIENTS:
        for user in ("app:wrong", ""):
            refused = cluster.launch(client, ETCDCTL_USER=user)
            refused.start("connect", owner=client).fails("unauthenticated")
        driver = cluster.connect(client)
        assert "readwrite" in driver.acquire(lock("other")).fails("denied")["message"]
        driver.start("lead", name="other", value="v").fails("denied")
        driver.hold(lock(client)).guard("put", key="other", value="v").fails("denied")


def test_the_forms_and_faults_of_a_password_file(file: Path, client: str) -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", "sé cret", "app/")

        def connect(**variables: str) -> Call:
            driver = cluster.launch(client, **passwords.login(file) | variables)
            return driver.start("connect", owner=client)

        for content in passwords.FORMS:
            file.write_bytes(content)
            call = connect()
            call.succeeds()
            call.driver.kill()
        assert "only one" in connect(ETCDCTL_PASSWORD="hidden").fails("invalid")["message"]
        for content, words in passwords.FAULTS.items():
            file.write_bytes(content)
            message = connect().fails("invalid")["message"]
            assert words in message
            assert str(file) in message
            assert "hidden" not in message


@pytest.mark.parametrize("is_file_first", [True, False])
def test_holders_outlast_a_password_that_ends_at_once(file: Path, is_file_first: bool) -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", "old", "app/")
        drivers = cluster.connect_all(ttl=DEFAULT_TTL, **passwords.login(file))
        holders = [driver.hold(lock(f"app/{driver.client}")) for driver in drivers]
        waiters = [driver.acquire(lock(f"app/{driver.client}")) for driver in drivers]
        cluster.await_places("app", 2 * len(drivers))
        if is_file_first:
            passwords.replace(file, "new")
            for driver in drivers:
                passwords.await_warning(driver, "refuses")
        cluster.holdfast("user", "passwd", "app:new").check_returncode()
        changed_at = now()
        if not is_file_first:
            for driver in drivers:
                passwords.await_warning(driver, "refuses")
            passwords.replace(file, "new")
        outlast(changed_at, DEFAULT_TTL)
        for held, waiter in zip(holders, waiters, strict=True):
            held.guard("put", key="app/data", value="v").succeeds()
            held.release().succeeds()
            waiter.granted()
