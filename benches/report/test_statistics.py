"""The arithmetic behind the tables."""

import itertools
import math

from members import sync_counts
from paired import RATE, generator_is_limit, in_turn, median_interval, ratios, reached, with_range


def test_the_order_is_reversed_in_every_other_round() -> None:
    clock = itertools.count().__next__
    assert in_turn(3, [clock, clock]) == [[0, 3, 4], [1, 2, 5]]


def test_a_ratio_is_formed_within_each_round() -> None:
    ours, theirs = ([{RATE: it} for it in side] for side in ([20, 60, 80], [10, 20, 40]))
    assert with_range(ratios(ours, theirs, RATE)) == "2.00 (2.00 to 3.00)"


def test_the_interval_of_the_median_narrows_with_more_rounds() -> None:
    assert median_interval(range(1, 6)) is None
    assert median_interval(range(1, 7)) == (1, 6)
    assert median_interval(range(20, 0, -1)) == (6, 15)


def test_one_round_below_a_fixed_rate_is_marked() -> None:
    rounds = [{RATE: 1000}, {RATE: 750}, {RATE: 995}]
    assert reached(rounds, 1000) == "995 (not sustained in 1 of 3)"
    assert reached(rounds) == "995"


def test_a_generator_is_the_limit_if_it_fills_its_thread_or_displaces_the_servers() -> None:
    assert generator_is_limit(0.9, 3, cores=16)
    assert generator_is_limit(0.7, 1.2, cores=2)
    assert not generator_is_limit(0.7, 1.2, cores=16)
    assert not generator_is_limit(0.4, 1.5, cores=2)


def test_a_sync_counts_only_in_its_own_bucket() -> None:
    page = "".join(
        f'etcd_disk_wal_fsync_duration_seconds_bucket{{le="{bound}"}} {count}\n'
        for bound, count in [("0.001", "1e+06"), ("0.002", "1000002"), ("+Inf", "1000002")]
    )
    assert sync_counts(page) == {1: 1_000_000, 2: 2, math.inf: 0}
