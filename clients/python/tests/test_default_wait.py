"""How long a call of `once` waits if its caller sets no limit."""

from holdfast_client._once import default_wait


def test_the_default_wait_covers_all_attempts() -> None:
    assert default_wait(attempts=3, ttl_seconds=60) == 3 * 3600 + 7 * 60
    assert default_wait(attempts=None, ttl_seconds=60, pause=60) == 3 * 3600 + 10 * 60
