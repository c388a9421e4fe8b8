"""The commands for keys do what etcdctl does, and those for administration need no other tool."""

import gzip
import json
import re
import subprocess
from pathlib import Path

from cluster import ETCDCTL, Cluster, urlopen
from drivers import PROGRAM, environment
from inbox import eventually

KEYS = r"""put a 1
put a 2 --prev-kv
put a/b 'two words' -w json
put a/c <<< $'a line\n\xff'
put -- -k -v
put b '' --prev-kv=false
put a --ignore-value --prev-kv -w json
put missing --ignore-value
put c
put
put '' v
put c v --lease xyz
put c v --lease 7
get a
get missing
get missing -w json
get a --prefix
get a --prefix=true --keys-only
get '' --prefix --print-value-only
get '' --from-key --limit 2 -w json
get a b --hex
get a --from-key --order descend
get a --prefix --sort-by modify --order ASCEND
get a --rev 2 --consistency s
get a --rev 999
get a --order sideways
get a --consistency x
get a b --prefix
get a --prefix --from-key
get
del missing
del a/ --prefix --prev-kv
del a c --prev-kv -w json
del
watch
watch a --prefix --rev 1 -- false
watch a b --rev 2 --prev-kv --hex -- false
watch a --rev 1 --prev-kv -w json -- false
watch a/b --rev 1 -- sh -c 'echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE; false'
compaction 5
get a --rev 2
watch a --rev 2
del '' --from-key"""


def shell(cluster: Cluster, program: str, line: str) -> tuple[int, bytes]:
    command, env = ["bash", "-c", f'"$0" {line}', program], environment(cluster.variables)
    done = subprocess.run(command, env=env, input=b"", stdout=subprocess.PIPE)
    return done.returncode, re.sub(rb'(_id|_term)":\d+', b"", done.stdout)


def says(cluster: Cluster, line: str, code: int = 0) -> str:
    found, text = shell(cluster, PROGRAM, f"{line} 2>&1")
    assert found == code, text
    return text.decode()


def metric(cluster: Cluster, name: str, member: int = 0) -> float:
    with urlopen(f"{cluster.endpoints[member]}/metrics") as page:
        return float(re.search(rf"^{name}\S* (\S+)", page.read().decode(), re.M)[1])


def test_output_and_exit_codes_are_those_of_etcdctl(single: Cluster) -> None:
    with Cluster(members=1) as twin:
        own = {line: shell(single, PROGRAM, line) for line in KEYS.splitlines()}
        assert own == {line: shell(twin, ETCDCTL, line) for line in own}


def test_a_watch_misses_nothing_when_its_member_dies(cluster: Cluster) -> None:
    watch = cluster.spawn(PROGRAM, "watch", "k", "--rev=1")
    for member in range(3):
        says(cluster, f"move-leader m{(member + 1) % 3 + 1}")
        cluster.do("kill", member=member)
        says(cluster, f"put k {member}")
        assert [watch.stdout.readline() for _ in range(3)] == ["PUT\n", "k\n", f"{member}\n"]
        cluster.do("restart", member=member)
    assert "stop it first" in says(cluster, "member replace m1", 1)
    assert "(m2)" in says(cluster, "member remove m9", 1)
    assert says(cluster, "member list") == cluster.etcdctl("member", "list")


def test_users_roles_leases_and_alarms(single: Cluster, tmp_path: Path) -> None:
    lease = says(single, "lease grant 600").split()[1]
    says(single, f"put k v --lease {lease}")
    assert "keys([k])" in says(single, f"lease timetolive {lease} --keys")
    assert lease in says(single, "lease list")
    says(single, f"lease keep-alive --once {lease}")
    says(single, f"lease revoke {lease}")
    says(single, f"lease keep-alive {lease}", 1)
    single.post("/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE"})
    assert says(single, "alarm list") == says(single, "alarm disarm") != says(single, "alarm list")
    says(single, "compact now")

    (file := tmp_path / "password").write_text("pass: word\r\n", encoding="utf-8-sig")
    assert "user add root" in says(single, "auth enable", 1)
    says(single, "user add root --interactive=false <<< secret")
    says(single, f"user add app --prefix app/ --new-password-file {file}")
    says(single, "role grant-permission app read k")
    assert says(single, "role get app") == "Role app\n  readwrite app/ --prefix\n  read k\n"
    says(single, "auth enable")
    app, root = f"--user app --password-file {file}", "--user root:secret"
    assert "app/job" in says(single, f'{app} lock app/job -- "$0" {app} locks')
    assert 'readwrite on the prefix "job/"' in says(single, f"{app} lock job -- true", 1)
    says(single, f"{app} get k")
    says(single, f"{root} role revoke-permission app k")
    assert "permission denied: keys and locks need" in says(single, f"{app} get k", 1)
    says(single, f"{root} user passwd app:new")
    assert "authentication failed" in says(single, f"{app} get app/k", 1)
    for line in ("user revoke-role app app", "role delete app", "user delete app", "auth disable"):
        says(single, f"{root} {line}")
    assert says(single, "user list") == "root\n"


def test_a_job_has_a_time_limit_and_its_end_is_kept(single: Cluster) -> None:
    says(single, "lock job --", 2)
    assert not says(single, 'lock job -- "$0" lock job --try -q --busy-exit-code 9 -- true', 9)
    says(single, "lock job --max-time 1s --grace 1s -- sh -c 'trap \"\" TERM; sleep 600'", 124)
    before = list(map(json.loads, says(single, "locks history job --json").splitlines()))
    single.do("kill", member=0)
    single.do("restart", member=0)
    (recent,) = single.post("/holdfast.v1.Journal/Recent", {})["locks"]
    assert [place["exit_code"] for place in before] == [124, 9]
    assert int(recent["holder"]["ended_unix_ms"]) == before[0]["ended_unix_ms"]
    assert recent["holder"]["exit_code"] == 124


def test_a_standby_is_not_blocked(single: Cluster) -> None:
    for words, is_blocked in ((["elect", "e", "v"], False), (["lock", "l"], True)):
        for _ in range(2):
            single.spawn(PROGRAM, *words)
        single.await_places(words[1], 2)
        says(single, "put time passes")
        assert metric(single, "holdfast_lock_oldest_wait_seconds") > 0
        assert (metric(single, "holdfast_lock_oldest_blocked_seconds") > 0) == is_blocked


def test_only_stored_backups_count_and_only_own_ones_are_removed(
    cluster: Cluster, single: Cluster, tmp_path: Path
) -> None:
    says(cluster, "lock ready -- true")
    says(cluster, "snapshot save /dev/full", 1)
    assert "note: no backup" in says(cluster, "status")
    says(single, f"snapshot save --keep 1 {tmp_path}")
    (foreign,) = tmp_path.iterdir()
    for _ in range(2):
        says(cluster, f"snapshot save --keep 1 {tmp_path}")
    assert foreign.exists()
    assert len(list(tmp_path.iterdir())) == 2
    age = "holdfast_cluster_backup_age_seconds"
    eventually("all remember it", lambda: all(metric(cluster, age, it) < 600 for it in range(3)))

    packed = gzip.compress(foreign.read_bytes())
    for content, code, text in (
        (packed[:-9], 1, "gzip"),
        (b"BZh9", 1, "bzip2"),
        (packed, 0, "made"),
    ):
        foreign.write_bytes(content)
        assert text in says(
            single, f"restore - --data-dir {tmp_path}/data < <(cat {foreign})", code
        )

    both = f"--endpoints {cluster.endpoints[0]},{single.endpoints[0]}"
    assert "different clusters" in says(single, f"status {both}", 1)


def test_each_kind_of_holder_fences_its_writes(single: Cluster) -> None:
    for kind, flag in (("", "--fence"), ("--limit 2", "--fence-shared")):
        for change in ("put k v", "del k"):
            job = f"{PROGRAM} {change} {flag} $HOLDFAST_FENCE"
            says(single, f"lock l {kind} -- sh -c '{job}'")
            assert "stale" in says(single, f"{change} {flag} l=2", 1)
