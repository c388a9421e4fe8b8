//! The public paths of earlier releases whose items have moved or have other names.
//!
//! Each module here is re-exported by its namesake in `released_paths.rs`. The server uses none of them.

pub mod api {
    pub use crate::api::etcd::{
        auth, cluster, convert, election, fence, header, kv, lease, lock, maintenance,
        range_stream, watch,
    };
    pub use crate::api::grpc::{connection, dispatch, gate, grant_tracker, health, status};
    pub use crate::api::holdfast::{elections, locks, upgrade};
    pub use crate::api::http::cors;

    pub mod calls {
        pub use crate::api::metrics::calls::{CallMetrics as Calls, *};
    }
}

pub mod http {
    pub use crate::api::http::routes::*;
}

pub mod metrics {
    pub use crate::api::metrics::page::*;
}

pub mod machine {
    pub use crate::machine::{CommandEntry as Entry, KvWrite as FencedWrite};
}

pub mod applier {
    pub use crate::raft::applier::Observed as Applied;
}

pub mod concurrency {
    pub use crate::concurrency::QueueServices as Queues;

    pub mod server {
        pub use crate::concurrency::leader::{QueuedKey as Place, *};
    }

    pub mod client {
        use bytes::Bytes;
        use tokio::sync::oneshot;
        use tokio::time::Instant;

        pub use crate::concurrency::call::*;
        use crate::concurrency::request::{self, IfTaken, Kind, Terms};
        pub use crate::concurrency::request::{ConnectionLifetime, JoinInfo, SESSION_TTL_SECONDS};
        use crate::node::Caller;
        use crate::types::LeaseId;

        #[derive(Debug)]
        pub struct Request {
            pub caller: Caller,
            pub name: Bytes,
            pub lease: LeaseId,
            pub value: Bytes,
            pub rewrite: bool,
            pub client: String,
            pub until: Option<Instant>,
            pub renew_while: Option<ConnectionLifetime>,
            pub options: Option<HoldfastOptions>,
        }

        #[derive(Debug)]
        pub struct HoldfastOptions {
            pub owner: String,
            pub ttl_seconds: i64,
            pub hold: String,
            pub only_if_free: bool,
            pub renew: bool,
            pub joined: Option<oneshot::Sender<JoinInfo>>,
        }

        impl From<Request> for request::Request {
            fn from(request: Request) -> request::Request {
                let Request {
                    caller,
                    name,
                    lease,
                    value,
                    rewrite,
                    client,
                    until,
                    renew_while,
                    options,
                } = request;
                let kind = match options {
                    None if rewrite => Kind::EtcdCampaign { value, renew_while },
                    None => Kind::EtcdLock { renew_while },
                    Some(HoldfastOptions {
                        owner,
                        ttl_seconds,
                        hold,
                        only_if_free,
                        renew,
                        joined,
                    }) => {
                        let waiting = joined.map_or(IfTaken::Wait, IfTaken::Report);
                        let if_taken = if only_if_free { IfTaken::GiveUp } else { waiting };
                        let terms = Terms { owner, ttl_seconds, if_taken };
                        match (rewrite, renew) {
                            (true, _) => Kind::Campaign { terms, value, keep_place: false },
                            (false, true) => Kind::Hold { terms, keep_place: false },
                            (false, false) => Kind::Acquire { terms, hold },
                        }
                    }
                };
                request::Request {
                    caller,
                    name,
                    lease,
                    client,
                    until,
                    kind,
                    memory: Default::default(),
                }
            }
        }
    }
}
