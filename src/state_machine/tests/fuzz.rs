//! Damaged entries and stores are refused or decoded as something else, without a panic.

use super::*;
use holdfast_base::fuzz::{below, mutations, pick};

/// A member that has applied some random entries.
fn member(seed: u64) -> Member {
    let mut random = Random::new(seed);
    let mut member = Member::new();
    for _ in 0..150 {
        let at = Timestamp(member.at + random.below(800));
        member.apply_entry(&CommandEntry { at, ..random_entry(&mut random) });
    }
    member
}

#[test]
fn a_damaged_entry_is_refused_or_applied() {
    let mut random = Random::new(1);
    let valid: Vec<Vec<u8>> =
        (0..400).map(|_| random_entry(&mut random).encode().to_vec()).collect();
    let mut applied = member(2);
    let mut understood = 0;
    mutations(&valid, |bytes, _| {
        let Ok(entry) = CommandEntry::decode(1, bytes) else { return };
        assert_eq!(CommandEntry::decode(1, &entry.encode()).unwrap(), entry);
        understood += 1;
        // In production, a checksum protects the entry, and its command was checked before the proposal. So
        // a fault is acceptable here, and the machine is not used afterwards.
        let position = Position { term: 1, index: applied.index + 1 };
        let mut batch = Batch::default();
        match applied.machine.apply(position, &entry, &mut batch) {
            Ok(_) => {
                applied.index += 1;
                applied.engine.apply(batch).unwrap();
            }
            Err(_) => applied = member(2),
        }
    });
    assert!(understood > 0, "nothing got past the decoder");
}

#[test]
fn a_damaged_store_is_refused_or_loaded() {
    let mut pairs = Vec::new();
    for chunk in member(3).machine.image() {
        pairs.extend(chunk);
    }
    let valid: Vec<Vec<u8>> = pairs.iter().map(|(_, value)| value.clone()).collect();
    mutations(&valid, |bytes, rng| {
        let mut engine = Memory::new();
        let mut batch = Batch::default();
        let damaged = below(pairs.len(), rng);
        for (number, (key, value)) in pairs.iter().enumerate() {
            match number == damaged {
                // A damaged value at its own key or at another one, or a damaged key.
                true if below(10, rng) > 0 => batch.put(key.clone(), bytes),
                true => batch.put(
                    pick(&pairs, rng).0[..1].iter().chain(bytes).copied().collect::<Vec<_>>(),
                    bytes,
                ),
                false => batch.put(key.clone(), value.clone()),
            }
        }
        engine.apply(batch).unwrap();
        if let Ok(machine) = Machine::load(&engine) {
            machine.store().view().range(&Range::all(everything())).unwrap();
        }
    });
}
