//! `member` and `move-leader`. A member is given by its name, its id or a peer URL.

use clap::{Args, Subcommand};

use super::json::{Members, header, member};
use super::keys::as_in_go;
use super::print::{Form, json_line, line};
use super::{Caller, Connected, Result};
use crate::cli::client::Cause;
use crate::cli::client::endpoints::{CALL_TIMEOUT, within};
use crate::cli::table::aligned;
use holdfast_messages::pb::etcdserverpb::{self as pb, Member};
use holdfast_messages::pb::holdfastpb::OverviewRequest;
use holdfast_messages::pb::holdfastpb::monitor_client::MonitorClient;

#[derive(Debug, Subcommand)]
pub enum Action {
    /// List the members
    List(Connected<Form>),
    /// Announce a new member, which you start afterwards
    Add(Connected<Add>),
    /// Remove a member for good
    Remove(Connected<Named>),
    /// Let a stopped member return with an empty data directory and the settings that this prints
    Replace(Connected<Named>),
    /// Give a learner its vote
    Promote(Connected<Named>),
    /// Change the peer URLs of a member
    Update(Connected<Placed>),
}

#[derive(Debug, Args)]
pub struct Named {
    /// The name, id or peer URL of the member
    member: String,
}

#[derive(Debug, Args)]
pub struct Placed {
    /// The name of the member
    member: String,
    /// The URLs at which the other members reach it, comma-separated
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    peer_urls: Vec<String>,
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go)]
pub struct Add {
    #[command(flatten)]
    placed: Placed,
    /// Without a vote, until `member promote`
    #[arg(long)]
    learner: bool,
}

pub(super) async fn run(action: Action) -> Result {
    match action {
        Action::List(command) => print_list(command).await,
        Action::Add(command) => add(command).await,
        Action::Replace(command) => replace(command).await,
        Action::Remove(command) => {
            let (Named { member }, mut caller) = command.open().await?;
            let id = find(&mut caller, &member).await?.id;
            caller.change("Cluster/MemberRemove", pb::MemberRemoveRequest { id }).await?;
            line(format!("Member {id:x} removed"))
        }
        Action::Promote(command) => {
            let (Named { member }, mut caller) = command.open().await?;
            let id = find(&mut caller, &member).await?.id;
            caller.change("Cluster/MemberPromote", pb::MemberPromoteRequest { id }).await?;
            line(format!("Member {id:x} promoted"))
        }
        Action::Update(command) => {
            let (Placed { member, peer_urls }, mut caller) = command.open().await?;
            let id = find(&mut caller, &member).await?.id;
            // A member that has moved has no leader until this change.
            let request = pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls };
            caller.change_without_leader("Cluster/MemberUpdate", request).await?;
            line(format!("Member {id:x} updated"))
        }
    }
}

async fn all(caller: &mut Caller) -> Result<pb::MemberListResponse> {
    caller.read("Cluster/MemberList", pb::MemberListRequest::default()).await
}

async fn find(caller: &mut Caller, given: &str) -> Result<Member> {
    let (members, id) = (all(caller).await?.members, u64::from_str_radix(given, 16));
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
        rows.try_for_each(|row| line(row.join(", ")))
    }
}

async fn add(command: Connected<Add>) -> Result {
    let (Add { placed: Placed { member: name, peer_urls }, learner }, mut caller) =
        command.open().await?;
    let members = all(&mut caller).await?.members;
    if members.iter().any(|member| member.name == name) {
        return Err(format!(
            "{name:?} is a member already; if it has lost its data, use `holdfast member replace`"
        )
        .into());
    }
    // The cluster compares whole URLs, so it would accept one address twice, with http and with https.
    let is_given = |url: &&String| {
        peer_urls.iter().any(|new| new.split("://").last() == url.split("://").last())
    };
    if let Some(url) = members.iter().flat_map(|member| &member.peer_ur_ls).find(is_given) {
        return Err(format!(
            "the cluster has a member at {url:?} already; see `holdfast member list`"
        )
        .into());
    }
    let request = pb::MemberAddRequest { peer_ur_ls: peer_urls.clone(), is_learner: learner };
    let answer: pb::MemberAddResponse = caller.write("Cluster/MemberAdd", request, &[]).await?;
    let id = answer.member.as_ref().map_or(0, |added| added.id);
    line(format!(
        "Member {id:x} added. Start it with its folder from `holdfast init`, or else with these variables:\n\n{}",
        joining_variables(&name, &initial_cluster(&name, &answer), &peer_urls),
    ))
}

/// The value of `--initial-cluster` for the member `name`, which was just added.
fn initial_cluster(name: &str, answer: &pb::MemberAddResponse) -> String {
    let added = answer.member.as_ref().map(|added| added.id);
    let listed = answer.members.iter().flat_map(|member| {
        let name = if Some(member.id) == added { name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    Vec::from_iter(listed).join(",")
}

/// The settings with which a member without data joins, and never founds a cluster.
fn joining_variables(name: &str, initial_cluster: &str, peer_urls: &[String]) -> String {
    format!(
        "ETCD_NAME={name:?}\nETCD_INITIAL_CLUSTER={initial_cluster:?}\nETCD_INITIAL_ADVERTISE_PEER_URLS={:?}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"",
        peer_urls.join(","),
    )
}

async fn replace(command: Connected<Named>) -> Result {
    let (Named { member: given }, mut caller) = command.open().await?;
    caller.find_member().await?;
    let Member { id, name, peer_ur_ls, is_learner, .. } = find(&mut caller, &given).await?;
    let (name, hint) = match name.as_str() {
        "" => (
            "NAME",
            "\n\nThe cluster has no name for this member yet: write its name in place of NAME.",
        ),
        name => (name, ""),
    };
    // etcd has no such call.
    let overview = within(
        CALL_TIMEOUT,
        MonitorClient::new(caller.endpoints.channel()).overview(OverviewRequest {}),
    )
    .await;
    let mut seen = overview.into_iter().flat_map(|it| it.into_inner().members);
    if seen.any(|it| it.id == id && it.report.is_some_and(|report| report.leader_id != 0)) {
        return Err(
            format!("{given} is running and takes part in the cluster; stop it first").into()
        );
    }
    let rest = format!(
        "holdfast member add {name} --peer-urls {}{}",
        peer_ur_ls.join(","),
        if is_learner { " --learner" } else { "" }
    );
    let replaced = async {
        caller.change("Cluster/MemberRemove", pb::MemberRemoveRequest { id }).await?;
        let request = pb::MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner };
        caller.write("Cluster/MemberAdd", request, &[]).await
    };
    let answer: pb::MemberAddResponse = replaced.await.map_err(|error| {
        format!("{error}; if `holdfast member list` no longer has it, finish with `{rest}`")
    })?;
    let listed = initial_cluster(name, &answer);
    line(format!(
        "Member {given} replaced. Start it with an empty data directory, and with these settings in place of its\n\
         earlier ones, which could found a second cluster if the members have changed:\n\n{}\n\n\
         If it has a folder from `holdfast init`, run `holdfast init --update`, and copy that folder again.\n\
         In any other configuration file, set these:\n\n\
         initial-cluster: {listed:?}\ninitial-cluster-state: existing{hint}",
        joining_variables(name, &listed, &peer_ur_ls),
    ))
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
            moved = Err("the leader is out of reach; add it to --endpoints".to_owned().into());
            continue;
        }
        moved = caller.change("Maintenance/MoveLeader", request).await;
        if !moved.as_ref().is_err_and(|error| error.is(Cause::NotLeader)) {
            break;
        }
    }
    moved.and_then(|()| line(format!("Leadership transferred to {member}")))
}
