//! The public paths of the library of each release. This file compiles only while all of them exist.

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
    Header as _, MAGIC as _, MAX_BLOCK_BYTES as _, SavedMember as _, SizeCounter as _,
    block_checksum as _, decode_pairs as _, encode_header as _, encode_pairs as _,
    head_checksum as _, may_have_hash as _, payload_bytes as _,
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

// Since 0.3.0.

use holdfast::api::ClientServices as _;
use holdfast::api::etcd::auth::AuthService as _;
use holdfast::api::etcd::cluster::ClusterService as _;
use holdfast::api::etcd::convert::{
    AlarmOperation as _, alarm as _, alarm_name as _, alarm_response as _, check_size as _,
    delete_range as _, delete_range_response as _, is_serializable as _, key_value as _,
    lease_time_to_live_response as _, lease_ttl_seconds as _, members as _, peer_urls as _,
    put as _, put_response as _, range as _, range_response as _, range_stream as _,
    range_stream_response as _, txn as _, txn_response as _,
};
use holdfast::api::etcd::election::ElectionService as _;
use holdfast::api::etcd::fence::{from_metadata as _, guard as _};
use holdfast::api::etcd::header::{at as _, current as _, inside_txn as _, without_revision as _};
use holdfast::api::etcd::kv::KvService as _;
use holdfast::api::etcd::lease::LeaseService as _;
use holdfast::api::etcd::lock::LockService as _;
use holdfast::api::etcd::maintenance::MaintenanceService as _;
use holdfast::api::etcd::range_stream::{responses as _, sorted as _};
use holdfast::api::etcd::watch::{
    Authorize as _, Responses as _, WaitForToken as _, WatchService as _,
};
use holdfast::api::grpc::connection::{Connection as _, RoundTrip as _, Tracked as _};
use holdfast::api::grpc::dispatch::{
    Dispatch as _, GatedCall as _, ResponseBody as _, ResponseFuture as _, Services as _,
};
use holdfast::api::grpc::gate::{
    CountedResponse as _, Gate as _, GateFuture as _, GateState as _, unknown as _,
};
use holdfast::api::grpc::grant_tracker::{GrantTracker as _, MARK_HEADER as _};
use holdfast::api::grpc::health::HealthService as _;
use holdfast::api::grpc::status::{
    LockRefusal as _, Refusal as _, alarm_text as _, as_unknown as _, disk_error_text as _,
    downgrade_not_enabled as _, from_enter_failure as _, from_stream_error as _,
    from_watch_failure as _, holdfast_status as _, invalid_downgrade_target as _,
    json_too_large as _, malformed_downgrade_target as _, malformed_fence as _,
    malformed_json as _, malformed_timeout as _, mismatched_reply as _, only_post as _,
    too_large_to_send as _, too_many_fences as _, translate_tonic_error as _, unknown_alarm as _,
    unknown_alarm_action as _, unknown_downgrade_action as _, unknown_health_service as _,
    unknown_json_path as _, unknown_lease as _, unknown_path as _,
};
use holdfast::api::holdfast::elections::ElectionsService as _;
use holdfast::api::holdfast::locks::LocksService as _;
use holdfast::api::holdfast::upgrade::UpgradeService as _;
use holdfast::api::http::cors::{Origins as _, allow as _};
use holdfast::api::http::routes::{metrics_route as _, probes as _, routes as _};
use holdfast::api::metrics::calls::{
    Call as _, CallMetrics as _, MessageCounts as _, MessageScanner as _, ReceiveCounter as _,
    RpcKind as _, grpc_code as _, grpc_timeout as _, timeout as _,
};
use holdfast::api::metrics::page::page as _;
use holdfast::cli::move_flags_behind_command as _;
use holdfast::concurrency::QueueServices as _;
use holdfast::concurrency::call::{
    EnterFailure as _, GrantUndo as _, Granted as _, enter as _, proclaim as _, unlock as _,
};
use holdfast::concurrency::leader::{QueuedKey as _, WaitResult as _, wait as _};
use holdfast::concurrency::request::{
    ConnectionLifetime as _, IfTaken as _, JoinInfo as _, Kind as _, Request as _,
    SESSION_TTL_SECONDS as _, Terms as _,
};
use holdfast::machine::schema::{
    PAST_PREFIX as _, SESSION_PREFIX as _, past_key as _, past_number as _, session_key as _,
    session_lease as _,
};
use holdfast::machine::{
    Candidacy as _, CommandEntry as _, End as _, Enter as _, HISTORY_SINCE as _, HeldPlace as _,
    KvWrite as _, MAX_SESSION_PLACES as _, PastPlace as _, PlaceRole as _, QueueSize as _,
    Relax as _, RequestStanding as _, RequestState as _, RequestSummary as _, SESSIONS_SINCE as _,
    Session as _, SessionAction as _, SessionCommand as _, SessionRejection as _, Share as _,
    Taker as _, Want as _, names_request as _,
};
use holdfast::metrics::LOCK_BOUNDS_US as _;
use holdfast::node::bootstrap::{
    ENGINE_CACHE_BYTES as _, Faults as _, Member as _, Platform as _, Settings as _, Sizes as _,
    StartError as _, start as _,
};
use holdfast::node::restore::{BuildError as _, DataDirBuilder as _};
use holdfast::node::stopped_member::{StoppedMember as _, StoppedMemberError as _};
use holdfast::node::{
    CertificateExpiry as _, LockCounts as _, LockMeters as _, Survey as _, SurveyPosition as _,
    SurveyQuery as _,
};
use holdfast::pb::authpb::permission::Type as _;
use holdfast::pb::authpb::{Permission as _, Role as _, User as _, UserAddOptions as _};
use holdfast::pb::etcdserverpb::alarm_request::AlarmAction as _;
use holdfast::pb::etcdserverpb::auth_client::AuthClient as _;
use holdfast::pb::etcdserverpb::auth_server::{Auth as _, AuthServer as _, SERVICE_NAME as _};
use holdfast::pb::etcdserverpb::cluster_client::ClusterClient as _;
use holdfast::pb::etcdserverpb::cluster_server::{
    Cluster as _, ClusterServer as _, SERVICE_NAME as _,
};
use holdfast::pb::etcdserverpb::compare::{
    CompareResult as _, CompareTarget as _, TargetUnion as _,
};
use holdfast::pb::etcdserverpb::downgrade_request::DowngradeAction as _;
use holdfast::pb::etcdserverpb::kv_client::KvClient as _;
use holdfast::pb::etcdserverpb::kv_server::{Kv as _, KvServer as _, SERVICE_NAME as _};
use holdfast::pb::etcdserverpb::lease_client::LeaseClient as _;
use holdfast::pb::etcdserverpb::lease_server::{Lease as _, LeaseServer as _, SERVICE_NAME as _};
use holdfast::pb::etcdserverpb::maintenance_client::MaintenanceClient as _;
use holdfast::pb::etcdserverpb::maintenance_server::{
    Maintenance as _, MaintenanceServer as _, SERVICE_NAME as _,
};
use holdfast::pb::etcdserverpb::range_request::{SortOrder as _, SortTarget as _};
use holdfast::pb::etcdserverpb::request_op::Request as _;
use holdfast::pb::etcdserverpb::response_op::Response as _;
use holdfast::pb::etcdserverpb::watch_client::WatchClient as _;
use holdfast::pb::etcdserverpb::watch_create_request::FilterType as _;
use holdfast::pb::etcdserverpb::watch_request::RequestUnion as _;
use holdfast::pb::etcdserverpb::watch_server::{SERVICE_NAME as _, Watch as _, WatchServer as _};
use holdfast::pb::etcdserverpb::{
    AlarmMember as _, AlarmRequest as _, AlarmResponse as _, AlarmType as _,
    AuthDisableRequest as _, AuthDisableResponse as _, AuthEnableRequest as _,
    AuthEnableResponse as _, AuthRoleAddRequest as _, AuthRoleAddResponse as _,
    AuthRoleDeleteRequest as _, AuthRoleDeleteResponse as _, AuthRoleGetRequest as _,
    AuthRoleGetResponse as _, AuthRoleGrantPermissionRequest as _,
    AuthRoleGrantPermissionResponse as _, AuthRoleListRequest as _, AuthRoleListResponse as _,
    AuthRoleRevokePermissionRequest as _, AuthRoleRevokePermissionResponse as _,
    AuthStatusRequest as _, AuthStatusResponse as _, AuthUserAddRequest as _,
    AuthUserAddResponse as _, AuthUserChangePasswordRequest as _,
    AuthUserChangePasswordResponse as _, AuthUserDeleteRequest as _, AuthUserDeleteResponse as _,
    AuthUserGetRequest as _, AuthUserGetResponse as _, AuthUserGrantRoleRequest as _,
    AuthUserGrantRoleResponse as _, AuthUserListRequest as _, AuthUserListResponse as _,
    AuthUserRevokeRoleRequest as _, AuthUserRevokeRoleResponse as _, AuthenticateRequest as _,
    AuthenticateResponse as _, CompactionRequest as _, CompactionResponse as _, Compare as _,
    DefragmentRequest as _, DefragmentResponse as _, DeleteRangeRequest as _,
    DeleteRangeResponse as _, DowngradeInfo as _, DowngradeRequest as _, DowngradeResponse as _,
    DowngradeVersionTestRequest as _, HashKvRequest as _, HashKvResponse as _, HashRequest as _,
    HashResponse as _, LeaseCheckpoint as _, LeaseCheckpointRequest as _,
    LeaseCheckpointResponse as _, LeaseGrantRequest as _, LeaseGrantResponse as _,
    LeaseKeepAliveRequest as _, LeaseKeepAliveResponse as _, LeaseLeasesRequest as _,
    LeaseLeasesResponse as _, LeaseRevokeRequest as _, LeaseRevokeResponse as _, LeaseStatus as _,
    LeaseTimeToLiveRequest as _, LeaseTimeToLiveResponse as _, Member as _, MemberAddRequest as _,
    MemberAddResponse as _, MemberListRequest as _, MemberListResponse as _,
    MemberPromoteRequest as _, MemberPromoteResponse as _, MemberRemoveRequest as _,
    MemberRemoveResponse as _, MemberUpdateRequest as _, MemberUpdateResponse as _,
    MoveLeaderRequest as _, MoveLeaderResponse as _, PutRequest as _, PutResponse as _,
    RangeRequest as _, RangeResponse as _, RangeStreamResponse as _, RequestOp as _,
    ResponseHeader as _, ResponseOp as _, SnapshotRequest as _, SnapshotResponse as _,
    StatusRequest as _, StatusResponse as _, TxnRequest as _, TxnResponse as _,
    WatchCancelRequest as _, WatchCreateRequest as _, WatchProgressRequest as _, WatchRequest as _,
    WatchResponse as _,
};
use holdfast::pb::holdfast::peer::v1::Frame as _;
use holdfast::pb::holdfast::peer::v1::forward_client::ForwardClient as _;
use holdfast::pb::holdfast::peer::v1::forward_server::{
    Forward as _, ForwardServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::peer::v1::introduction_client::IntroductionClient as _;
use holdfast::pb::holdfast::peer::v1::introduction_server::{
    Introduction as _, IntroductionServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::peer::v1::membership_client::MembershipClient as _;
use holdfast::pb::holdfast::peer::v1::membership_server::{
    Membership as _, MembershipServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::peer::v1::queue_client::QueueClient as _;
use holdfast::pb::holdfast::peer::v1::queue_server::{
    Queue as _, QueueServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::peer::v1::raft_client::RaftClient as _;
use holdfast::pb::holdfast::peer::v1::raft_server::{
    Raft as _, RaftServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::peer::v1::reports_client::ReportsClient as _;
use holdfast::pb::holdfast::peer::v1::reports_server::{
    Reports as _, ReportsServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::peer::v1::sessions_client::SessionsClient as _;
use holdfast::pb::holdfast::peer::v1::sessions_server::{
    SERVICE_NAME as _, Sessions as _, SessionsServer as _,
};
use holdfast::pb::holdfast::v1::check_response::Standing as _;
use holdfast::pb::holdfast::v1::elections_client::ElectionsClient as _;
use holdfast::pb::holdfast::v1::elections_server::{
    Elections as _, ElectionsServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::v1::hold_request::{GiveUp as _, Open as _, Ping as _, Request as _};
use holdfast::pb::holdfast::v1::hold_response::lost::Cause as _;
use holdfast::pb::holdfast::v1::hold_response::{
    Granted as _, Lost as _, NotGranted as _, Queued as _, Released as _, Renewed as _,
    Response as _, RevokeRequested as _, Uncertain as _,
};
use holdfast::pb::holdfast::v1::inspector_client::InspectorClient as _;
use holdfast::pb::holdfast::v1::inspector_server::{
    Inspector as _, InspectorServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::v1::locks_client::LocksClient as _;
use holdfast::pb::holdfast::v1::locks_server::{Locks as _, LocksServer as _, SERVICE_NAME as _};
use holdfast::pb::holdfast::v1::monitor_client::MonitorClient as _;
use holdfast::pb::holdfast::v1::monitor_server::{
    Monitor as _, MonitorServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::v1::observe_response::{Leader as _, Response as _, Vacant as _};
use holdfast::pb::holdfast::v1::past_place::End as _;
use holdfast::pb::holdfast::v1::session_request::{
    Attach as _, Close as _, Enter as _, Leave as _, Open as _, Ping as _, Relax as _,
    Request as _, Want as _,
};
use holdfast::pb::holdfast::v1::session_response::refused::Command as _;
use holdfast::pb::holdfast::v1::session_response::{
    Asked as _, Attached as _, Busy as _, Closed as _, Granted as _, Held as _, Left as _,
    Lost as _, Queued as _, Refused as _, Relaxed as _, Renewed as _, Response as _,
};
use holdfast::pb::holdfast::v1::survey_request::Order as _;
use holdfast::pb::holdfast::v1::survey_response::Totals as _;
use holdfast::pb::holdfast::v1::upgrade_client::UpgradeClient as _;
use holdfast::pb::holdfast::v1::upgrade_server::{
    SERVICE_NAME as _, Upgrade as _, UpgradeServer as _,
};
use holdfast::pb::holdfast::v1::{
    AcquireRequest as _, AcquireResponse as _, CampaignRequest as _, CampaignResponse as _,
    Candidate as _, CandidatesRequest as _, CandidatesResponse as _, CertificateExpiry as _,
    CheckRequest as _, CheckResponse as _, ForceReleaseRequest as _, ForceReleaseResponse as _,
    Forced as _, GetRequest as _, GetResponse as _, Header as _, HealthRequest as _,
    HealthResponse as _, HistoryRequest as _, HistoryResponse as _, HoldRequest as _,
    HoldResponse as _, KeySpan as _, ListRequest as _, ListResponse as _, Lock as _,
    MemberOverview as _, MemberReport as _, ObserveRequest as _, ObserveResponse as _,
    OverviewRequest as _, OverviewResponse as _, PastPlace as _, Place as _, ProclaimRequest as _,
    ProclaimResponse as _, RaisedAlarm as _, Reason as _, ReleaseRequest as _,
    ReleaseResponse as _, ReleaseWish as _, RequestReleaseRequest as _,
    RequestReleaseResponse as _, ResignRequest as _, ResignResponse as _, RightsRequest as _,
    RightsResponse as _, SessionRequest as _, SessionResponse as _, SupportRequest as _,
    SupportResponse as _, SurveyRequest as _, SurveyResponse as _, WatchRequest as _,
    WatchResponse as _,
};
use holdfast::pb::holdfastpb::check_response::Standing as _;
use holdfast::pb::holdfastpb::elections_client::ElectionsClient as _;
use holdfast::pb::holdfastpb::elections_server::{
    Elections as _, ElectionsServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfastpb::hold_request::{GiveUp as _, Open as _, Ping as _, Request as _};
use holdfast::pb::holdfastpb::hold_response::lost::Cause as _;
use holdfast::pb::holdfastpb::hold_response::{
    Granted as _, Lost as _, NotGranted as _, Queued as _, Released as _, Renewed as _,
    Response as _, RevokeRequested as _, Uncertain as _,
};
use holdfast::pb::holdfastpb::inspector_client::InspectorClient as _;
use holdfast::pb::holdfastpb::inspector_server::{
    Inspector as _, InspectorServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfastpb::locks_client::LocksClient as _;
use holdfast::pb::holdfastpb::locks_server::{Locks as _, LocksServer as _, SERVICE_NAME as _};
use holdfast::pb::holdfastpb::monitor_client::MonitorClient as _;
use holdfast::pb::holdfastpb::monitor_server::{
    Monitor as _, MonitorServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfastpb::observe_response::{Leader as _, Response as _, Vacant as _};
use holdfast::pb::holdfastpb::past_place::End as _;
use holdfast::pb::holdfastpb::session_request::{
    Attach as _, Close as _, Enter as _, Leave as _, Open as _, Ping as _, Relax as _,
    Request as _, Want as _,
};
use holdfast::pb::holdfastpb::session_response::refused::Command as _;
use holdfast::pb::holdfastpb::session_response::{
    Asked as _, Attached as _, Busy as _, Closed as _, Granted as _, Held as _, Left as _,
    Lost as _, Queued as _, Refused as _, Relaxed as _, Renewed as _, Response as _,
};
use holdfast::pb::holdfastpb::survey_request::Order as _;
use holdfast::pb::holdfastpb::survey_response::Totals as _;
use holdfast::pb::holdfastpb::upgrade_client::UpgradeClient as _;
use holdfast::pb::holdfastpb::upgrade_server::{
    SERVICE_NAME as _, Upgrade as _, UpgradeServer as _,
};
use holdfast::pb::holdfastpb::{
    AcquireRequest as _, AcquireResponse as _, CampaignRequest as _, CampaignResponse as _,
    Candidate as _, CandidatesRequest as _, CandidatesResponse as _, CertificateExpiry as _,
    CheckRequest as _, CheckResponse as _, ForceReleaseRequest as _, ForceReleaseResponse as _,
    Forced as _, GetRequest as _, GetResponse as _, Header as _, HealthRequest as _,
    HealthResponse as _, HistoryRequest as _, HistoryResponse as _, HoldRequest as _,
    HoldResponse as _, KeySpan as _, ListRequest as _, ListResponse as _, Lock as _,
    MemberOverview as _, MemberReport as _, ObserveRequest as _, ObserveResponse as _,
    OverviewRequest as _, OverviewResponse as _, PastPlace as _, Place as _, ProclaimRequest as _,
    ProclaimResponse as _, RaisedAlarm as _, Reason as _, ReleaseRequest as _,
    ReleaseResponse as _, ReleaseWish as _, RequestReleaseRequest as _,
    RequestReleaseResponse as _, ResignRequest as _, ResignResponse as _, RightsRequest as _,
    RightsResponse as _, SessionRequest as _, SessionResponse as _, SupportRequest as _,
    SupportResponse as _, SurveyRequest as _, SurveyResponse as _, WatchRequest as _,
    WatchResponse as _,
};
use holdfast::pb::mvccpb::event::EventType as _;
use holdfast::pb::mvccpb::{Event as _, KeyValue as _};
use holdfast::pb::peer::Frame as _;
use holdfast::pb::peer::forward_client::ForwardClient as _;
use holdfast::pb::peer::forward_server::{Forward as _, ForwardServer as _, SERVICE_NAME as _};
use holdfast::pb::peer::introduction_client::IntroductionClient as _;
use holdfast::pb::peer::introduction_server::{
    Introduction as _, IntroductionServer as _, SERVICE_NAME as _,
};
use holdfast::pb::peer::membership_client::MembershipClient as _;
use holdfast::pb::peer::membership_server::{
    Membership as _, MembershipServer as _, SERVICE_NAME as _,
};
use holdfast::pb::peer::queue_client::QueueClient as _;
use holdfast::pb::peer::queue_server::{Queue as _, QueueServer as _, SERVICE_NAME as _};
use holdfast::pb::peer::raft_client::RaftClient as _;
use holdfast::pb::peer::raft_server::{Raft as _, RaftServer as _, SERVICE_NAME as _};
use holdfast::pb::peer::reports_client::ReportsClient as _;
use holdfast::pb::peer::reports_server::{Reports as _, ReportsServer as _, SERVICE_NAME as _};
use holdfast::pb::peer::sessions_client::SessionsClient as _;
use holdfast::pb::peer::sessions_server::{SERVICE_NAME as _, Sessions as _, SessionsServer as _};
use holdfast::pb::v3electionpb::election_client::ElectionClient as _;
use holdfast::pb::v3electionpb::election_server::{
    Election as _, ElectionServer as _, SERVICE_NAME as _,
};
use holdfast::pb::v3electionpb::{
    CampaignRequest as _, CampaignResponse as _, LeaderKey as _, LeaderRequest as _,
    LeaderResponse as _, ProclaimRequest as _, ProclaimResponse as _, ResignRequest as _,
    ResignResponse as _,
};
use holdfast::pb::v3lockpb::lock_client::LockClient as _;
use holdfast::pb::v3lockpb::lock_server::{Lock as _, LockServer as _, SERVICE_NAME as _};
use holdfast::pb::v3lockpb::{
    LockRequest as _, LockResponse as _, UnlockRequest as _, UnlockResponse as _,
};
use holdfast::raft::applier::Observed as _;
use holdfast::raft::fatal::{Fatal as _, entry_text as _, fatal_text as _};
use holdfast::telemetry::{drain as _, flush_repeats as _};
use holdfast::tls::{Expiry as _, speaks_tls as _};

// Since 0.4.0.

use holdfast::machine::Note as _;
use holdfast::pb::holdfast::v1::journal_client::JournalClient as _;
use holdfast::pb::holdfast::v1::journal_server::{
    Journal as _, JournalServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::v1::recent_response::Use as _;
use holdfast::pb::holdfast::v1::{
    LargestConsumer as _, NoteBackupRequest as _, NoteExitRequest as _, NoteResponse as _,
    RecentRequest as _, RecentResponse as _,
};
use holdfast::pb::holdfastpb::journal_client::JournalClient as _;
use holdfast::pb::holdfastpb::journal_server::{
    Journal as _, JournalServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfastpb::recent_response::Use as _;
use holdfast::pb::holdfastpb::{
    LargestConsumer as _, NoteBackupRequest as _, NoteExitRequest as _, NoteResponse as _,
    RecentRequest as _, RecentResponse as _,
};

// Since 0.5.0.

use holdfast::pb::holdfast::v1::accounts_client::AccountsClient as _;
use holdfast::pb::holdfast::v1::accounts_server::{
    Accounts as _, AccountsServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfast::v1::session_response::{KeepSpare as _, Move as _, Stay as _};
use holdfast::pb::holdfast::v1::usage_client::UsageClient as _;
use holdfast::pb::holdfast::v1::usage_server::{SERVICE_NAME as _, Usage as _, UsageServer as _};
use holdfast::pb::holdfast::v1::{
    Account as _, AllowBackupsRequest as _, LeasedPlace as _, ListAccountsRequest as _,
    ListAccountsResponse as _, MeasureRequest as _, MeasureResponse as _, PrefixUsage as _,
    RevokeLeasesRequest as _, RevokeLeasesResponse as _, RotatePasswordRequest as _,
    UserLeasesRequest as _, UserLeasesResponse as _, UserUsage as _,
};
use holdfast::pb::holdfastpb::accounts_client::AccountsClient as _;
use holdfast::pb::holdfastpb::accounts_server::{
    Accounts as _, AccountsServer as _, SERVICE_NAME as _,
};
use holdfast::pb::holdfastpb::session_response::{KeepSpare as _, Move as _, Stay as _};
use holdfast::pb::holdfastpb::usage_client::UsageClient as _;
use holdfast::pb::holdfastpb::usage_server::{SERVICE_NAME as _, Usage as _, UsageServer as _};
use holdfast::pb::holdfastpb::{
    Account as _, AllowBackupsRequest as _, LeasedPlace as _, ListAccountsRequest as _,
    ListAccountsResponse as _, MeasureRequest as _, MeasureResponse as _, PrefixUsage as _,
    RevokeLeasesRequest as _, RevokeLeasesResponse as _, RotatePasswordRequest as _,
    UserLeasesRequest as _, UserLeasesResponse as _, UserUsage as _,
};

// Since 0.6.0.

use holdfast::pb::holdfast::v1::job::{Run as _, State as _};
use holdfast::pb::holdfast::v1::jobs_client::JobsClient as _;
use holdfast::pb::holdfast::v1::jobs_server::{Jobs as _, JobsServer as _, SERVICE_NAME as _};
use holdfast::pb::holdfast::v1::{Job as _, ListJobsRequest as _, ListJobsResponse as _};
use holdfast::pb::holdfastpb::job::{Run as _, State as _};
use holdfast::pb::holdfastpb::jobs_client::JobsClient as _;
use holdfast::pb::holdfastpb::jobs_server::{Jobs as _, JobsServer as _, SERVICE_NAME as _};
use holdfast::pb::holdfastpb::{Job as _, ListJobsRequest as _, ListJobsResponse as _};
