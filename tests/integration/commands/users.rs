//! `user add`, rotation, the right to make backups, and the listings for automation.

use holdfast_harness::Cluster;
use holdfast_harness::program::etcd;
use serde_json::{Value, json};

use crate::{Running, WAITS, holdfast, is_etcd, member, member_with, run};

/// Runs command lines at one member.
pub struct Shell {
    pub at: String,
    login: Option<&'static str>,
}

impl Shell {
    pub fn new(at: String) -> Shell {
        Shell { at, login: None }
    }

    /// The shell of root at a member with logins. The users `red` and `blue` have their prefixes and the password `pw`.
    pub async fn with_teams() -> (Cluster, Shell) {
        let (cluster, at) = member_with(&["--bcrypt-cost=4"]).await;
        let shell = Shell::new(at);
        for line in [
            "user add root:pw",
            "user add red:pw --prefix red/",
            "user add blue:pw --prefix blue/",
            "auth enable",
        ] {
            assert_eq!(shell.notes(line).await, "");
        }
        (cluster, shell.of("root:pw"))
    }

    pub fn of(&self, login: &'static str) -> Shell {
        Shell { at: self.at.clone(), login: Some(login) }
    }

    fn words<'a>(&self, line: &'a str) -> Vec<&'a str> {
        let mut words = Vec::from_iter(line.split(' '));
        let end = words.iter().position(|it| *it == "--").unwrap_or(words.len());
        words.splice(end..end, self.login.into_iter().flat_map(|it| ["--user", it]));
        words
    }

    /// Standard output and standard error of a command that exits with `code`.
    pub async fn exits(&self, code: i32, line: &str) -> [String; 2] {
        let output = run(&self.at, &self.words(line)).await;
        let texts = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
        assert_eq!(output.status.code(), Some(code), "{line}: {texts:?}");
        texts
    }

    pub async fn out(&self, line: &str) -> String {
        let [out, _] = self.exits(0, line).await;
        out
    }

    pub async fn notes(&self, line: &str) -> String {
        let [_, notes] = self.exits(0, line).await;
        notes
    }

    pub async fn refusal(&self, line: &str) -> String {
        let [_, refusal] = self.exits(1, line).await;
        refusal
    }

    pub async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.out(&format!("{line} -w json")).await).unwrap()
    }

    pub fn job(&self, line: &str) -> Running {
        Running::spawn(
            &self.at,
            &[self.words(line), vec!["--ttl=5m", "--", "sh", "-c", WAITS]].concat(),
        )
    }

    /// A job that has got its lock, and the key of that.
    pub async fn holder(&self, line: &str) -> (Running, String) {
        let mut job = self.job(line);
        let key = job.line().await.expect("it prints its key");
        (job, key)
    }

    pub async fn lease(&self) -> String {
        self.out("lease grant 600").await.split(' ').nth(1).unwrap().to_owned()
    }
}

#[track_caller]
pub fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

#[tokio::test]
async fn adding_a_user_can_be_completed_and_repeated() {
    if is_etcd() {
        return;
    }
    let (_cluster, root) = Shell::with_teams().await;
    root.out("user add app:pw").await;
    root.out("role add app").await;
    let add = "user add app:pw --prefix a/ --prefix b/ --backups --if-missing";
    assert_has(&root.refusal(&add.replace(":pw", ":other")).await, "password differs");
    assert_has(&root.refusal("user add app --no-password --if-missing").await, "password differs");
    assert_eq!(root.out("user get app").await, "User: app\nRoles: \n");
    root.out(add).await;
    assert_eq!(root.exits(0, add).await, ["User app exists\n", ""]);
    root.of("app:pw").out("put b/k v").await;
    assert_eq!(root.out("user get app").await, "User: app\nRoles: app\nBackups: allowed\n");
    assert_has(&root.refusal("user add app:pw").await, "already exists");
}

#[tokio::test]
async fn an_existing_role_is_used_only_if_no_user_gains_more_than_was_asked_for() {
    let (_cluster, root) = Shell::with_teams().await;
    root.out("user delete red").await;
    root.out("user add red:pw --prefix red/").await;
    root.of("red:pw").out("put red/k v").await;

    root.out("role grant-permission red read secret").await;
    let again = "user add red:pw --prefix red/ --if-missing";
    assert_has(&root.notes(again).await, "further permissions");
    root.out("user delete red").await;
    assert_has(&root.refusal(again).await, "other permissions");
    assert_eq!(root.out("user list").await, "blue\nroot\n");

    root.out("user grant-role root blue").await;
    let wider = "user add blue:pw --prefix blue/ --prefix more/ --if-missing";
    assert_has(&root.refusal(wider).await, "other permissions");
}

#[tokio::test]
async fn a_doubtful_prefix_gets_a_warning() {
    let (_cluster, at) = member().await;
    let shell = Shell::new(at);
    assert_has(&shell.notes("user add a --no-password --prefix app/*").await, "not a wildcard");
    assert_has(&shell.notes("user add b --no-password --prefix re").await, "'re/'");
    assert_has(&shell.notes("role grant-permission a read re --prefix").await, "'re/'");
}

#[tokio::test]
async fn a_rotation_and_the_backup_right_are_shown_until_they_end() {
    if is_etcd() {
        return;
    }
    let (_cluster, root) = Shell::with_teams().await;
    let _job = root.of("red:pw").holder("lock red/job").await;
    let rotate = "user passwd red:new --keep-old 2d";
    let [rotated, warning] = root.exits(0, rotate).await;
    assert_has(&rotated, "Z, used by 1 session and 1 host\n");
    assert_has(&warning, "before the old one ends");
    let [repeated, notice] = root.exits(0, rotate).await;
    assert_eq!(repeated, rotated);
    assert_has(&notice, "the deadline has not moved");
    root.refusal("user passwd red:third --keep-old 1h").await;
    root.exits(2, "user passwd red:third --keep-old 0").await;
    for login in ["red:pw", "red:new"] {
        assert_eq!(root.of(login).out("user get red").await, "User: red\nRoles: red\n");
    }
    root.out("user grant-backups red").await;
    let [names, notes] = root.exits(0, "user list").await;
    assert_eq!(names, "blue\nred\nroot\n");
    assert_has(&notes, "red: Backups: allowed");
    assert_has(&root.out("user list -w table").await, "yes      valid until 2");
    assert_eq!(root.json("user list").await["users"][1]["sessions_with_old_password"], 1);

    root.out("user revoke-backups red").await;
    root.out("user passwd red:third").await;
    assert_eq!(root.out("user get red").await, "User: red\nRoles: red\n");
}

/// What needs Holdfast changes nothing, and the rest works.
#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_is_left_with_nothing_half_done() {
    let cluster = Cluster::start_program(etcd(), 1, &["--bcrypt-cost=4"]).await;
    let shell = Shell::new(format!("127.0.0.1:{}", cluster.client_port(0)));
    for _ in 0..2 {
        shell.out("user add a:pw --prefix a/ --if-missing").await;
    }
    for line in
        ["user add b:pw --backups", "user passwd a:new --keep-old 1h", "user grant-backups a"]
    {
        assert_has(&shell.refusal(line).await, "needs Holdfast, but");
    }
    assert_eq!(shell.out("user list").await, "a\n");
    assert_eq!(shell.json("user list").await["users"][0]["roles"], json!(["a"]));

    shell.out("user add root:pw").await;
    shell.out("auth enable").await;
    let (root, user) = (shell.of("root:pw"), shell.of("a:pw"));
    let lease = user.lease().await;
    user.out(&format!("put a/job/{} v --lease {lease}", lease.trim_start_matches('0'))).await;
    user.out(&format!("put a/job/data v --lease {}", user.lease().await)).await;
    assert_eq!(user.out("del a/ --prefix --spare-locks").await, "1\n");
    for line in ["del a/ --prefix --dry-run", "role delete a --dry-run", "user delete a"] {
        assert_has(&root.notes(line).await, "1 holder or waiter");
    }
}

#[tokio::test]
async fn listings_are_json_only_by_their_flag() {
    if is_etcd() {
        return;
    }
    let (_cluster, root) = Shell::with_teams().await;
    let lease = root.lease().await;
    root.out(&format!("put k v --lease {lease}")).await;
    let permission = json!({ "type": "readwrite", "key": "cmVkLw==", "range_end": "cmVkMA==" });
    for (line, field, expected) in [
        ("user get red", "may_back_up", json!(false)),
        ("role list", "roles", json!(["blue", "red"])),
        ("role get red", "permissions", json!([permission])),
        ("auth status", "enabled", json!(true)),
        ("alarm list", "alarms", json!([])),
        ("lease list", "leases", json!([lease])),
        (&format!("lease timetolive {lease} --keys"), "keys", json!(["aw=="])),
    ] {
        assert_eq!(root.json(line).await[field], expected, "{line}");
    }
    assert_eq!(root.out("-w fields role list").await, "blue\nred\n");
    let mut list = holdfast(&root.at, &root.words("role list"));
    let output = list.env("ETCDCTL_WRITE_OUT", "json").output().await.unwrap();
    assert_eq!(output.stdout, b"blue\nred\n");
}

#[tokio::test]
async fn a_team_lists_its_leases_beside_the_locks_of_another() {
    if is_etcd() {
        return;
    }
    let (_cluster, root) = Shell::with_teams().await;
    let _job = root.of("blue:pw").holder("lock blue/job").await;
    // Red may read all keys of this session, but does not own it.
    let _guest = root.holder("lock red/guest").await;
    let foreign = root.lease().await;
    root.out(&format!("put k v --lease {foreign}")).await;
    let red = root.of("red:pw");
    let lease = red.lease().await;
    let [listed, note] = red.exits(0, "lease list").await;
    assert_eq!(listed, format!("found 1 leases\n{lease}\n"));
    assert_has(&note, "not listed");
}

#[tokio::test]
async fn a_name_cannot_add_a_line_or_an_escape_code_to_the_output() {
    let (_cluster, at) = member_with(&["--bcrypt-cost=4"]).await;
    let shell = Shell::new(at);
    for line in [
        "user add NAME:pw --prefix a/",
        "user get NAME",
        "user list",
        "role get NAME",
        "role list",
        "role grant-permission NAME read NAME",
        "role revoke-permission NAME NAME",
        "user revoke-role NAME NAME",
        "user grant-role NAME NAME",
        "role delete NAME",
        "role add NAME",
        "user delete NAME",
    ] {
        let out = shell.out(&line.replace("NAME", "a\n\x1b[2Jb")).await;
        assert!(out.contains(r"a\n\x1b[2Jb") && !out.contains('\x1b'), "{line}: {out:?}");
    }
}
