"""The abilities of the thin clients on a healthy cluster, mostly by the tests of the libraries."""

import pytest

import test_abilities as abilities
import test_misplaced_secrets as secrets
import test_once as jobs
import thin
from cluster import Cluster
from drivers import Driver, lock, semaphore
from inbox import eventually, now
from test_once import completes, once, record, skips, working

pytestmark = pytest.mark.xdist_group("thin")

only_thin_clients, client = thin.only_thin_clients, thin.client
cluster, name = abilities.cluster, abilities.name
shared, drivers = jobs.shared, jobs.drivers
secure = secrets.secure

# Seconds. With this TTL, a holder receives news at least every 3 s.
SHORT_TTL = 12


@pytest.fixture(scope="module")
def connected(cluster: Cluster) -> dict[str, Driver]:
    return {it.client: it for it in [*cluster.connect_all(), cluster.connect("threads")]}


@pytest.fixture
def driver(connected: dict[str, Driver], client: str) -> Driver:
    return connected[client]


@pytest.fixture
def other(connected: dict[str, Driver]) -> Driver:
    """A client with a session."""
    return connected["threads"]


test_lock_try_and_wait = abilities.test_lock_try_and_wait
test_readers = abilities.test_readers_share_and_do_not_overtake_a_writer
test_a_semaphore = abilities.test_a_semaphore_counts_weights_and_reuses_slots
test_fenced_get_put_and_delete = abilities.test_fenced_get_put_and_delete
test_close_frees_all_places_at_once = abilities.test_close_frees_all_places_at_once
test_a_revoked_lease_is_noticed = abilities.test_a_revoked_session_is_replaced
test_a_removed_waiter = abilities.test_a_waiter_that_is_removed_by_force_fails_with_the_reason
test_escapes = abilities.test_messages_escape_names_owners_and_reasons
test_a_removed_candidate = abilities.test_a_leader_loop_outlasts_the_removal_of_its_candidate

test_one_caller_works = jobs.test_one_caller_works_and_all_others_skip
test_failures = jobs.test_failures_use_up_the_attempts_until_the_record_is_cleared
test_the_detail = jobs.test_a_record_has_only_the_type_of_an_error
test_a_reserve = jobs.test_a_reserve_takes_over_after_a_crash_unless_one_attempt_is_the_limit
test_a_crash_is_logged = jobs.test_only_the_repetition_of_a_crashed_attempt_is_logged
test_a_hung_job = jobs.test_a_hung_job_makes_the_others_fail
test_rights_and_arguments = jobs.test_no_work_runs_without_the_right_or_with_wrong_arguments
test_foreign_records = jobs.test_all_read_foreign_records_alike
test_a_changed_record = jobs.test_a_result_replaces_a_record_that_has_changed_meanwhile
test_the_command_shares_the_records = jobs.test_the_command_shares_the_records
test_a_retention = jobs.test_a_retention_counts_from_the_end_of_the_attempt

test_no_variable_shows_a_secret = secrets.test_no_variable_shows_a_secret
test_a_missing_file_is_shown = secrets.test_the_path_of_a_missing_file_is_shown
test_a_hidden_path = secrets.test_a_hidden_path_may_be_a_typo
test_a_hidden_endpoint = secrets.test_a_hidden_endpoint_has_its_position
test_names_are_shown = secrets.test_names_and_ids_that_resemble_secrets_are_shown


def leader_of(driver: Driver, name: str) -> tuple[str | None, int | None]:
    done = driver.run("leader", name=name)
    return done["value"], done["token"]


def test_a_leader_proclaims_and_campaigns_again_when_its_work_has_returned(
    cluster: Cluster, driver: Driver, other: Driver, name: str
) -> None:
    assert leader_of(driver, name) == (None, None)
    first = driver.start("lead", name=name, value="first", linger=True)
    first.granted()
    assert leader_of(driver, name) == ("first", first.token)
    first.guard("proclaim", value="möved").succeeds()
    assert leader_of(driver, name) == ("möved", first.token)

    (key,) = cluster.places(name)
    second = other.start("lead", name=name, value="second")
    cluster.await_places(name, 2)
    cluster.etcdctl("del", key)
    first.next("cancelled")
    second.granted()
    first.guard("proclaim", value="late").fails("stale", "lost")
    assert leader_of(driver, name) == ("second", second.token)
    assert len(cluster.places(name)) == 1, "it has queued while its work runs"

    first.release()
    second.cancel().next("done")
    assert first.granted()["token"] > second.token
    first.release().succeeds()
    assert leader_of(driver, name) == (None, None)


def test_a_leader_and_a_candidate_yield_to_a_transfer(
    cluster: Cluster, driver: Driver, other: Driver, name: str
) -> None:
    leader = driver.start("lead", name=name, value="leader")
    leader.granted()
    candidate = driver.start("lead", name=name, value="candidate")
    cluster.await_places(name, 2)
    chosen = other.start("lead", name=name, value="chosen")
    cluster.await_places(name, 3)
    transfer = cluster.holdfast("elections", "transfer", name, "--to", "chosen")
    assert transfer.returncode == 0, transfer.stderr
    assert leader.next("stopped")["at"] < chosen.granted()["at"]
    assert not candidate.seen("granted")
    cluster.await_places(name, 3)
    for call in (leader, candidate):
        call.cancel().fails("cancelled")
    cluster.await_places(name, 1)


def test_a_permit_fences_its_writes(cluster: Cluster, driver: Driver, name: str) -> None:
    permit = driver.hold(semaphore(f"{name}é", 2), linger=True)
    permit.guard("put", key=name, value="held").succeeds()
    cluster.etcdctl("del", "--prefix", f"{name}é/")
    permit.guard("put", key=name, value="late").fails("stale", "lost")
    permit.next("cancelled")
    permit.release().fails("lost")
    assert driver.run("get", key=name)["value"] == "held"


def test_a_cancelled_waiter_leaves_the_queue(
    cluster: Cluster, client: str, other: Driver, name: str
) -> None:
    held, driver = other.hold(lock(name)), cluster.connect(client)
    waiters = [driver.acquire(lock(name)), once(driver, "1", name)]
    cluster.await_places(name, 3)
    for waiter in waiters:
        waiter.cancel().fails("cancelled")
    # This waits for the background, but not until a kept place ends by itself.
    driver.run("close")
    assert len(cluster.places(name)) == 1
    held.release().succeeds()
    completes(working(once(other, "1", name, attempts=1)))


def test_cancelled_work_keeps_its_lock_until_it_returns(
    cluster: Cluster, client: str, other: Driver, name: str
) -> None:
    held = cluster.connect(client, ttl=SHORT_TTL).hold(lock(name), linger=True)
    held.cancel().next("cancelled")
    other.acquire(lock(name), wait=SHORT_TTL + 1).fails("busy")
    held.release().next("done")
    other.hold(lock(name), wait=0)


def test_a_close_keeps_the_lock_of_work_that_still_runs(
    cluster: Cluster, client: str, other: Driver, name: str
) -> None:
    driver = cluster.connect(client, ttl=SHORT_TTL, timeout=5)
    held = driver.hold(lock(name), linger=True)
    waiter = driver.acquire(lock(name))
    driver.start("close").fails("held")
    held.next("cancelled")
    waiter.fails("closed")
    driver.acquire(lock(name)).fails("closed")
    other.acquire(lock(name), wait=SHORT_TTL).fails("busy")
    held.release().fails("closed")
    other.hold(lock(name), wait=0)


def test_the_watchdog_takes_only_the_lock_of_work_without_progress(
    cluster: Cluster, client: str, other: Driver, name: str
) -> None:
    driver = cluster.launch(client)
    driver.run("connect", ttl=SHORT_TTL, watchdog=SHORT_TTL, owner=client)
    stuck, busy = (driver.hold(lock(f"{name}-{it}"), linger=True) for it in ("stuck", "busy"))
    successor = other.acquire(lock(f"{name}-stuck"))
    eventually(
        "it is free", lambda: busy.guard("progress").succeeds() and successor.seen("granted")
    )
    assert stuck.next("cancelled")["at"] < successor.granted()["at"]
    assert busy.valid()
    stuck.release().fails("lost")
    busy.release().succeeds()


def test_stopped_work_is_no_success(drivers: list[Driver]) -> None:
    for driver in drivers:
        working(once(driver, "stopped", retry_pause=0.01)).cancel().fails("cancelled")
        assert record(driver, "stopped")["state"] == "failed"
        completes(working(once(driver, "stopped"), 2))


def test_a_failure_that_cannot_be_recorded_is_still_the_works_error(
    cluster: Cluster, client: str, name: str
) -> None:
    proxy = cluster.proxy(cluster.endpoints[0])
    driver = cluster.connect(client, [proxy])
    call = working(once(driver, "1", name, fail=True, retry_pause=0.01))
    # No renewal can then report the loss before the work ends.
    proxy.cut()
    cluster.etcdctl("del", "--prefix", f"{name}/")
    call.release().next("stopped")
    proxy.heal()
    assert call.fails("other")["message"] == "the work has failed"
    driver.log.next("unrecorded")


def test_a_failure_is_recorded_before_the_pause_and_then_repeated(drivers: list[Driver]) -> None:
    pause = 2
    for driver in drivers:
        call = working(once(driver, "again", retry_pause=pause, fail_until=2))
        failed_at = now()
        assert working(call.release(), 2).grant["at"] >= failed_at + pause - 0.01
        completes(call)
        skips(once(driver, "again"), 2)

        pausing = working(once(driver, "pausing", retry_pause=600, fail=True)).release()
        eventually("it is recorded", lambda it=driver: record(it, "pausing")["state"] == "failed")
        driver.acquire(lock(f"app/{driver.client}"), wait=0).fails("busy")
        pausing.cancel().fails("cancelled", "other")
        completes(working(once(driver, "pausing"), 2))
