//! Many or large keys, and the short commands that refer to them.

use super::*;

struct Keys {
    prefix: String,
    count: usize,
    max_bytes: usize,
    lease: LeaseId,
    /// The first key that the present command has not put. No transaction may put a key twice.
    next: usize,
}

pub fn run(run: &mut Run) {
    let (count, max_bytes) = run.shape();
    let (prefix, lease) = (run.name(max_bytes), LeaseId(run.id()));
    let mut keys = Keys { prefix, count, max_bytes, lease, next: 0 };
    run.apply(grant(lease.0, 60));
    let value = run.text(max_bytes);
    for number in 0..count {
        run.apply(Command::put(put_on(&keys.name(number), &value, lease.0)));
    }
    for kind in 0..20 {
        keys.next = 0;
        let write = match kind % 4 {
            0 => KvWrite::Put(keys.put(run)),
            1 => KvWrite::Txn(keys.txn(run, count, 3)),
            2 => KvWrite::DeleteRange(keys.delete(run)),
            _ => KvWrite::DeleteData(keys.delete(run)),
        };
        let command = wrapped(run, write, kind / 4, lease);
        run.apply(command);
    }
    run.apply(Command::LeaseRenew { ids: vec![lease] });
    let end = [
        Command::revoke(lease),
        endings::call(Command::revoke(lease)),
        endings::call(crash(lease)),
        Command::Tick,
    ];
    let end = run.random.pick(&end);
    run.apply(end);
}

/// `op` in one of the five stored forms of a write.
fn wrapped(run: &mut Run, op: KvWrite, form: usize, lease: LeaseId) -> Command {
    let (client, write) = (run.text(64), Write::new(op));
    Command::Write(match form {
        0 => write,
        1 => Write { fences: vec![held_lock(run)], ..write },
        2 => Write { client, ..write },
        3 => Write { shared_fences: vec![held_lock(run)], client, ..write },
        _ => {
            let id = run.id();
            Write {
                number: Some(receipts::number(lease.0, id as u64, id as u16, &write.op)),
                ..write
            }
        }
    })
}

fn held_lock(run: &mut Run) -> Fence {
    let (name, lease) = (key(&run.name(16)), LeaseId(run.id()));
    run.apply_as_server(Command::grant(lease, 60));
    run.apply_as_server(Command::Join(Join::new(name.clone(), lease)));
    let holder = run.machine().queue_head(&name).expect("the lock was free");
    Fence { name, token: holder.create_revision() }
}

impl Keys {
    fn name(&self, number: usize) -> String {
        format!("{}-{number:05}", self.prefix)
    }

    fn range(&self, run: &mut Run) -> KeyRange {
        match run.random.below(4) {
            0 => KeyRange::One(key(&self.name(0))),
            1 => KeyRange::From(key("x")),
            _ => KeyRange::prefix(self.prefix.as_bytes()),
        }
    }

    /// Mostly one that copies a stored value. Some create a place in a queue.
    fn put(&mut self, run: &mut Run) -> Put {
        let (name, prev_kv) = (self.name(self.next), run.random.one_in(2));
        self.next += 1;
        let exists = run.member.view().get(name.as_bytes()).is_some();
        match run.random.below(8) {
            0 => {
                Put { key: queue_key(name.as_bytes(), self.lease), ..put_on("", "", self.lease.0) }
            }
            2.. if exists => Put { value: None, prev_kv, ..put_on(&name, "", self.lease.0) },
            _ => Put { prev_kv, ..put(&name, &run.text(self.max_bytes)) },
        }
    }

    /// Mostly of the last keys, so that others stay for the next commands.
    fn delete(&self, run: &mut Run) -> DeleteRange {
        let (first, end) = (self.count - run.up_to(self.count / 2), self.count);
        let range = KeyRange::Span {
            start: key(&self.name(first.max(self.next))),
            end: key(&self.name(end)),
        };
        DeleteRange { range, prev_kv: run.random.one_in(2) }
    }

    /// Has about `operations`, in at most `depth` levels.
    fn txn(&mut self, run: &mut Run, operations: usize, depth: usize) -> Txn {
        let (width, reads) = (run.up_to(operations), run.random.one_in(2));
        let success = Vec::from_iter((0..width).map(|_| match run.random.below(8) {
            _ if depth > 0 && operations / width > 1 => {
                TxnOp::Txn(self.txn(run, operations / width, depth - 1))
            }
            0..=3 if reads => TxnOp::Range(Range {
                range: self.range(run),
                revision: 0,
                ..random_query(&mut run.random)
            }),
            4 if reads => TxnOp::DeleteRange(self.delete(run)),
            _ => TxnOp::Put(self.put(run)),
        }));
        let (range, target) =
            (self.range(run), CompareTarget::Value(key(&run.text(self.max_bytes))));
        let compares = vec![Compare { range, result: CompareResult::NotEqual, target }];
        match run.random.below(3) {
            0 => txn(compares, success.clone(), success),
            _ => txn(Vec::new(), success, Vec::new()),
        }
    }
}
