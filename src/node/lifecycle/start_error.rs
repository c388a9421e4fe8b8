//! Why a member does not start. The operator reads these texts.

use std::path::PathBuf;

use super::data_dir::DataDirError;
use holdfast_base::vfs::RESTORE_DIRECTORY;
use holdfast_raft::fatal::{Fatal, fatal_text};
use holdfast_state_machine::Fault;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("log: {0}")]
    Log(std::io::Error),
    #[error("state: {0}")]
    State(#[from] Fault),
    #[error("state: {0}")]
    Engine(std::io::Error),
    #[error("disk: {0}")]
    Disk(std::io::Error),
    #[error("raft: {0}")]
    Raft(String),
    #[error(
        "data dir {data_dir} is empty, but the cluster knows this member: it has lost its data and \
         must not vote as if it were new; {RESTORE_DIRECTORY}, or replace the member with \
         `holdfast member replace NAME`, and follow its instructions"
    )]
    LostMember { data_dir: PathBuf },
    #[error(
        "the member has been permanently removed from the cluster: add it again with \
         `holdfast member add`, and follow its instructions"
    )]
    Removed,
    #[error(
        "this member was added again, but no majority of the others responds to confirm that it is \
         new: start them, then this member"
    )]
    ReplacementUnconfirmed,
    #[error(
        "this member has no data and must join its existing cluster, but none of the members in --initial-cluster \
         responds: start them first, or correct their URLs. If no member has its data, restore a backup, or begin \
         again with `holdfast restore --empty`"
    )]
    NoMemberAnswers,
    #[error("{0}")]
    InvalidInitialCluster(String),
    #[error("{0}. This member's data dir is unchanged")]
    OlderMember(String),
    #[error("--initial-cluster lists members of several clusters: correct their URLs")]
    SeveralClusters,
    #[error(
        "this member must join its existing cluster, but no member of the cluster has the peer URLs {peer_urls}: \
         add it first with `holdfast member add`"
    )]
    NotAdded { peer_urls: String },
    #[error(
        "--initial-cluster lists {listed}, but the members of the cluster are at {members}: make them equal"
    )]
    OtherMembers { listed: String, members: String },
}

impl From<Fatal> for StartError {
    fn from(fatal: Fatal) -> StartError {
        StartError::Raft(fatal_text(&fatal))
    }
}
