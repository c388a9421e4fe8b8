//! Defects of watches.

use holdfast_rules::Change;
use holdfast_rules::watches::{Event, Guarantee, Record, Step, Summary, WatchSpec, Witness};

fn pair(key: &str, create: i64, revision: i64, version: i64) -> Change {
    Change {
        key: key.to_owned(),
        create_revision: create,
        revision,
        deleted: false,
        version,
        value: format!("{key}@{revision}"),
        lease: 0,
    }
}

fn put(key: &str, create: i64, revision: i64, version: i64, before: Option<Change>) -> Event {
    Event { change: pair(key, create, revision, version), prev_kv: before }
}

fn delete(before: Change, revision: i64) -> Event {
    let kv = Change { key: before.key.clone(), revision, deleted: true, ..Change::default() };
    Event { change: kv, prev_kv: Some(before) }
}

/// Revision 4 writes a and c together, 5 deletes a, 6 creates it again, 8 deletes b and c.
fn history() -> Vec<Event> {
    vec![
        put("a", 2, 2, 1, None),
        put("b", 3, 3, 1, None),
        put("a", 2, 4, 2, Some(pair("a", 2, 2, 1))),
        put("c", 4, 4, 1, None),
        delete(pair("a", 2, 4, 2), 5),
        put("a", 6, 6, 1, None),
        put("x", 7, 7, 1, None),
        delete(pair("b", 3, 3, 1), 8),
        delete(pair("c", 4, 4, 1), 8),
        put("a", 6, 9, 2, Some(pair("a", 6, 6, 1))),
    ]
}

fn witness() -> Witness {
    Witness::new(&history()).expect("a history")
}

/// The correct record of a watch from a to c, with one response per revision.
fn good() -> Record {
    let spec =
        WatchSpec { key: "a".into(), range_end: "d".into(), prev_kv: true, ..WatchSpec::default() };
    let matching: Vec<Event> = history().into_iter().filter(|e| spec.wants(e)).collect();
    let mut record = Record::new(spec);
    record.steps.push(Step::Began { from: 1 });
    for revision in matching.chunk_by(|a, b| a.change.revision == b.change.revision) {
        record.steps.push(response(revision));
    }
    record
}

fn response(events: &[Event]) -> Step {
    Step::Events { events: events.to_vec(), fragment: false, compacted: 0 }
}

fn events_of(step: &mut Step) -> &mut Vec<Event> {
    match step {
        Step::Events { events, .. } => events,
        other => panic!("no events: {other:?}"),
    }
}

/// The index of the response with this revision.
fn index_of(record: &Record, revision: i64) -> usize {
    let has_revision = |step: &Step| match step {
        Step::Events { events, .. } => events[0].change.revision == revision,
        _ => false,
    };
    record.steps.iter().position(has_revision).expect("the revision exists")
}

/// Asserts that exactly this guarantee is reported as broken.
#[track_caller]
fn finds(record: &Record, guarantee: Guarantee) {
    match record.check(&witness(), 9) {
        Ok(summary) => panic!("nothing was found: {summary:?}"),
        Err(found) => assert_eq!(found.guarantee, guarantee, "{found}"),
    }
}

#[track_caller]
fn accepts(record: &Record) -> Summary {
    record.check(&witness(), 9).unwrap_or_else(|found| panic!("{found}"))
}

#[test]
fn a_good_record_is_accepted() {
    assert_eq!(accepts(&good()), Summary { events: 9, begun: 1, progress: 0, compacted: 0 });
}

#[test]
fn answers_may_hold_several_revisions_and_several_streams_may_follow_each_other() {
    let mut record = good();
    let second = std::mem::take(events_of(&mut record.steps[2]));
    events_of(&mut record.steps[1]).extend(second);
    record.steps.remove(2);
    let at = index_of(&record, 6);
    record.steps.insert(at, Step::Began { from: 6 });
    record.steps.insert(at + 2, Step::Progress { revision: 7 });
    record.steps.insert(at + 3, Step::Began { from: 8 });
    assert_eq!(accepts(&record), Summary { events: 9, begun: 3, progress: 1, compacted: 0 });
}

#[test]
fn a_key_outside_the_range_breaks_the_filter() {
    let mut record = good();
    let at = index_of(&record, 8);
    record.steps.insert(at, response(&[put("x", 7, 7, 1, None)]));
    finds(&record, Guarantee::Filter);
}

#[test]
fn an_event_of_a_kind_left_out_breaks_the_filter() {
    let mut record = good();
    record.spec.no_delete = true;
    finds(&record, Guarantee::Filter);
    let mut record = good();
    record.spec.no_put = true;
    finds(&record, Guarantee::Filter);
}

#[test]
fn two_answers_in_the_wrong_order() {
    let mut record = good();
    let at = index_of(&record, 5);
    record.steps.swap(at, at + 1);
    finds(&record, Guarantee::Ordered);
}

#[test]
fn events_of_one_revision_in_the_wrong_order() {
    let mut record = good();
    let at = index_of(&record, 8);
    events_of(&mut record.steps[at]).reverse();
    finds(&record, Guarantee::Ordered);
}

#[test]
fn an_answer_that_comes_twice() {
    let mut record = good();
    let at = index_of(&record, 5);
    record.steps.insert(at + 1, record.steps[at].clone());
    finds(&record, Guarantee::Unique);
}

#[test]
fn an_event_that_comes_twice_in_its_answer() {
    let mut record = good();
    let at = index_of(&record, 5);
    let events = events_of(&mut record.steps[at]);
    events.push(events[0].clone());
    finds(&record, Guarantee::Unique);
}

#[test]
fn a_revision_in_two_answers_is_not_atomic() {
    let mut record = good();
    let at = index_of(&record, 4);
    let rest = events_of(&mut record.steps[at]).split_off(1);
    record.steps.insert(at + 1, response(&rest));
    finds(&record, Guarantee::Atomic);
}

#[test]
fn a_revision_in_fragments_is_atomic_unless_progress_comes_between() {
    let mut record = good();
    let at = index_of(&record, 4);
    let rest = events_of(&mut record.steps[at]).split_off(1);
    record.steps.insert(at + 1, response(&rest));
    match &mut record.steps[at] {
        Step::Events { fragment, .. } => *fragment = true,
        other => panic!("{other:?}"),
    }
    accepts(&record);
    let mut cut = record.clone();
    cut.steps.insert(at + 1, Step::Began { from: 4 });
    cut.steps.insert(at + 2, response(&history()[2..4]));
    cut.steps.remove(at + 3);
    accepts(&cut);
    record.steps.insert(at + 1, Step::Progress { revision: 3 });
    finds(&record, Guarantee::Bookmarkable);
}

#[test]
fn progress_that_comes_too_early() {
    let mut record = good();
    let at = index_of(&record, 6);
    record.steps.insert(at, Step::Progress { revision: 6 });
    finds(&record, Guarantee::Bookmarkable);
}

#[test]
fn progress_that_covers_a_lost_event() {
    let mut record = good();
    let at = index_of(&record, 6);
    record.steps[at] = Step::Progress { revision: 6 };
    finds(&record, Guarantee::Reliable);
}

#[test]
fn a_revision_delivered_again_after_its_bookmark() {
    let mut record = good();
    let at = index_of(&record, 6);
    record.steps.insert(at + 1, Step::Progress { revision: 6 });
    record.steps.insert(at + 2, record.steps[at].clone());
    finds(&record, Guarantee::Bookmarkable);
}

#[test]
fn a_gap_where_a_watch_begins_again() {
    let mut record = good();
    let at = index_of(&record, 5);
    record.steps[at] = Step::Began { from: 5 };
    finds(&record, Guarantee::Resumable);
}

#[test]
fn a_watch_that_resumes_and_receives_an_old_event() {
    let mut record = good();
    let at = index_of(&record, 5);
    record.steps.insert(at + 1, Step::Began { from: 6 });
    record.steps.insert(at + 2, record.steps[at].clone());
    finds(&record, Guarantee::Resumable);
}

#[test]
fn an_event_before_the_start() {
    let mut record = good();
    record.steps[0] = Step::Began { from: 3 };
    finds(&record, Guarantee::Resumable);
}

#[test]
fn a_lost_event_in_the_middle_at_the_end_and_in_a_revision() {
    let mut record = good();
    record.steps.remove(index_of(&record, 5));
    finds(&record, Guarantee::Reliable);
    let mut record = good();
    record.steps.pop();
    finds(&record, Guarantee::Reliable);
    let mut record = good();
    let at = index_of(&record, 4);
    events_of(&mut record.steps[at]).pop();
    finds(&record, Guarantee::Reliable);
}

#[test]
fn an_event_that_never_happened() {
    let mut record = good();
    let at = index_of(&record, 8);
    record.steps.insert(at, response(&[put("b", 3, 7, 2, Some(pair("b", 3, 3, 1)))]));
    finds(&record, Guarantee::Reliable);
}

#[test]
fn a_wrong_value() {
    let mut record = good();
    let at = index_of(&record, 9);
    events_of(&mut record.steps[at])[0].change.value = "other".into();
    finds(&record, Guarantee::Reliable);
}

#[test]
fn a_wrong_create_revision() {
    for (revision, create) in [(9, 9), (6, 2)] {
        let mut record = good();
        let at = index_of(&record, revision);
        let pair = &mut events_of(&mut record.steps[at])[0].change;
        pair.create_revision = create;
        finds(&record, Guarantee::IsCreate);
    }
}

#[test]
fn a_wrong_absent_or_unrequested_prev_kv() {
    let mut record = good();
    let at = index_of(&record, 9);
    events_of(&mut record.steps[at])[0].prev_kv = Some(pair("a", 2, 4, 2));
    finds(&record, Guarantee::PrevKv);
    events_of(&mut record.steps[at])[0].prev_kv = None;
    finds(&record, Guarantee::PrevKv);
    match &mut record.steps[at] {
        Step::Events { compacted, .. } => *compacted = 9,
        other => panic!("{other:?}"),
    }
    accepts(&record);
    let mut record = good();
    record.spec.prev_kv = false;
    finds(&record, Guarantee::PrevKv);
}

#[test]
fn compaction_excuses_what_is_before_it_and_nothing_else() {
    let mut record = good();
    let (at, compacted) = (index_of(&record, 5), Step::Compacted { revision: 6 });
    record.steps[at] = compacted;
    record.steps.insert(at + 1, Step::Began { from: 6 });
    accepts(&record);
    let mut lost = record.clone();
    lost.steps.remove(at + 2);
    finds(&lost, Guarantee::Resumable);
    record.steps[at] = Step::Compacted { revision: 5 };
    finds(&record, Guarantee::Reliable);
}

#[test]
fn an_inconsistent_witness_is_rejected() {
    type Defect = fn(&mut Vec<Event>);
    let defects: [(&str, Defect); 7] = [
        ("a lost revision", |h| drop(h.remove(1))),
        ("a revision twice", |h| h.insert(1, h[1].clone())),
        ("revisions in the wrong order", |h| h.swap(5, 6)),
        ("a wrong pair before", |h| h[4].prev_kv = Some(pair("a", 2, 2, 1))),
        ("a delete of nothing", |h| {
            let gone = delete(pair("q", 2, 2, 1), 10);
            h.push(Event { prev_kv: None, ..gone });
        }),
        ("a wrong version", |h| h[9].change.version = 3),
        ("a wrong create revision", |h| h[5].change.create_revision = 2),
    ];
    for (name, defect) in defects {
        let mut history = history();
        defect(&mut history);
        assert!(Witness::new(&history).is_err(), "not found: {name}");
    }
}
