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
cfn=holdfast_sled_store::writer::Worker::flush
calls=1 0
0 5000 20 100
cfn=mi_malloc_aligned
calls=5 0
0 200
cfn=mi_free
calls=5 0
0 100

totals: 6120 30 1000
"""


def test_a_profile_counts_polls_and_allocations_and_omits_waits_and_flushes() -> None:
    expected = {"instructions": 1050, "system calls": 3, "polls": 4, "allocations": 5}
    assert counts(PROFILE) == expected
