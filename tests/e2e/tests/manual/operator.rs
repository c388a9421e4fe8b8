//! The steps of the page on a secure cluster, and two jobs that must not notice them.
//!
//! Commands come from the page. What it says in prose, such as copying a folder, is written here.

use std::collections::BTreeMap;

use super::hosts::{Hosts, address};
use super::page::Page;

/// The jobs' TTL. It outlasts two restarts of a single member on a busy machine.
pub const TTL_SECONDS: u32 = 25;

#[track_caller]
pub fn production<const N: usize>(heading: &str) -> [String; N] {
    Page::read("docs/operate/production.md").section(heading)
}

#[track_caller]
pub fn members<const N: usize>(heading: &str) -> [String; N] {
    Page::read("docs/operate/members.md").section(heading)
}

#[track_caller]
pub fn security<const N: usize>(heading: &str) -> [String; N] {
    Page::read("docs/operate/security.md").section(heading)
}

pub struct Operator {
    pub hosts: Hosts,
    /// The machine of each member, by its name.
    pub members: BTreeMap<char, char>,
}

impl Operator {
    pub fn new(machines: &str) -> Operator {
        Operator { hosts: Hosts::new(machines), members: BTreeMap::new() }
    }

    /// Runs `script` on the administrator's machine.
    #[track_caller]
    pub fn run(&mut self, script: &str) -> String {
        self.hosts.admin.run(script)
    }

    #[track_caller]
    pub fn wait_until(&mut self, condition: &str) {
        self.run(&format!("until {{ {condition}; }} &> wait.log; do sleep 0.2; done"));
    }

    /// Makes and copies the folders of `names`, which are some of a, b and c.
    pub fn make_folders(&mut self, names: &str) {
        let [mut init, _, _] = production("Set up");
        for absent in "abc".chars().filter(|name| !names.contains(*name)) {
            init = init.replace(&format!(" {absent}={}", address(absent)), "");
        }
        self.run(&format!("{init} --client-host locks.example.com"));
        self.run("cp cluster/ca.crt jobs-ca.crt; . cluster/admin.env");
        self.members = names.chars().map(|name| (name, name)).collect();
        self.copy("*");
    }

    pub fn set_up(&mut self, names: &str) {
        self.make_folders(names);
        names.chars().for_each(|machine| self.start(machine));
        self.settle();
        let [add_user] = production("Add a user");
        self.run(&format!("echo first > billing.password; {add_user} < billing.password"));
    }

    /// Copies the `files` of each member's folder to its machine.
    pub fn copy(&mut self, files: &str) {
        for name in self.members.clone().into_keys() {
            self.copy_to(name, files);
        }
    }

    fn copy_to(&mut self, name: char, files: &str) {
        let copy =
            format!("install -D -m 600 -t /etc/holdfast/member ../admin/cluster/{name}/{files}");
        self.hosts.on(self.members[&name]).run(&copy);
    }

    pub fn install(&mut self, name: char, machine: char) {
        self.start_with_folder(name, machine);
        self.settle();
    }

    /// Copies the folder of a member that joins or has moved, and starts it. The other machines keep their files.
    fn start_with_folder(&mut self, name: char, machine: char) {
        let [start] = members("Under systemd");
        self.members.insert(name, machine);
        self.copy_to(name, "*");
        self.hosts.on(machine).run(&start);
    }

    pub fn add(&mut self, name: char) {
        let [add] = members("Add a member");
        self.run(&add.replace("d=10.0.0.4", &format!("{name}={}", address(name))));
        self.install(name, name);
    }

    /// Replaces a member that has stopped by one on `machine`.
    pub fn replace(&mut self, name: char, machine: char) {
        let [replace, wait] = members("Replace a member");
        let moved = if self.members[&name] == machine {
            String::new()
        } else {
            format!("={}", address(machine))
        };
        self.run(&replace.replace("replace c", &format!("replace {name}{moved}")));
        self.start_with_folder(name, machine);
        self.run(&wait);
        self.settle();
    }

    pub fn start(&mut self, machine: char) {
        let [_, start, _] = production("Set up");
        self.hosts.on(machine).run(&start);
    }

    pub fn restart_all(&mut self) {
        let [restart] = production("Change a setting");
        for machine in self.members.clone().into_values() {
            self.hosts.on(machine).run(&restart);
            self.settle();
        }
    }

    /// Points the clients' DNS name at the members, and waits until all of them vote.
    #[track_caller]
    pub fn settle(&mut self) {
        let addresses = Vec::from_iter(self.members.values().copied().map(address)).join(" ");
        self.run(&format!(
            "printf '%s locks.example.com\\n' {addresses} > /etc/hosts.new; mv /etc/hosts{{.new,}}"
        ));
        let voters = "$(grep -cE ' (leader|follower) +up' status.log)";
        self.wait_until(&format!(
            "holdfast status > status.log && test {voters} = {}",
            self.members.len()
        ));
    }

    /// Starts a job that records its start in `jobs.log`, and also if another job still runs or its command ends.
    pub fn start_job(&mut self, owner: &str) {
        self.run(&format!(
            "(
                set +e
                export ETCDCTL_ENDPOINTS=https://locks.example.com:2379 ETCDCTL_CACERT=jobs-ca.crt ETCDCTL_USER=billing
                holdfast lock billing/job --owner {owner} --ttl {TTL_SECONDS}s --password-file billing.password -- sh -c '
                    exec 9> work
                    flock --nonblock 9 || echo overlap >> jobs.log
                    echo {owner} works >> jobs.log
                    exec sleep infinity'
                echo {owner} exits with $? >> jobs.log
            ) &> {owner}.log &"
        ));
        self.wait_until(&format!("holdfast locks show billing/job | grep {owner}"));
    }

    /// Starts a holder and a standby, and returns their places.
    pub fn start_jobs(&mut self) -> String {
        self.start_job("first-job");
        self.wait_until("test -s jobs.log");
        self.start_job("second-job");
        self.places()
    }

    fn places(&mut self) -> String {
        let keys = self.run("holdfast get billing/job/ --prefix --keys-only");
        assert_eq!(keys.split_whitespace().count(), 2, "{keys}");
        keys
    }

    /// Both jobs still have their `places`, and renew their leases after this call has begun.
    #[track_caller]
    pub fn assert_jobs_continue(&mut self, places: &str) {
        let leases =
            places.split_whitespace().map(|key| key.split(['/', '-', '.']).nth(2).expect(key));
        self.run(&format!(
            r"left() {{ holdfast lease timetolive $1 | grep -oP 'remaining\(\K\d+'; }}
            waits=()
            for lease in {}; do
                (
                    before=$(left $lease) now=0
                    while now=$(left $lease) || exit; ((now <= before)); do before=$now; sleep 0.5; done
                ) &
                waits+=($!)
            done
            for pid in ${{waits[@]}}; do wait $pid; done",
            Vec::from_iter(leases).join(" ")
        ));
        assert_eq!(self.places(), places);
        assert_eq!(self.run("cat jobs.log"), "first-job works");
    }

    /// Writes the password in `root.password` into `admin.env`.
    pub fn save_password(&mut self) {
        let [_, save] = security("A lost root password");
        // The file stands in for the terminal. `admin.env` unsets its variable.
        self.run(&format!("export HOLDFAST_PASSWORD_FILE=root.password; {save}"));
    }
}
