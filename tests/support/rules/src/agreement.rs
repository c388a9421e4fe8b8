//! All members report the same history and the same hash of it.

use std::fmt::Debug;

/// A response of HashKV: the hash, and the compaction revision at which the hashed history starts.
pub type KvHash = (u32, i64);

/// Compares the changes or events that `member` reports with those of the witness.
///
/// # Errors
///
/// The first difference.
pub fn check_history<T: PartialEq + Debug>(
    member: usize,
    reported: &[T],
    witnessed: &[T],
) -> Result<(), String> {
    let equal = reported.iter().zip(witnessed).take_while(|(a, b)| a == b).count();
    match (reported.get(equal), witnessed.get(equal)) {
        (None, None) => Ok(()),
        (reported, witnessed) => {
            Err(format!("member {member} reports {reported:?} where {witnessed:?} was witnessed"))
        }
    }
}

/// Whether two hashes of one revision prove a divergence. Those with different compaction revisions never do.
pub fn hashes_diverge(hashes: impl IntoIterator<Item = KvHash>) -> bool {
    let hashes: Vec<KvHash> = hashes.into_iter().collect();
    hashes.iter().any(|a| hashes.iter().any(|b| a.1 == b.1 && a.0 != b.0))
}
