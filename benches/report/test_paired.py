"""The arithmetic behind the tables."""

import itertools

from contests import BUSY, LEAN, RATES, SERVICE, SESSIONS
from paired import P99, TIME, Rounds, figure, in_turn, median_interval, ratios, with_spread
from rivals import Results, best_rival
from sizing import Costs, machine_cores


def test_the_order_is_reversed_in_every_other_round() -> None:
    clock = itertools.count().__next__
    assert in_turn(3, [clock, clock]) == [[0, 3, 4], [1, 2, 5]]


def test_a_ratio_is_formed_within_each_round_that_both_sides_have() -> None:
    ours: Rounds = [{TIME: 20.0}, {TIME: 60}, {}, {TIME: 80}, {TIME: 1}]
    theirs: Rounds = [{TIME: 10.0}, {TIME: 20}, {TIME: 1}, {TIME: 40}, {}]
    assert with_spread(ratios(ours, theirs, TIME)) == "2.00 (2.00 to 3.00)"


def test_the_interval_of_the_median_narrows_with_more_rounds() -> None:
    assert median_interval(range(1, 9)) == (1, 8)
    assert median_interval(range(1, 10)) == (2, 8)
    assert median_interval(range(20, 0, -1)) == (6, 15)


def test_a_figure_has_no_exponent() -> None:
    assert [figure(it) for it in (12345.6, 99.99, 0.12345, 1e-7)] == ["12,346", "100", "0.123", "0"]


def test_the_best_rival_is_durable_and_awaits_its_release_if_we_do() -> None:
    times = {"advisory": 1, "zookeeper-ahead": 2, "nats": 3}
    results: Results = {it: [{TIME: times.get(it.work, 4)}] for it in LEAN.rivals}
    results |= {SESSIONS: [{TIME: 1}], SERVICE: [{TIME: 6}]}
    found = [best_rival(it, BUSY, results) for it in (SESSIONS, SERVICE)]
    assert [(way.work, lead) for way, lead in found] == [("zookeeper-ahead", [2]), ("nats", [0.5])]


def test_at_a_fixed_rate_the_best_rival_has_the_lowest_percentile() -> None:
    results: Results = {it: [{TIME: 1, P99: 3 if it.work == "row" else 9}] for it in LEAN.rivals}
    way, lead = best_rival(SERVICE, RATES[0], results | {SERVICE: [{TIME: 1, P99: 2}]})
    assert (way.work, lead) == ("row", [1.5])


def test_a_machine_serves_with_twice_the_cores_of_the_rule() -> None:
    costs = Costs(fixed_cores=0.02, session_seconds=0.0005, reconnection_seconds=0.0015)
    fleets = [(1_000, 30), (10_000, 60), (20_000, 60), (60_000, 60)]
    assert [machine_cores(costs.cores(*it)) for it in fleets] == [1, 2, 6, 8]
