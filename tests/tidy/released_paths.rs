//! The public paths of the library of release 0.2.0. This file compiles only while all of them exist.

#![allow(unused_imports, reason = "naming an item is the check")]

use holdfast::api::auth::AuthService as _;
use holdfast::api::calls::{
    Call as _, Calls as _, MessageCounts as _, MessageScanner as _, ReceiveCounter as _,
    RpcKind as _, grpc_code as _, grpc_timeout as _, timeout as _,
};
use holdfast::api::cluster::ClusterService as _;
use holdfast::api::connection::{Connection as _, RoundTrip as _, Tracked as _};
use holdfast::api::convert::{
    AlarmOperation as _, alarm as _, alarm_name as _, alarm_response as _, check_size as _,
    delete_range as _, delete_range_response as _, is_serializable as _, key_value as _,
    lease_time_to_live_response as _, lease_ttl_seconds as _, members as _, peer_urls as _,
    put as _, put_response as _, range as _, range_response as _, range_stream as _,
    range_stream_response as _, txn as _, txn_response as _,
};
use holdfast::api::cors::{Origins as _, allow as _};
use holdfast::api::dispatch::{
    Dispatch as _, GatedCall as _, ResponseBody as _, ResponseFuture as _, Services as _,
};
use holdfast::api::election::ElectionService as _;
use holdfast::api::elections::ElectionsService as _;
use holdfast::api::fence::{from_metadata as _, guard as _};
use holdfast::api::gate::{
    CountedResponse as _, Gate as _, GateFuture as _, GateState as _, unknown as _,
};
use holdfast::api::grant_tracker::{GrantTracker as _, MARK_HEADER as _};
use holdfast::api::header::{at as _, current as _, inside_txn as _, without_revision as _};
use holdfast::api::health::HealthService as _;
use holdfast::api::http::{metrics_route as _, probes as _, routes as _};
use holdfast::api::kv::KvService as _;
use holdfast::api::lease::LeaseService as _;
use holdfast::api::lock::LockService as _;
use holdfast::api::locks::LocksService as _;
use holdfast::api::maintenance::MaintenanceService as _;
use holdfast::api::metrics::page as _;
use holdfast::api::range_stream::{responses as _, sorted as _};
use holdfast::api::status::{
    LockRefusal as _, Refusal as _, alarm_text as _, as_unknown as _, disk_error_text as _,
    downgrade_not_enabled as _, from_enter_failure as _, from_stream_error as _,
    from_watch_failure as _, holdfast_status as _, invalid_downgrade_target as _,
    json_too_large as _, malformed_downgrade_target as _, malformed_fence as _,
    malformed_json as _, malformed_timeout as _, mismatched_reply as _, only_post as _,
    too_large_to_send as _, too_many_fences as _, translate_tonic_error as _, unknown_alarm as _,
    unknown_alarm_action as _, unknown_downgrade_action as _, unknown_health_service as _,
    unknown_json_path as _, unknown_lease as _, unknown_path as _,
};
use holdfast::api::upgrade::UpgradeService as _;
use holdfast::api::watch::{Authorize as _, Responses as _, WaitForToken as _, WatchService as _};
use holdfast::api::{
    Api as _, ETCD_VERSION as _, Options as _, cluster_version as _, grpc_timeout as _,
};
use holdfast::backup::archive::{Archive as _, ArchiveError as _};
use holdfast::backup::bolt::{Bolt as _, BoltError as _, Plan as _, Writer as _};
use holdfast::backup::compare::{
    CompareError as _, Comparison as _, Counts as _, Difference as _, compare as _,
};
use holdfast::backup::etcd::{Encoder as _, EtcdError as _, EtcdFile as _, file_bytes as _};
use holdfast::backup::force_new_cluster::{ForceError as _, complete as _, force as _};
use holdfast::backup::format::{
    BLOCK_HEADER_BYTES as _, Encoder as _, FORMAT as _, HASH_BYTES as _, HEAD_BYTES as _,
    Header as _, MAGIC as _, MAX_BLOCK_BYTES as _, MAX_HEADER_BYTES as _, SavedMember as _,
    SizeCounter as _, block_checksum as _, decode_pairs as _, encode_header as _,
    encode_pairs as _, head_checksum as _, may_have_hash as _, payload_bytes as _,
};
use holdfast::backup::new_cluster::{
    DEFAULT_BUMP_REVISION as _, NewMember as _, RestoredMember as _, finish as _,
};
use holdfast::backup::offline::{SaveError as _, Saved as _, remove_abandoned as _, save as _};
use holdfast::backup::reader::{ReadError as _, Reader as _, open as _};
use holdfast::backup::restore::{
    Contents as _, RestoreError as _, Restored as _, check as _, inspect as _, restore as _,
};
use holdfast::backup::save::{
    ETCD_FORMAT_SINCE as _, MAX_CONCURRENT_SAVES as _, Piece as _, SnapshotStreamer as _,
};
use holdfast::backup::summary::{Pairs as _, StateSummary as _, Summarizer as _};
use holdfast::cli::{Command as _, remove_empty_env_vars as _, run as _};
use holdfast::clock::{
    Clock as _, Entropy as _, ManualClock as _, SeededEntropy as _, SystemClock as _,
    SystemEntropy as _, time_to_aligned_tick as _,
};
use holdfast::concurrency::Queues as _;
use holdfast::concurrency::client::{
    ConnectionLifetime as _, EnterFailure as _, GrantUndo as _, Granted as _, HoldfastOptions as _,
    JoinInfo as _, Request as _, SESSION_TTL_SECONDS as _, enter as _, proclaim as _, unlock as _,
};
use holdfast::concurrency::election::{
    ElectionState as _, Observer as _, is_attached as _, leader as _,
};
use holdfast::concurrency::hold::{
    Cause as _, FromClient as _, Loss as _, MAX_QUEUED_MESSAGES as _, Open as _, ToClient as _,
    run as _,
};
use holdfast::concurrency::locks::{
    LockList as _, LockState as _, LockWatch as _, MAX_WAITERS_SHOWN as _, NotGranted as _,
    ReleaseHoldResult as _, ReleaseRequestResult as _, ReleaseResult as _, Scope as _,
    TokenStatus as _, Wait as _, WatchFailure as _, acquire as _, busy as _, check as _, get as _,
    list as _, release as _, release_hold as _, request_release as _,
};
use holdfast::concurrency::peer_service::QueueService as _;
use holdfast::concurrency::rules::{Lease0 as _, Rules as _, ServerLeases as _, UnlockRule as _};
use holdfast::concurrency::server::{Place as _, WaitResult as _, wait as _};
use holdfast::config::{
    Address as _, CommandLine as _, Config as _, ConfigError as _, Discovery as _,
    ENVIRONMENT_HELP as _, InitialClusterState as _, InvokedAs as _, ListenUrl as _,
    MemberArgs as _, MetricsKind as _, Registry as _, ServerArgs as _, SrvRecords as _, Tls as _,
    UrlError as _, cluster_id as _, command_line as _, go_duration as _, listed_members as _,
    member_id as _, one_line as _,
};
use holdfast::dial::{
    Dial as _, DialFuture as _, Stream as _, Tcp as _, WatchedDial as _, host as _, is_secure as _,
};
use holdfast::machine::schema::{
    ALARM_PREFIX as _, AUTH_KEY as _, CLAIMS_PREFIX as _, FORCED_PREFIX as _, LEASE_PREFIX as _,
    MEMBER_PREFIX as _, META_KEY as _, PLACE_PREFIX as _, RAFT_PREFIX as _, RECORD_PREFIX as _,
    RETIRED_PREFIX as _, ROLE_PREFIX as _, Subject as _, USER_PREFIX as _, alarm as _,
    alarm_key as _, claims_key as _, forced_key as _, forced_number as _, lease_id as _,
    lease_key as _, member_id as _, member_key as _, name as _, place_key as _, record_key as _,
    record_revision as _, retired_id as _, retired_key as _, role_key as _, subject as _,
    user_key as _,
};
use holdfast::machine::{
    Access as _, Alarm as _, AlarmAction as _, AlarmKind as _, AlarmKinds as _, Auth as _,
    AuthChange as _, AuthRejection as _, Changes as _, Claim as _, ClusterVersion as _,
    Command as _, Compare as _, CompareResult as _, CompareTarget as _, DIGEST_VERSION as _,
    DeleteRange as _, DeleteReply as _, Digest as _, Effect as _, Enqueue as _, Enqueued as _,
    Entry as _, Event as _, ExpiredLease as _, Fault as _, Fence as _, Fenced as _,
    FencedWrite as _, Force as _, ForcedRelease as _, GROUPS_SINCE as _, HashKv as _, Image as _,
    Join as _, JoinKind as _, JoinWithClaim as _, Lease as _, LeaseTable as _, LeasedKeys as _,
    MAX_TXN_DEPTH as _, MAX_VALUE_BYTES as _, Machine as _, NEVER_COMPACTED as _, Operation as _,
    Origin as _, Outcome as _, PAGE_BYTES as _, Page as _, Pages as _, PagesEnd as _, Pair as _,
    PasswordHash as _, Permission as _, PermissionKind as _, PlaceInfo as _, Position as _,
    Principal as _, Proclaim as _, PublishedMember as _, Put as _, PutReply as _, QueueKey as _,
    RECORD_OVERHEAD_BYTES as _, ROOT as _, Range as _, RangeReply as _, Record as _,
    RecordParts as _, Registration as _, Rejection as _, Release as _, ReleaseFrom as _,
    ReleaseHold as _, ReleaseRequest as _, Releaser as _, Reply as _, RequestRelease as _,
    RestoreRebase as _, Right as _, SortOrder as _, SortTarget as _, StateMeta as _,
    StatePart as _, Store as _, Txn as _, TxnOp as _, TxnOpReply as _, TxnReply as _, View as _,
    WriteFrom as _, names_lease as _, queue_key as _, queue_name as _, queue_range as _,
};
use holdfast::metrics::{
    APPLY_BOUNDS_US as _, Attempts as _, CALL_BOUNDS_US as _, CONTENT_TYPE as _, Counter as _,
    DEFRAG_BOUNDS_US as _, DISK_BOUNDS_US as _, Gauge as _, GaugeGuard as _, HASH_BOUNDS_US as _,
    Histogram as _, Kind as _, Page as _, Process as _, ROUND_TRIP_BOUNDS_US as _,
    SNAPSHOT_BOUNDS_US as _, anonymous_memory_bytes as _, memory_limit_bytes as _,
    request_memory_return as _, return_expired_memory as _, return_unused_memory as _,
    use_huge_pages as _,
};
use holdfast::node::{
    Answer as _, Applied as _, AuthSettings as _, AutoCompaction as _, BecameFirst as _,
    Caller as _, Change as _, ChangeFailure as _, ChangeRefusal as _, ChangeRules as _,
    Changed as _, Credentials as _, DataDir as _, DiskSpace as _, DiskState as _, Failure as _,
    Faults as _, ForwardService as _, Header as _, Identity as _, IntroductionService as _,
    Jwt as _, JwtError as _, JwtOptions as _, LeaseInfo as _, Limits as _, LockQuery as _,
    LoginFailure as _, Member as _, MembersService as _, Meters as _, MoveFailure as _, Node as _,
    NodeStats as _, PasswordFailure as _, PlaceState as _, Platform as _, QueueFront as _,
    QueuePosition as _, Renewal as _, Role as _, RunningMember as _, Settings as _, Sizes as _,
    StartError as _, Status as _, Support as _, Waiter as _, Waiters as _, bootstrap as _,
    data_memory_limit as _, jwt_methods as _, process_memory_limit as _, restore as _,
    stopped_member as _, until_true as _,
};
use holdfast::pb::{
    WatchResponse as _, authpb as _, etcdserverpb as _, holdfast as _, holdfastpb as _,
    mvccpb as _, pack as _, peer as _, v3electionpb as _, v3lockpb as _,
};
use holdfast::raft::applier::{
    Applied as _, Applier as _, ApplyTiming as _, Builder as _, MemoryLimit as _, Observer as _,
    ScrubProgress as _, SharedMachine as _, replay as _,
};
use holdfast::raft::apply_times::ApplyTimes as _;
use holdfast::raft::confirmations::{Confirmations as _, RequestNumber as _};
use holdfast::raft::consistency::ConsistencyCheck as _;
use holdfast::raft::failover::{FailoverCounts as _, FastFailover as _, PreVotes as _};
use holdfast::raft::frame::{MAX_FRAME_BYTES as _, decode as _, encode as _};
use holdfast::raft::incarnation::{
    INCARNATION_KEY as _, IncarnationCheck as _, Purpose as _, other_incarnation as _,
};
use holdfast::raft::links::{
    CLUSTER_KEY as _, Links as _, ORIGIN_KEY as _, Peer as _, PeerChannel as _, PeerCheck as _,
    PeerIdentity as _, RemovedMembers as _, TARGET_KEY as _, io_error as _,
    is_other_cluster_error as _, is_refusal as _, is_removed_error as _, join_client as _,
    origin_of as _,
};
use holdfast::raft::log_retention::{LogRetention as _, OutgoingSnapshot as _};
use holdfast::raft::log_store::{
    LogFault as _, LogOptions as _, LogStore as _, SyncObserver as _, WriterMode as _,
};
use holdfast::raft::network::{Network as _, NetworkFactory as _};
use holdfast::raft::peer_service::{
    AppendAdmission as _, LeaderContact as _, PeerService as _, RaftHandle as _,
    SnapshotBarrier as _,
};
use holdfast::raft::restored_log::LogStart as _;
use holdfast::raft::snapshot::{
    RaftState as _, SnapshotData as _, StagedSnapshot as _, blocking as _, stage as _,
};
use holdfast::raft::traffic::{Incoming as _, Outgoing as _, PeerTraffic as _, Traffic as _};
use holdfast::raft::transfer::{
    IncomingSnapshot as _, ResponseSender as _, SnapshotReceiver as _, SnapshotSender as _,
    installed as _,
};
use holdfast::raft::types::{
    LogEntry as _, LogId as _, Membership as _, OnRefused as _, Payload as _, PeerNode as _,
    ProposalResponder as _, Raft as _, SnapshotMeta as _, SnapshotOf as _, Vote as _,
    has_majority as _, is_learner as _,
};
use holdfast::raft::wire::{
    AppendRequest as _, AppendResponse as _, LogId as _, Membership as _, RaftState as _,
    SnapshotMeta as _, StoredMembership as _, TransferRequest as _, TransferResponse as _,
    Vote as _, VoteRequest as _, VoteResponse as _,
};
use holdfast::server::{
    Incoming as _, Ports as _, Server as _, ServerError as _, run as _, settings as _,
};
use holdfast::storage::{
    Batch as _, Change as _, Disk as _, Engine as _, Engines as _, FlushObserver as _, Memory as _,
    MemoryEngines as _, Packed as _, RECORD_PREFIX as _, Sled as _, StagedState as _,
    StateDir as _, StateWriter as _, StorageFault as _, WriterOptions as _, engines as _,
};
use holdfast::telemetry::{
    LogFormat as _, LogLevel as _, LogOutput as _, LogSettings as _, Rotation as _, init as _,
};
use holdfast::tls::{
    Accepted as _, Acceptor as _, AllowedNames as _, ClientTls as _, Connector as _, Dialer as _,
    IdentityFiles as _, Protocol as _, SelfSigned as _, ServerTls as _, TlsError as _,
    Version as _, cipher_suites as _,
};
use holdfast::types::{
    ClusterId as _, Incarnation as _, KeyRange as _, LeaseId as _, MemberId as _, Release as _,
    Revision as _, Timestamp as _,
};
use holdfast::vfs::{
    DiskActivity as _, Lock as _, MemVfs as _, Operation as _, OsVfs as _, REPLACE_MEMBER as _,
    RESTORE_DIRECTORY as _, Survival as _, UnsyncedVfs as _, Vfs as _, VfsFile as _,
    create_dir_durably as _, remedy as _, replace_file as _,
};
use holdfast::watch::{
    CreateError as _, Created as _, Delivery as _, EVENT_OVERHEAD_BYTES as _, Hub as _,
    MAX_PROGRESS_REQUESTS as _, MAX_WATCHES_PER_STREAM as _, QUEUE_BYTES as _, WatchSpec as _,
    WatchStats as _, WatchStream as _,
};
