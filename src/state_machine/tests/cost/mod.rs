//! No command costs more than a member counts before it proposes it, and whatever `apply` accepts can be loaded.
//!
//! A machine runs random [`workloads`] of extreme sizes and shapes. For each command, the growth of the store, the bytes for
//! the engine and the peak of the heap are compared with [`Command::cost`]. After each workload, the state is loaded as at
//! a start, a transfer and a restore. Time cannot be asserted, so [`limits`] has the commands that are known to take long.
//!
//! `COST_SEED` replays one seed, and `COST_SEEDS` sets the number of seeds of the long form.

mod accounts;
mod keys;
mod limits;
mod queues;
mod workloads;

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;

use super::applied::coverage;
use super::*;
use crate::alarm::ROW_BYTES;
use holdfast_mvcc::record_bytes;
use holdfast_sled_store::FlatBatch;

/// A place stores its key in its record, its row and its claims.
const STORED_COPIES: u64 = 3;
/// Each of those is in the state, in the batch, and in a buffer that doubles on its way to the engine.
const MEMORY_COPIES: u64 = 4 * STORED_COPIES;
/// A step may add a pair to a response, or an operation may add its reply.
const BYTES_PER_STEP: u64 = 64;
/// The rows that a small write changes, with the longest texts, and the nodes of tables that it splits.
const SMALL_WRITE_BYTES: u64 = 128 << 10;
/// A change of the counted keys copies a few nodes, each of which may have two dozen of the longest keys.
const NODE_KEYS: u64 = 64;
/// An ended place stores a row in the history of locks, whose size is limited.
const PAST_PLACE_BYTES: u64 = 8 << 10;
const HISTORY_BYTES: u64 = 16 << 20;
/// What a loaded state takes for each counted byte, and without any: the history of locks, forced releases and small
/// tables of users.
const LOADED_COPIES: u64 = 6;
const UNCOUNTED_BYTES: u64 = 24 << 20;

/// The extremes of a run.
#[derive(Clone, Copy)]
struct Scale {
    /// The size of one key, name or value.
    max_bytes: usize,
    /// The number of keys, places, users or operations.
    max_count: usize,
    /// The limit on the product of those two.
    total_bytes: usize,
}

struct Run {
    member: Member,
    random: Random,
    scale: Scale,
    /// The caller of all commands, while authentication is enabled.
    user: Option<String>,
    last_id: i64,
    longest_key_bytes: u64,
    /// The kinds of commands that have succeeded.
    kinds: BTreeSet<&'static str>,
}

impl CostSource for Machine {
    fn view(&self) -> View {
        self.store().view()
    }

    fn auth(&self) -> Arc<Auth> {
        self.auth.clone()
    }

    fn machine(&self) -> impl Deref<Target = Machine> {
        self
    }
}

impl Run {
    fn new(seed: u64, scale: Scale) -> Run {
        let (member, random) = (Member::new(), Random::new(seed));
        Run {
            member,
            random,
            scale,
            user: None,
            last_id: 0,
            longest_key_bytes: 0,
            kinds: BTreeSet::new(),
        }
    }

    fn machine(&self) -> &Machine {
        &self.member.machine
    }

    /// A number from 1 to `max`: often one of the two, and otherwise of any magnitude.
    fn up_to(&mut self, max: usize) -> usize {
        let max = max.max(1);
        match self.random.below(4) {
            0 => 1,
            1 => max,
            _ => {
                1 + (self.random.below(max as u64) >> self.random.below(max.ilog2() as u64 + 1))
                    as usize
            }
        }
    }

    /// A number of things, and the most bytes that each may have.
    fn shape(&mut self) -> (usize, usize) {
        let count = self.up_to(self.scale.max_count);
        (count, self.scale.max_bytes.min(self.scale.total_bytes / count))
    }

    /// All texts begin alike, which is the worst case for comparisons.
    fn text(&mut self, max_bytes: usize) -> String {
        "x".repeat(self.up_to(max_bytes))
    }

    /// A text that no other one equals.
    fn name(&mut self, max_bytes: usize) -> String {
        let id = self.id().to_string();
        self.text(max_bytes.saturating_sub(id.len())) + &id
    }

    fn id(&mut self) -> i64 {
        self.last_id += 1;
        self.last_id
    }

    fn apply(&mut self, command: Command) -> Option<Reply> {
        let principal =
            self.user.clone().map(|name| Principal::User { name, auth_revision: u64::MAX });
        self.apply_for(principal, command)
    }

    fn apply_as_server(&mut self, command: Command) -> Option<Reply> {
        self.apply_for(Some(Principal::Server), command)
    }

    /// Applies `command` as the applier does, and checks its cost. `None` if it was rejected, or is too large for the log.
    fn apply_for(&mut self, principal: Option<Principal>, command: Command) -> Option<Reply> {
        let Member { machine, engine, index, at } = &mut self.member;
        let (kind, cost) = (coverage::command(&command), command.cost(principal.as_ref(), machine));
        *index += 1;
        let entry =
            CommandEntry { at: Timestamp(*at), origin: Origin::default(), command, principal };
        let encoded = Some(entry.encode()).filter(|it| CommandEntry::is_decodable(it))?;
        let entry = CommandEntry::decode(*index, &encoded).expect("every member can read it");
        let (used_bytes, reserved_bytes) = (machine.used_bytes(), machine.deletion_bytes());

        let ((outcome, flat), peak_bytes) = heap::peak_of(|| {
            let (mut batch, mut flat) = <(Batch, FlatBatch)>::default();
            let position = Position { term: 1, index: *index };
            let outcome = machine.apply_into(position, &entry, &mut flat).unwrap();
            machine.finish_batch(&mut batch);
            flat.append(&mut batch);
            (outcome, flat)
        });

        let tombstones = outcome.events.iter().map(|it| &it.record).filter(|it| it.is_tombstone());
        let tombstone_bytes: u64 = tombstones.map(record_bytes).sum();
        let count = |is: fn(&&Effect) -> bool| outcome.effects.iter().filter(is).count() as u64;
        let ended = count(|it| matches!(it, Effect::QueueLeft { .. }));
        let granted = count(|it| matches!(it, Effect::QueueHead { .. }));
        let reserved_bytes = if tombstone_bytes + ended + granted > 0 { reserved_bytes } else { 0 };
        let free_bytes =
            SMALL_WRITE_BYTES + reserved_bytes + HISTORY_BYTES.min(ended * PAST_PLACE_BYTES);
        let keys = outcome.events.iter().map(|it| it.record.key().len() as u64);
        self.longest_key_bytes = keys.fold(self.longest_key_bytes, u64::max);
        let node_bytes =
            self.longest_key_bytes * if outcome.events.is_empty() { 1 } else { NODE_KEYS };
        let bytes = cost.entry_bytes.max(cost.growth_bytes) + cost.rebuilt_bytes;
        // Each put may create a place, and a command one more row.
        let row_bytes = ROW_BYTES * (outcome.events.len() as u64 + 1);
        // A receipt needs no room, because a full store applies its write without it.
        let is_numbered = matches!(entry.command, Command::Write(Write { number: Some(_), .. }));
        let row_bytes = row_bytes + if is_numbered { cost.rebuilt_bytes } else { 0 };
        // The buffer that doubles takes up to twice the memory that is kept free, but touches no more.
        let step_bytes = cost.steps * BYTES_PER_STEP;
        for (what, measured, counted) in [
            (
                "the store",
                machine.used_bytes().saturating_sub(used_bytes),
                cost.growth_bytes + tombstone_bytes + row_bytes,
            ),
            (
                "the engine",
                flat.len_bytes() as u64,
                STORED_COPIES * bytes + tombstone_bytes + step_bytes + free_bytes,
            ),
            (
                "memory",
                peak_bytes,
                MEMORY_COPIES * bytes + step_bytes + node_bytes + 2 * free_bytes,
            ),
        ] {
            assert!(
                measured <= counted,
                "{kind} takes {measured} bytes in {what}, but {counted} are allowed for {cost:?}"
            );
        }

        engine.write_flat(&[flat]).unwrap();
        self.kinds.extend(outcome.reply.is_ok().then_some(kind));
        outcome.reply.ok()
    }

    fn check_loading(&self) {
        let (machine, mut other) = (self.machine(), Member::new());
        let (started, hash) =
            (Machine::load(&self.member.engine).expect("a start"), machine.hash());
        assert_eq!((started.hash(), started.used_bytes()), (hash, machine.used_bytes()));
        assert_eq!(started.deletion_bytes(), machine.deletion_bytes());
        let (loaded_bytes, used_bytes) = (heap::bytes_of(started), machine.used_bytes());
        assert!(
            loaded_bytes <= LOADED_COPIES * used_bytes + UNCOUNTED_BYTES,
            "{loaded_bytes} for {used_bytes}"
        );

        for chunk in machine.image() {
            let bytes: usize = chunk.iter().map(|(key, value)| key.len() + value.len()).sum();
            assert!(
                bytes < holdfast_base::encoding::MAX_VALUE_BYTES,
                "a chunk fits into a message and into a block of a backup"
            );
        }
        other.install(machine.image());
        assert_eq!(other.machine.hash(), hash, "a transfer");
        other.install_backup_of(&self.member);
        assert_eq!(other.machine.live_keys(), machine.live_keys(), "a restore");
    }
}

/// Returns the kinds of commands that have succeeded.
fn check(seed: u64, scale: Scale) -> BTreeSet<&'static str> {
    println!("COST_SEED={seed}");
    let mut run = Run::new(seed, scale);
    workloads::run_all(&mut run);
    run.kinds
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|it| it.parse().expect("a number"))
}

#[test]
fn no_command_costs_more_than_is_counted() {
    let scale = Scale { max_bytes: 512 << 10, max_count: 100, total_bytes: 1 << 20 };
    if let Some(seed) = number("COST_SEED") {
        return drop(check(seed, scale));
    }
    let kinds = BTreeSet::from_iter((1..=6).flat_map(|seed| check(seed, scale)));
    let unused = Vec::from_iter(coverage::COMMANDS.iter().filter(|it| !kinds.contains(*it)));
    assert!(unused.is_empty(), "add these to a workload in tests/cost: {unused:?}");
}

#[test]
#[ignore = "long"]
fn no_command_of_the_largest_size_costs_more_than_is_counted() {
    let seeds = number("COST_SEED").map_or(1..=number("COST_SEEDS").unwrap_or(1), |it| it..=it);
    for seed in seeds {
        // The default of `--max-request-bytes` and its maximum, for a key and a value together.
        let max_bytes = if seed % 4 == 0 { 16 << 20 } else { 768 << 10 };
        check(seed, Scale { max_bytes, max_count: 2_000, total_bytes: 16 << 20 });
    }
}
