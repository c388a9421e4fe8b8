//! A builder for histories. Time is counted in ticks of 10 ms, and revision N is witnessed at tick N.

use std::collections::HashMap;
use std::time::Duration;

use holdfast_rules::{
    Call, Change, Environment, History, Limits, Request, Response, Rule, Summary, Violation,
    WallClock,
};

pub const MS: Duration = Duration::from_millis(1);

pub fn at(tick: i64) -> Duration {
    Duration::from_millis(10 * tick.unsigned_abs())
}

#[derive(Default)]
pub struct Scenario {
    pub calls: Vec<Call>,
    /// In any order; [`Scenario::witness`] sorts them and fills in versions and create revisions.
    pub changes: Vec<Change>,
    pub faults: Vec<(Duration, Duration)>,
}

impl Scenario {
    pub fn put(&mut self, revision: i64, key: &str, value: &str, lease: i64) {
        let (key, value) = (key.to_owned(), value.to_owned());
        self.changes.push(Change { revision, key, value, lease, ..Change::default() });
    }

    pub fn delete(&mut self, revision: i64, key: &str) {
        let key = key.to_owned();
        self.changes.push(Change { revision, key, deleted: true, ..Change::default() });
    }

    pub fn call(&mut self, began: i64, ended: i64, request: Request, response: Response) {
        let (began, ended) = (at(began), at(ended));
        self.calls.push(Call { member: None, request, response, began, ended });
    }

    /// An acknowledged put and its change.
    pub fn acknowledged_put(&mut self, revision: i64, key: &str, value: &str, lease: i64) {
        self.put(revision, key, value, lease);
        let request = Request::Put { key: key.to_owned(), value: value.to_owned(), lease };
        self.call(revision, revision, request, Response::Done { revision });
    }

    pub fn witness(&self) -> Vec<Change> {
        let mut changes = self.changes.clone();
        changes.sort_by_key(|change| change.revision);
        let mut keys = HashMap::new();
        for change in &mut changes {
            if change.deleted {
                keys.remove(&change.key);
            } else {
                let (created, version) =
                    keys.entry(change.key.clone()).or_insert((change.revision, 0));
                *version += 1;
                (change.create_revision, change.version) = (*created, *version);
            }
        }
        changes
    }

    pub fn clock(&self) -> WallClock {
        WallClock {
            seen: self.changes.iter().map(|it| (it.revision, at(it.revision))).collect(),
            faults: self.faults.clone(),
            limits: Limits { wake_up: 500 * MS, clean_up: 500 * MS },
            end: at(1000),
        }
    }

    fn check(&self) -> (Summary, Vec<Violation>) {
        self.check_in(|clock| clock)
    }

    pub fn check_in<E: Environment>(
        &self,
        environment: impl FnOnce(WallClock) -> E,
    ) -> (Summary, Vec<Violation>) {
        let changes = self.witness();
        let history =
            History::new(&self.calls, &changes).with_untracked(|c| c.key.starts_with("h/q/"));
        holdfast_rules::check(&history, &environment(self.clock()))
    }

    #[track_caller]
    pub fn passes(&self) -> Summary {
        let (summary, violations) = self.check();
        assert_eq!(violations, []);
        summary
    }

    #[track_caller]
    pub fn finds(&self, rule: Rule) {
        let (_, violations) = self.check();
        assert!(
            violations.iter().any(|violation| violation.rule == rule),
            "{rule:?} in {violations:?}"
        );
    }

    #[track_caller]
    pub fn reports(&self, text: &str) {
        let (_, violations) = self.check();
        assert!(
            violations.iter().any(|v| v.to_string().contains(text)),
            "{text} in {violations:?}"
        );
    }
}
