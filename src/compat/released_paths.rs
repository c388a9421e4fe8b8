//! The items of the inner crates that releases have made public, each by name, so that nothing else becomes public.
//!
//! The server uses the inner crates directly, so a new item needs no line here.

pub mod api {
    pub use holdfast_service::api::{
        Api, ClientServices, ETCD_VERSION, Options, cluster_version, grpc_timeout,
    };

    #[doc(hidden)]
    pub use crate::compat::former_paths::api::*;

    pub mod etcd {

        pub mod auth {
            pub use holdfast_service::api::etcd::auth::AuthService;
        }

        pub mod cluster {
            pub use holdfast_service::api::etcd::cluster::ClusterService;
        }

        pub mod convert {
            pub use holdfast_service::api::etcd::convert::{
                AlarmOperation, alarm, alarm_name, alarm_response, check_size, delete_range,
                delete_range_response, is_serializable, key_value, lease_time_to_live_response,
                lease_ttl_seconds, members, peer_urls, put, put_response, range, range_response,
                range_stream, range_stream_response, txn, txn_response,
            };
        }

        pub mod election {
            pub use holdfast_service::api::etcd::election::ElectionService;
        }

        pub mod fence {
            pub use holdfast_service::api::etcd::fence::{from_metadata, guard};
        }

        pub mod header {
            pub use holdfast_service::api::etcd::header::{
                at, current, inside_txn, without_revision,
            };
        }

        pub mod kv {
            pub use holdfast_service::api::etcd::kv::KvService;
        }

        pub mod lease {
            pub use holdfast_service::api::etcd::lease::LeaseService;
        }

        pub mod lock {
            pub use holdfast_service::api::etcd::lock::LockService;
        }

        pub mod maintenance {
            pub use holdfast_service::api::etcd::maintenance::MaintenanceService;
        }

        pub mod range_stream {
            pub use holdfast_service::api::etcd::range_stream::{responses, sorted};
        }

        pub mod watch {
            pub use holdfast_service::api::etcd::watch::{
                Authorize, Responses, WaitForToken, WatchService,
            };
        }
    }

    pub mod grpc {

        pub mod connection {
            pub use holdfast_service::api::grpc::connection::{Connection, RoundTrip, Tracked};
        }

        pub mod dispatch {
            pub use holdfast_service::api::grpc::dispatch::{
                Dispatch, GatedCall, ResponseBody, ResponseFuture, Services,
            };
        }

        pub mod gate {
            pub use holdfast_service::api::grpc::gate::{
                CountedResponse, Gate, GateFuture, GateState, unknown,
            };
        }

        pub mod grant_tracker {
            pub use holdfast_service::api::grpc::grant_tracker::{GrantTracker, MARK_HEADER};
        }

        pub mod health {
            pub use holdfast_service::api::grpc::health::HealthService;
        }

        pub mod status {
            pub use holdfast_service::api::grpc::status::{
                LockRefusal, Refusal, alarm_text, as_unknown, disk_error_text,
                downgrade_not_enabled, from_enter_failure, from_stream_error, from_watch_failure,
                holdfast_status, invalid_downgrade_target, json_too_large,
                malformed_downgrade_target, malformed_fence, malformed_json, malformed_timeout,
                mismatched_reply, only_post, too_large_to_send, too_many_fences,
                translate_tonic_error, unknown_alarm, unknown_alarm_action,
                unknown_downgrade_action, unknown_health_service, unknown_json_path, unknown_lease,
                unknown_path,
            };
        }
    }

    pub mod holdfast {

        pub mod elections {
            pub use holdfast_service::api::holdfast::elections::ElectionsService;
        }

        pub mod locks {
            pub use holdfast_service::api::holdfast::locks::LocksService;
        }

        pub mod upgrade {
            pub use holdfast_service::api::holdfast::upgrade::UpgradeService;
        }
    }

    pub mod http {

        #[doc(hidden)]
        pub use crate::compat::former_paths::http::*;

        pub mod cors {
            pub use holdfast_service::api::http::cors::{Origins, allow};
        }

        pub mod routes {
            pub use holdfast_service::api::http::routes::{metrics_route, probes, routes};
        }
    }

    pub mod metrics {

        #[doc(hidden)]
        pub use crate::compat::former_paths::metrics::*;

        pub mod calls {
            pub use holdfast_service::api::metrics::calls::{
                Call, CallMetrics, MessageCounts, MessageScanner, ReceiveCounter, RpcKind,
                grpc_code, grpc_timeout, timeout,
            };
        }

        pub mod page {
            pub use holdfast_service::api::metrics::page::page;
        }
    }
}

pub mod backup {

    pub mod archive {
        pub use holdfast_member::backup::archive::{Archive, ArchiveError};
    }

    pub mod bolt {
        pub use holdfast_member::backup::bolt::{Bolt, BoltError, Plan, Writer};
    }

    pub mod compare {
        pub use holdfast_member::backup::compare::{
            CompareError, Comparison, Counts, Difference, compare,
        };
    }

    pub mod etcd {
        pub use holdfast_member::backup::etcd::{Encoder, EtcdError, EtcdFile, file_bytes};
    }

    pub mod force_new_cluster {
        pub use holdfast_member::backup::force_new_cluster::{ForceError, complete, force};
    }

    pub mod format {
        pub use holdfast_member::backup::format::{
            BLOCK_HEADER_BYTES, Encoder, FORMAT, HASH_BYTES, HEAD_BYTES, Header, MAGIC,
            MAX_BLOCK_BYTES, SavedMember, SizeCounter, block_checksum, decode_pairs, encode_header,
            encode_pairs, head_checksum, may_have_hash, payload_bytes,
        };
    }

    pub mod new_cluster {
        pub use holdfast_member::backup::new_cluster::{
            DEFAULT_BUMP_REVISION, NewMember, RestoredMember, finish,
        };
    }

    pub mod offline {
        pub use holdfast_member::backup::offline::{SaveError, Saved, remove_abandoned, save};
    }

    pub mod reader {
        pub use holdfast_member::backup::reader::{ReadError, Reader, open};
    }

    pub mod restore {
        pub use holdfast_member::backup::restore::{
            Contents, RestoreError, Restored, check, inspect, restore,
        };
    }

    pub mod save {
        pub use holdfast_member::backup::save::{
            ETCD_FORMAT_SINCE, MAX_CONCURRENT_SAVES, Piece, SnapshotStreamer,
        };
    }

    pub mod summary {
        pub use holdfast_member::backup::summary::{Pairs, StateSummary, Summarizer};
    }
}

pub mod clock {
    pub use holdfast_state::clock::{
        Clock, Entropy, ManualClock, SeededEntropy, SystemClock, SystemEntropy,
        time_to_aligned_tick,
    };
}

pub mod concurrency {
    pub use holdfast_member::concurrency::QueueServices;

    #[doc(hidden)]
    pub use crate::compat::former_paths::concurrency::*;

    pub mod call {
        pub use holdfast_member::concurrency::call::{
            EnterFailure, GrantUndo, Granted, enter, proclaim, unlock,
        };
    }

    pub mod election {
        pub use holdfast_member::concurrency::election::{
            ElectionState, Observer, is_attached, leader,
        };
    }

    pub mod hold {
        pub use holdfast_member::concurrency::hold::{
            Cause, FromClient, Loss, MAX_QUEUED_MESSAGES, Open, ToClient, run,
        };
    }

    pub mod leader {
        pub use holdfast_member::concurrency::leader::{QueuedKey, WaitResult, wait};
    }

    pub mod locks {
        pub use holdfast_member::concurrency::locks::{
            LockList, LockState, LockWatch, MAX_WAITERS_SHOWN, NotGranted, ReleaseHoldResult,
            ReleaseRequestResult, ReleaseResult, Scope, TokenStatus, Wait, WatchFailure, acquire,
            busy, check, get, list, release, release_hold, request_release,
        };
    }

    pub mod peer_service {
        pub use holdfast_member::concurrency::peer_service::QueueService;
    }

    pub mod request {
        pub use holdfast_member::concurrency::request::{
            ConnectionLifetime, IfTaken, JoinInfo, Kind, Request, SESSION_TTL_SECONDS, Terms,
        };
    }

    pub mod rules {
        pub use holdfast_member::concurrency::rules::{Lease0, Rules, ServerLeases, UnlockRule};
    }
}

pub mod config {
    pub use holdfast_service::config::{
        Address, CommandLine, Config, ConfigError, Discovery, ENVIRONMENT_HELP,
        InitialClusterState, InvokedAs, ListenUrl, MemberArgs, MetricsKind, Registry, ServerArgs,
        SrvRecords, Tls, UrlError, cluster_id, command_line, go_duration, listed_members,
        member_id, one_line,
    };
}

pub mod dial {
    pub use holdfast_replication::dial::{
        Dial, DialFuture, Stream, Tcp, WatchedDial, host, is_secure,
    };
}

pub mod machine {
    pub use holdfast_state::machine::{
        Access, Alarm, AlarmAction, AlarmKind, AlarmKinds, Auth, AuthChange, AuthRejection,
        Candidacy, Changes, Claim, ClusterVersion, Command, CommandEntry, Compare, CompareResult,
        CompareTarget, DIGEST_VERSION, DeleteRange, DeleteReply, Digest, Effect, End, Enqueue,
        Enqueued, Enter, Event, ExpiredLease, Fault, Fence, Fenced, Force, ForcedRelease,
        GROUPS_SINCE, HISTORY_SINCE, HashKv, HeldPlace, Image, Join, JoinKind, JoinWithClaim,
        KvWrite, Lease, LeaseTable, LeasedKeys, MAX_SESSION_PLACES, MAX_TXN_DEPTH, MAX_VALUE_BYTES,
        Machine, NEVER_COMPACTED, Note, Operation, Origin, Outcome, PAGE_BYTES, Page, Pages,
        PagesEnd, Pair, PasswordHash, PastPlace, Permission, PermissionKind, PlaceInfo, PlaceRole,
        Position, Principal, Proclaim, PublishedMember, Put, PutReply, QueueKey, QueueSize,
        RECORD_OVERHEAD_BYTES, ROOT, Range, RangeReply, Record, RecordParts, Registration,
        Rejection, Relax, Release, ReleaseFrom, ReleaseHold, ReleaseRequest, Releaser, Reply,
        RequestRelease, RequestStanding, RequestState, RequestSummary, RestoreRebase, Right,
        SESSIONS_SINCE, Session, SessionAction, SessionCommand, SessionRejection, Share, SortOrder,
        SortTarget, StateMeta, StatePart, Store, Taker, Txn, TxnOp, TxnOpReply, TxnReply, View,
        Want, WriteFrom, names_lease, names_request, queue_key, queue_name, queue_range,
    };

    #[doc(hidden)]
    pub use crate::compat::former_paths::machine::*;

    pub mod schema {
        pub use holdfast_state::machine::schema::{
            ALARM_PREFIX, AUTH_KEY, CLAIMS_PREFIX, FORCED_PREFIX, LEASE_PREFIX, MEMBER_PREFIX,
            META_KEY, PAST_PREFIX, PLACE_PREFIX, RAFT_PREFIX, RECORD_PREFIX, RETIRED_PREFIX,
            ROLE_PREFIX, SESSION_PREFIX, Subject, USER_PREFIX, alarm, alarm_key, claims_key,
            forced_key, forced_number, lease_id, lease_key, member_id, member_key, name, past_key,
            past_number, place_key, record_key, record_revision, retired_id, retired_key, role_key,
            session_key, session_lease, subject, user_key,
        };
    }
}

pub mod metrics {
    pub use holdfast_state::metrics::{
        APPLY_BOUNDS_US, Attempts, CALL_BOUNDS_US, CONTENT_TYPE, Counter, DEFRAG_BOUNDS_US,
        DISK_BOUNDS_US, Gauge, GaugeGuard, HASH_BOUNDS_US, Histogram, Kind, LOCK_BOUNDS_US, Page,
        Process, ROUND_TRIP_BOUNDS_US, SNAPSHOT_BOUNDS_US, anonymous_memory_bytes,
        memory_limit_bytes, request_memory_return, return_expired_memory, return_unused_memory,
        use_huge_pages,
    };
}

pub mod node {
    pub use holdfast_member::node::{
        Answer, Applied, AuthSettings, AutoCompaction, BecameFirst, Caller, CertificateExpiry,
        Change, ChangeFailure, ChangeRefusal, ChangeRules, Changed, Credentials, DataDir,
        DiskSpace, DiskState, Failure, Faults, ForwardService, Header, Identity,
        IntroductionService, Jwt, JwtError, JwtOptions, LeaseInfo, Limits, LockCounts, LockMeters,
        LockQuery, LoginFailure, Member, MembersService, Meters, MoveFailure, Node, NodeStats,
        PasswordFailure, PlaceState, Platform, QueueFront, QueuePosition, Renewal, Role,
        RunningMember, Settings, Sizes, StartError, Status, Support, Survey, SurveyPosition,
        SurveyQuery, Waiter, Waiters, data_memory_limit, jwt_methods, process_memory_limit,
        until_true,
    };

    pub mod bootstrap {
        pub use holdfast_member::node::bootstrap::{
            ENGINE_CACHE_BYTES, Faults, Member, Platform, Settings, Sizes, StartError, start,
        };
    }

    pub mod restore {
        pub use holdfast_member::node::restore::{BuildError, DataDirBuilder};
    }

    pub mod stopped_member {
        pub use holdfast_member::node::stopped_member::{StoppedMember, StoppedMemberError};
    }
}

pub mod pb {
    pub use holdfast_rpc::pb::{
        WatchResponse, authpb, etcdserverpb, holdfast, holdfastpb, mvccpb, pack, peer,
        v3electionpb, v3lockpb,
    };
}

pub mod raft {

    pub mod applier {
        pub use holdfast_replication::raft::applier::{
            Applier, ApplyTiming, Builder, MemoryLimit, Observed, Observer, ScrubProgress,
            SharedMachine, replay,
        };

        #[doc(hidden)]
        pub use crate::compat::former_paths::applier::*;
    }

    pub mod apply_times {
        pub use holdfast_replication::raft::apply_times::ApplyTimes;
    }

    pub mod confirmations {
        pub use holdfast_replication::raft::confirmations::{Confirmations, RequestNumber};
    }

    pub mod consistency {
        pub use holdfast_replication::raft::consistency::ConsistencyCheck;
    }

    pub mod failover {
        pub use holdfast_replication::raft::failover::{FailoverCounts, FastFailover, PreVotes};
    }

    pub mod fatal {
        pub use holdfast_replication::raft::fatal::{Fatal, entry_text, fatal_text};
    }

    pub mod frame {
        pub use holdfast_replication::raft::frame::{MAX_FRAME_BYTES, decode, encode};
    }

    pub mod incarnation {
        pub use holdfast_replication::raft::incarnation::{
            INCARNATION_KEY, IncarnationCheck, Purpose, other_incarnation,
        };
    }

    pub mod links {
        pub use holdfast_replication::raft::links::{
            CLUSTER_KEY, Links, ORIGIN_KEY, Peer, PeerChannel, PeerCheck, PeerIdentity,
            RemovedMembers, TARGET_KEY, io_error, is_other_cluster_error, is_refusal,
            is_removed_error, join_client, origin_of,
        };
    }

    pub mod log_retention {
        pub use holdfast_replication::raft::log_retention::{LogRetention, OutgoingSnapshot};
    }

    pub mod log_store {
        pub use holdfast_replication::raft::log_store::{
            LogFault, LogOptions, LogStore, SyncObserver, WriterMode,
        };
    }

    pub mod network {
        pub use holdfast_replication::raft::network::{Network, NetworkFactory};
    }

    pub mod peer_service {
        pub use holdfast_replication::raft::peer_service::{
            AppendAdmission, LeaderContact, PeerService, RaftHandle, SnapshotBarrier,
        };
    }

    pub mod restored_log {
        pub use holdfast_replication::raft::restored_log::LogStart;
    }

    pub mod snapshot {
        pub use holdfast_replication::raft::snapshot::{
            RaftState, SnapshotData, StagedSnapshot, blocking, stage,
        };
    }

    pub mod traffic {
        pub use holdfast_replication::raft::traffic::{Incoming, Outgoing, PeerTraffic, Traffic};
    }

    pub mod transfer {
        pub use holdfast_replication::raft::transfer::{
            IncomingSnapshot, ResponseSender, SnapshotReceiver, SnapshotSender, installed,
        };
    }

    pub mod types {
        pub use holdfast_replication::raft::types::{
            LogEntry, LogId, Membership, OnRefused, Payload, PeerNode, ProposalResponder, Raft,
            SnapshotMeta, SnapshotOf, Vote, has_majority, is_learner,
        };
    }

    pub mod wire {
        pub use holdfast_replication::raft::wire::{
            AppendRequest, AppendResponse, LogId, Membership, RaftState, SnapshotMeta,
            StoredMembership, TransferRequest, TransferResponse, Vote, VoteRequest, VoteResponse,
        };
    }
}

pub mod server {
    pub use holdfast_service::server::{
        Incoming, Ports, Server, ServerError, run, run_test_member, settings,
    };
}

pub mod storage {
    pub use holdfast_state::storage::{
        Batch, Change, Disk, Engine, Engines, FlushObserver, Memory, MemoryEngines, Packed,
        RECORD_PREFIX, Sled, StagedState, StateDir, StateWriter, StorageFault, WriterOptions,
        engines,
    };
}

pub mod telemetry {
    pub use holdfast_service::telemetry::{
        LogFormat, LogLevel, LogOutput, LogSettings, Rotation, drain, flush_repeats, init,
    };
}

pub mod tls {
    pub use holdfast_service::tls::{
        Accepted, Acceptor, AllowedNames, ClientTls, Connector, Dialer, Expiry, IdentityFiles,
        Protocol, SelfSigned, ServerTls, TlsError, Version, cipher_suites, speaks_tls,
    };
}

pub mod types {
    pub use holdfast_state::types::{
        ClusterId, Incarnation, KeyRange, LeaseId, MemberId, Release, Revision, Timestamp,
    };
}

pub mod vfs {
    pub use holdfast_state::vfs::{
        DiskActivity, Lock, MemVfs, Operation, OsVfs, REPLACE_MEMBER, RESTORE_DIRECTORY, Survival,
        UnsyncedVfs, Vfs, VfsFile, create_dir_durably, remedy, replace_file,
    };
}

pub mod watch {
    pub use holdfast_replication::watch::{
        CreateError, Created, Delivery, EVENT_OVERHEAD_BYTES, Hub, MAX_PROGRESS_REQUESTS,
        MAX_WATCHES_PER_STREAM, QUEUE_BYTES, WatchSpec, WatchStats, WatchStream,
    };
}
