//! Drift: differences between a member's settings and its cluster, which do no harm until a restart or a replacement.
//!
//! [`compare`] finds those that follow from the settings, and [`dialing`] those that only a new connection shows.
//! `holdfast check` and the running member both use them. No finding affects what a member does in its cluster.

mod compare;
mod dialing;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

pub use compare::{ClusterFacts, Expectations};
pub use dialing::{fetch_members, ping_anew};

use crate::auth::AuthState;
use crate::membership::contacts::Contacts;
use holdfast_base::sync::locked;
use holdfast_base::types::MemberId;
use holdfast_raft::replica::Replica;

/// One finding. Its text names no address, because callers without a login can read it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Drift {
    #[error(
        "initial-advertise-peer-urls differs from the peer URLs that the cluster has stored: correct the setting, or \
         the stored ones with `holdfast member update`"
    )]
    PeerUrls { stored: Vec<String> },
    #[error(
        "new connections to {name} fail at its stored peer URL, so a restart can cost the quorum: check the URL in \
         `holdfast member list`, the network and the certificates"
    )]
    Unreachable { name: String, reason: String },
    #[error(
        "initial-cluster does not list the present members, so a replacement may fail to join: correct it, and \
         restart the member"
    )]
    InitialCluster { present: String },
    #[error(
        "the certificate for clients is from a CA that the ca.crt next to it lacks, so clients would refuse it: \
         copy one from `holdfast init --renew`, or add its CA to ca.crt of clients and members"
    )]
    ForeignAuthority,
    #[error(
        "authentication is off although the settings have a password for root, so anyone can use the cluster: run \
         `holdfast auth enable`"
    )]
    LoginsOff,
}

impl Drift {
    /// All values of [`Drift::kind`].
    pub const KINDS: [&str; 5] =
        ["peer_urls", "unreachable", "initial_cluster", "foreign_authority", "logins_off"];

    /// The label in metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Drift::PeerUrls { .. } => "peer_urls",
            Drift::Unreachable { .. } => "unreachable",
            Drift::InitialCluster { .. } => "initial_cluster",
            Drift::ForeignAuthority => "foreign_authority",
            Drift::LoginsOff => "logins_off",
        }
    }

    /// The text with addresses, for the log and for `check`.
    pub fn detailed(&self) -> String {
        match self {
            Drift::PeerUrls { stored } => format!("{self} (stored: {})", stored.join(",")),
            Drift::Unreachable { reason, .. } => format!("{self} ({reason})"),
            Drift::InitialCluster { present } => format!("{self} (present: {present})"),
            Drift::ForeignAuthority | Drift::LoginsOff => self.to_string(),
        }
    }
}

/// Finds this member's [`Drift`].
pub struct DriftCheck {
    replica: Arc<Replica>,
    contacts: Arc<Contacts>,
    auth: Arc<AuthState>,
    expectations: OnceLock<Expectations>,
    has_foreign_certificate: AtomicBool,
    probes: Mutex<BTreeMap<MemberId, dialing::Probe>>,
}

impl DriftCheck {
    pub fn new(replica: Arc<Replica>, contacts: Arc<Contacts>, auth: Arc<AuthState>) -> DriftCheck {
        DriftCheck {
            replica,
            contacts,
            auth,
            expectations: Default::default(),
            has_foreign_certificate: Default::default(),
            probes: Default::default(),
        }
    }

    /// Sets what [`DriftCheck::drift`] compares the cluster with. Only the first call counts.
    pub fn set_expectations(&self, expectations: Expectations) {
        self.expectations.get_or_init(|| expectations);
    }

    pub fn set_foreign_certificate(&self, is_foreign: bool) {
        self.has_foreign_certificate.store(is_foreign, Ordering::Relaxed);
    }

    /// As of the newest entry applied here.
    pub fn cluster_facts(&self) -> ClusterFacts {
        let members = self.replica.members();
        // A new cluster turns logins on before any member publishes its client URLs.
        let has_served = members.iter().any(|member| !member.client_urls.is_empty());
        let is_open = has_served && !self.auth.is_enabled();
        ClusterFacts { cluster_id: self.replica.identity.cluster_id, members, is_open }
    }

    /// The present findings.
    pub fn drift(&self) -> Vec<Drift> {
        let facts = self.cluster_facts();
        let mut found = match self.expectations.get() {
            Some(expected) => expected.compare(self.replica.identity.member_id, &facts),
            None => Vec::new(),
        };
        let is_foreign = self.has_foreign_certificate.load(Ordering::Relaxed);
        found.extend(is_foreign.then_some(Drift::ForeignAuthority));
        for member in &facts.members {
            let contact = self.contacts.since(member.id);
            let probes = locked(&self.probes);
            let probe = probes.get(&member.id).filter(|probe| probe.applies(member, contact));
            found.extend(probe.and_then(dialing::Probe::finding));
        }
        found
    }
}
