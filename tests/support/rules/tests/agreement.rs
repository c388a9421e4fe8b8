//! Members that diverge.

use holdfast_rules::agreement::{check_history, hashes_diverge};

#[test]
fn a_shorter_longer_or_different_history_is_found() {
    assert_eq!(check_history(1, &[2, 3], &[2, 3]), Ok(()));
    for reported in [&[2][..], &[2, 3, 4], &[2, 4]] {
        assert!(check_history(1, reported, &[2, 3]).is_err(), "{reported:?}");
    }
}

#[test]
fn only_hashes_with_the_same_compaction_revision_are_compared() {
    assert!(!hashes_diverge([(7, 1), (8, 2), (8, 2)]));
    assert!(hashes_diverge([(7, 1), (8, 2), (9, 2)]));
}
