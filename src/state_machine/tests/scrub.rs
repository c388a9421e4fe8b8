//! The physical removal of compacted history.

use crate::Command;
use crate::testing::{Member, put};
use holdfast_sled_store::Batch;

#[test]
fn compacted_records_are_pending_until_they_are_removed() {
    let mut member = Member::new();
    member.ok(Command::put(put("k", "v")));
    for _ in 0..2 {
        (0..10).for_each(|_| _ = member.ok(Command::put(put("k", "v"))));
        let used_bytes = member.machine.used_bytes();
        member.ok(Command::Compact { revision: member.machine.history.published() });
        let machine = &mut member.machine;
        let freed_bytes = used_bytes - machine.used_bytes();
        assert_eq!(machine.pending_removal_bytes(), freed_bytes);
        let pin = machine.history.pin();
        assert!(machine.scrub(6, &mut Batch::default()));
        assert_eq!(machine.pending_removal_bytes(), freed_bytes);
        drop(pin);
        assert!(machine.scrub(6, &mut Batch::default()));
        assert_eq!(machine.pending_removal_bytes(), freed_bytes / 2);
        assert!(!machine.scrub(100, &mut Batch::default()));
        assert_eq!(machine.pending_removal_bytes(), 0);
    }
}
