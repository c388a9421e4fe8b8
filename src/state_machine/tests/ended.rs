//! Places that have left the index are read, watched, hashed and stored as a simple list of all events has them.

use super::model::{Pairs, naive_range};
use super::ranges::{all_changes, apply_to, some_query};
use super::sessions::{self, WRITE, enter, leave, with_sessions};
use super::*;
use holdfast_mvcc::{Hasher, MAX_LIFETIME, Snapshot};
use holdfast_sled_store::FlatBatch;

/// The pairs at each revision, and all events.
struct Model {
    states: Vec<Pairs>,
    events: Vec<Event>,
}

impl Model {
    fn apply(&mut self, outcome: Outcome) {
        self.states.resize(outcome.revision as usize + 1, self.states.last().unwrap().clone());
        apply_to(self.states.last_mut().unwrap(), &outcome);
        self.events.extend(outcome.events);
    }

    /// The events whose records a compaction at `revision` keeps.
    fn kept(&self, revision: i64) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |Event { record, .. }| {
            let main = record.mod_revision().main;
            main > revision
                || main == revision && record.is_tombstone()
                || self.states[revision as usize].get(record.key()) == Some(record)
        })
    }

    fn hash(&self, revision: i64) -> u32 {
        let mut hasher = Hasher::default();
        let kept = self.kept(revision).map(|event| &event.record);
        kept.filter(|it| it.mod_revision().main <= revision).for_each(|it| hasher.record(it));
        (hasher.finish() ^ hasher.finish() >> 32) as u32
    }

    fn check(&self, member: &Member, random: &mut Random) {
        let (view, compacted) = (member.view(), member.machine.store().compacted());
        assert_eq!(member.machine.used_bytes(), member.machine.recount_bytes());
        for revision in compacted.max(1)..=view.revision() {
            let key = random.pick(&self.events).record.shared().0;
            let ranges = [
                everything(),
                KeyRange::prefix(b"a/"),
                KeyRange::From(key.clone()),
                KeyRange::One(key),
            ];
            for range in &ranges {
                let all = Range { revision, ..Range::all(range.clone()) };
                for query in [all, Range { range: range.clone(), ..some_query(random, revision) }] {
                    let expected = naive_range(&self.states[revision as usize], &query);
                    assert_eq!(view.range(&query).unwrap(), expected, "{query:?}");
                }
            }
            let range = random.pick(&ranges);
            let expected = self.kept(compacted).cloned().filter_map(|Event { record, prev }| {
                let main = record.mod_revision().main;
                let prev = prev.filter(|_| main > compacted);
                (main >= revision && range.contains(record.key())).then_some(Event { record, prev })
            });
            let events = all_changes(&view, revision, &range, random.pick(&[1, 5, 100]));
            assert_eq!(events, Vec::from_iter(expected), "from {revision} in {range:?}");
            let hash = view.hash_kv(revision, ClusterVersion::SUPPORTED.number).unwrap().hash;
            assert_eq!(hash, self.hash(revision), "at {revision}");
        }
    }
}

#[test]
fn every_revision_matches_the_model_after_compactions_restarts_and_images() {
    let mut left_the_index = 0;
    for seed in 0..6 {
        println!("seed {seed}");
        let (mut random, mut member) = (Random::new(seed), with_sessions());
        let mut model = Model { states: vec![Pairs::new()], events: Vec::new() };
        for step in 1..=900 {
            // With few ids, keys are created again.
            let id = 1 + random.below(6 + 50 * (seed % 2));
            model.apply(member.apply(sessions::random_command(&mut random, &member.machine, id)));
            let revision = member.view().revision() - random.pick(&[0, 1, 20, 40]);
            match random.below(100) {
                0 if seed > 0 => _ = member.apply(Command::Compact { revision }),
                1 => member.restart(),
                2 => member.install(member.machine.image()),
                3..10 => _ = member.scrub(random.below(20) as usize),
                _ => {}
            }
            if step % 150 == 0 {
                model.check(&member, &mut random);
            }
        }
        member.scrub_all();
        let written = |record: &Record| (record.clone(), record.former_role());
        let kept = Vec::from_iter(
            model.kept(member.machine.store().compacted()).map(|it| written(&it.record)),
        );
        let records =
            member.machine.history.records(Revision::default(), Revision::last_of(i64::MAX));
        assert_eq!(Vec::from_iter(records.map(|it| written(&it))), kept);
        assert_eq!(member.stored_records(), kept.len());
        left_the_index += model.events.iter().filter(|it| it.record.end().is_some()).count();
    }
    assert!(left_the_index > 300, "{left_the_index}");
}

#[test]
fn a_scan_finds_each_place_once_that_ends_while_it_runs() {
    let (mut random, mut member) = (Random::new(1), with_sessions());
    let enter = |id: u64| enter(1, id, &[(&format!("{}", id * 7 % 601), WRITE)]);
    (1..=600).for_each(|id| _ = member.ok(enter(id)));
    let expected = member.view().range(&Range::all(everything())).unwrap().records;
    let (history, mut seen) = (member.machine.history.clone(), Vec::new());
    Snapshot::new(&history, history.published()).scan(&everything(), |pair| {
        seen.push(pair.clone());
        member.apply(leave(1, random.below(600)));
        member.apply(leave(1, random.below(600)));
        member.apply(enter(1 + random.below(600)));
        true
    });
    assert_eq!(seen, expected);
}

#[test]
fn only_brief_places_leave_the_index_and_other_reads_do_not_pay_for_them() {
    let mut member = with_sessions();
    let [longer, brief] =
        [1, 2].map(|id| member.apply(enter(1, id, &[("a", WRITE)])).events.remove(0).record);
    let revision = brief.create_revision();
    (1..MAX_LIFETIME).for_each(|_| _ = member.ok(Command::put(put("b", ""))));
    member.ok(leave(1, 2));
    member.ok(leave(1, 1));
    assert_eq!([longer.end().is_some(), brief.end().is_some()], [false, true]);
    let read = |prefix, steps| {
        member
            .view()
            .range_within(steps, &Range { revision, ..Range::all(KeyRange::prefix(prefix)) })
    };
    assert_eq!(read(b"a", 300).unwrap().unwrap().records, [longer, brief]);
    assert!(read(b"a", 5).is_none() && read(b"b", 5).is_some());
}

#[test]
fn a_key_that_is_created_in_the_revision_of_its_end_counts_the_same_after_a_restart() {
    let outcomes = [false, true].map(|restarts| {
        let mut member = with_sessions();
        member.ok(enter(1, 1, &[("a", WRITE)]));
        let both = vec![TxnOp::DeleteRange(delete(everything())), TxnOp::Put(put("a/1.1", ""))];
        let revision = member.apply(Command::txn(txn(vec![], both, vec![]))).revision;
        if restarts {
            member.restart();
        }
        member.ok(Command::Compact { revision });
        assert_eq!(member.machine.used_bytes(), member.machine.recount_bytes());
        (member.apply(Command::DropTombstones).revision, member.machine.hash())
    });
    assert_eq!(outcomes[0], outcomes[1]);
}

#[test]
fn garbage_that_a_hash_has_read_just_before_its_removal_does_not_count() {
    let mut member = Member::new();
    let record = member.apply(Command::put(put("a", ""))).events.remove(0).record;
    member.ok(Command::delete(delete(one("a"))));
    let revision = member.apply(Command::put(put("b", ""))).revision;
    member.ok(Command::Compact { revision });
    member.scrub_all();
    assert!(!member.machine.history.survives(&record, revision));
}

#[test]
fn a_transaction_is_charged_for_the_places_that_have_ended() {
    let mut member = with_sessions();
    (1..=2_000).for_each(|id| _ = member.ok(enter(1, id, &[("a", WRITE)])));
    let old = Range { revision: member.view().revision(), ..Range::all(everything()) };
    member.ok(Command::delete(delete(everything())));
    let reads = txn(vec![], vec![TxnOp::Range(old); 600], vec![]);
    assert!(member.view().check_txn_cost(10_000, &reads).is_none());
}

#[test]
fn a_batch_stores_the_places_that_exist_when_it_is_finished() {
    let (mut random, mut member, mut unsent) =
        (Random::new(2), with_sessions(), FlatBatch::default());
    for id in 1..1_500 {
        let command = sessions::random_command(&mut random, &member.machine, id);
        let entry =
            CommandEntry { at: Timestamp(0), origin: Origin::default(), command, principal: None };
        member
            .machine
            .apply_unfinished(Position { term: 1, index: 4 + id }, &entry, &mut unsent)
            .unwrap();
        if random.one_in(20) {
            let mut batch = Batch::default();
            member.machine.finish_batch(&mut batch);
            unsent.append(&mut batch);
            member.engine.write_flat(&[std::mem::take(&mut unsent)]).unwrap();
            assert_eq!(Machine::load(&member.engine).unwrap().hash(), member.machine.hash());
        }
    }
}
