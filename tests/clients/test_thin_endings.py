"""The common cases for the drain, long waits and finished work, with the thin clients."""

import pytest

import test_drain as drain
import test_finished_work as finished
import test_long_waits as waits
import thin

pytestmark = pytest.mark.xdist_group("thin-endings")

only_thin_clients, client = thin.only_thin_clients, thin.client
member, rival, name = drain.member, drain.rival, drain.name

test_jobs_finish = drain.test_jobs_finish_while_waits_and_leaderships_end
test_a_job_is_renewed = drain.test_a_job_is_renewed_for_longer_than_its_ttl
test_a_plain_close = drain.test_a_plain_close_waits_for_once_and_then_stops_other_work
test_the_end_of_a_drain = drain.test_the_end_of_a_drain_stops_the_work_which_is_no_success
test_a_failure_in_a_drain = drain.test_a_failure_begins_no_further_attempt
test_a_nested_failure = drain.test_a_failure_inside_a_job_begins_no_further_attempt
test_the_locks_of_a_job = drain.test_the_locks_that_a_job_requests_proceed
test_a_drain_without_jobs = drain.test_a_drain_without_jobs_ends_at_once
test_a_negative_drain = drain.test_a_negative_drain_closes_nothing

test_a_wait_that_runs_out = waits.test_a_wait_that_runs_out_names_the_holder
test_a_deadlock = waits.test_two_warnings_show_a_deadlock_and_standbys_log_none

test_finished_work = finished.test_only_work_that_was_stopped_is_reported_as_lost
test_a_close_in_an_outage = (
    finished.test_a_close_in_an_outage_logs_the_missing_record_and_blames_no_work
)
