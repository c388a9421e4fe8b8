//! `member` and `move-leader`. A member is given by its name, its id or a peer URL.

use clap::{Args, Subcommand};

use super::json::{Members, header, member};
use super::membership::{self, Add, Placed, Replace};
use super::print::{Form, json_line, line};
use super::{Caller, Connected, Result};
use crate::cli::client::Cause;
use crate::cli::table::aligned;
use holdfast_base::types::text::printable;
use holdfast_messages::pb::etcdserverpb::{self as pb, Member};

#[derive(Debug, Subcommand)]
#[command(
    after_help = "With admin.env of `holdfast init` loaded, these commands also keep its folder up to date."
)]
pub enum Action {
    /// List the members
    List(Connected<Form>),
    /// Add a member and write its folder. You start it afterwards
    #[command(after_help = "Examples:\n  holdfast member add d=10.0.0.4\n  \
        holdfast member add member4=127.0.0.1:42379             under Compose\n  \
        holdfast member add d --peer-urls http://10.0.0.4:2380  with your own flags")]
    Add(Connected<Add>),
    /// Remove a member permanently
    Remove(Connected<Named>),
    /// Replace a stopped member whose data is lost or damaged. On its next start, it moves its old data aside and
    /// rejoins
    #[command(
        after_help = "Examples:\n  holdfast member replace c\n  holdfast member replace c=10.0.0.7    at another address"
    )]
    Replace(Connected<Replace>),
    /// Promote a learner to a voting member
    Promote(Connected<Named>),
    /// Announce the new address of a member that keeps its data
    #[command(after_help = "Example:\n  holdfast member update c=10.0.0.7")]
    Update(Connected<Placed>),
}

#[derive(Debug, Args)]
pub struct Named {
    /// The name, id or peer URL of the member
    pub(super) member: String,
}

pub(super) async fn run(action: Action) -> Result {
    match action {
        Action::List(command) => print_list(command).await,
        Action::Add(command) => membership::add(command).await,
        Action::Replace(command) => membership::replace(command).await,
        Action::Remove(command) => membership::remove(command).await,
        Action::Update(command) => membership::update(command).await,
        Action::Promote(command) => {
            let (Named { member }, mut caller) = command.open().await?;
            let id = find(&mut caller, &member).await?.id;
            caller.change("Cluster/MemberPromote", pb::MemberPromoteRequest { id }).await?;
            line(format!("Member {id:x} promoted"))
        }
    }
}

pub(super) async fn all(caller: &mut Caller) -> Result<pb::MemberListResponse> {
    caller.read("Cluster/MemberList", pb::MemberListRequest::default()).await
}

async fn find(caller: &mut Caller, given: &str) -> Result<Member> {
    pick(&all(caller).await?.members, given)
}

/// The member with the name, id or peer URL `given`.
pub(super) fn pick(members: &[Member], given: &str) -> Result<Member> {
    let id = u64::from_str_radix(given, 16);
    let is_meant = |it: &&Member| {
        id == Ok(it.id)
            || !given.is_empty() && it.name == given
            || it.peer_ur_ls.iter().any(|url| url == given)
    };
    let problem = match Vec::from_iter(members.iter().filter(is_meant))[..] {
        [member] => return Ok(member.clone()),
        [] => "no member is",
        _ => "several members are",
    };
    let known = members.iter().map(|it| {
        format!("{:x} ({})", it.id, if it.name.is_empty() { "not started yet" } else { &it.name })
    });
    Err(format!("{problem} called {given:?}; there are {}", Vec::from_iter(known).join(", "))
        .into())
}

async fn print_list(command: Connected<Form>) -> Result {
    let (form, mut caller) = command.open().await?;
    let answer = all(&mut caller).await?;
    let mut rows = answer.members.iter().map(|it| {
        let state = if it.name.is_empty() { "unstarted" } else { "started" };
        vec![
            format!("{:x}", it.id),
            state.to_owned(),
            it.name.clone(),
            it.peer_ur_ls.join(","),
            it.client_ur_ls.join(","),
            it.is_learner.to_string(),
        ]
    });
    if form.is_json() {
        json_line(&Members {
            header: header(answer.header),
            members: answer.members.iter().map(member).collect(),
        })
    } else if form.is_table() {
        line(
            aligned(
                &["ID", "STATUS", "NAME", "PEER URLS", "CLIENT URLS", "LEARNER"],
                rows.collect(),
            )
            .trim_end(),
        )
    } else {
        rows.try_for_each(|row| line(printable(&row.join(", "))))
    }
}

/// Only the leader accepts this call, and it need not be among the endpoints.
pub(super) async fn move_leader(command: Connected<Named>) -> Result {
    let options = command.cluster.clone();
    let (Named { member }, mut caller) = command.open().await?;
    let request = pb::MoveLeaderRequest { target_id: find(&mut caller, &member).await?.id };
    caller.find_member().await?;
    let status: pb::StatusResponse = caller.read("Maintenance/Status", ()).await?;
    let leader = all(&mut caller).await?.members.into_iter().filter(|it| it.id == status.leader);
    let mut moved = Ok(());
    for url in options.endpoints().into_iter().chain(leader.flat_map(|it| it.client_ur_ls)) {
        let mut only = options.open_only(&[url])?;
        if let Some(home) = caller.endpoints.home() {
            only.stay_with(home);
        }
        caller.endpoints = only;
        if caller.endpoints.probe().await.is_err() {
            moved = Err("the leader is unreachable; add it to --endpoints".into());
            continue;
        }
        moved = caller.change("Maintenance/MoveLeader", request).await;
        if !moved.as_ref().is_err_and(|error| error.is(Cause::NotLeader)) {
            break;
        }
    }
    moved.and_then(|()| line(format!("Leadership transferred to {}", printable(&member))))
}
