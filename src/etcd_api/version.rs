//! The release of etcd that a member reports.

/// The etcd release whose API this implements. Clients use it to determine the available features.
pub const ETCD_VERSION: &str = "3.7.0";

/// The major and minor version of [`ETCD_VERSION`], in the format of etcd's cluster version.
pub fn cluster_version() -> &'static str {
    ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(minor, _)| minor)
}
