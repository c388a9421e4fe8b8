from callgrind import counts

PROFILE = """# callgrind format
events: Ir sysCount sysTime

fn=main
0 100 2
cfn=tokio::runtime::task::raw::poll
calls=3 0
0 600 1
cfn=tokio::runtime::task::raw::poll'2
calls=1 0
0 50
cob=/library.so
cfn=wait_one_slice
calls=7 0
0 70 7 900
cfn=mi_malloc_aligned
calls=5 0
0 200
cfn=mi_free
calls=5 0
0 100

totals: 1120 10 900
"""


def test_a_profile_counts_polls_and_allocations_and_omits_the_waits_of_the_stepped_clock() -> None:
    expected = {"instructions": 1050, "system calls": 3, "polls": 4, "allocations": 5}
    assert counts(PROFILE) == expected
