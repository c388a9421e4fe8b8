//! The operator's setting for etcd's Lock service.

/// Which keys Unlock deletes: `--holdfast-unlock`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UnlockRule {
    /// Only the keys of places in queues.
    #[default]
    Strict,
    /// Any key.
    Etcd,
}
