//! `member add`, `replace`, `remove` and `update`: a change of the cluster, and of the folder of `init` with it.
//!
//! Each checks the cluster and prepares the files before it changes anything, and writes them afterwards. Without such
//! a folder, it prints the settings that the member needs.

use clap::Args;

use super::keys::as_in_go;
use super::members::{Named, all, pick};
use super::print::line;
use super::{Caller, Connected, Result, wrong};
use crate::cli::client::endpoints::CALL_TIMEOUT;
use crate::cli::cluster::ClusterOptions;
use crate::cli::init::{self, Folder, Update};
use crate::cli::notice;
use holdfast_messages::pb::etcdserverpb::{self as pb, Member};
use holdfast_messages::pb::holdfastpb::{MemberOverview, OverviewResponse};
use holdfast_server::api::holdfast::monitor::{is_sound_voter, label};

#[derive(Debug, Args)]
pub struct Placed {
    /// The member and its address, as in `holdfast init`. With --peer-urls, only its name
    #[arg(value_name = "NAME=HOST[:PORT]")]
    member: String,
    /// For a member with your own flags: the URLs at which the others reach it, comma-separated
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    peer_urls: Vec<String>,
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go)]
pub struct Add {
    #[command(flatten)]
    placed: Placed,
    /// Add it as a non-voting learner, until `member promote`
    #[arg(long)]
    learner: bool,
}

#[derive(Debug, Args)]
pub struct Replace {
    /// The name, id or peer URL of the member. NAME=HOST[:PORT] gives it another address
    #[allow(rustdoc::broken_intra_doc_links, reason = "this is the text of --help")]
    member: String,
}

/// A change under way.
struct Change {
    caller: Caller,
    folder: Option<Folder>,
    /// The member with its new address, if the command line has `NAME=HOST`.
    placed: Option<init::Member>,
    /// The members before the change.
    members: Vec<Member>,
}

impl Change {
    async fn begin(options: &ClusterOptions, address: Option<&str>) -> Result<Change> {
        let (folder, placed) = match (Folder::of(options), address) {
            (Ok(Some(folder)), Some(text)) => {
                let placed = folder.parse(text).map_err(|error| wrong(&error.to_string()))?;
                (Some(folder), Some(placed))
            }
            (Ok(None), Some(_)) => {
                return Err(wrong(
                    "NAME=HOST needs the folder of `holdfast init`: load its admin.env. For a member with your own \
                     flags, use `member add` or `member update` with NAME and --peer-urls",
                ));
            }
            (Err(error), Some(_)) => return Err(error.into()),
            (folder, None) => {
                (folder.inspect_err(|error| warn_of_folder(error)).unwrap_or_default(), None)
            }
        };
        let mut caller = Caller::open(options).await?;
        let members = all(&mut caller).await?.members;
        Ok(Change { caller, folder, placed, members })
    }

    /// The cluster has no name for a member that has not started yet, but the folder has.
    fn find(&self, given: &str) -> Result<Member> {
        let name = self.placed.as_ref().map_or(given, |placed| &placed.name);
        pick(&self.members, name).or_else(|error| {
            let known = self.folder.as_ref().and_then(|folder| folder.member(name));
            let found = known.and_then(|known| pick(&self.members, &known.peer_url()).ok());
            found.filter(|it| it.name.is_empty()).ok_or(error)
        })
    }

    /// The files for the members without `old` and with `new`. A folder that is out of step stops only a command that
    /// must write a member's address, because the others may be urgent.
    fn prepare(&self, old: Option<&Member>, new: Option<Member>) -> Result<Option<Update>> {
        let Some(folder) = &self.folder else { return Ok(None) };
        let kept = self.members.iter().filter(|it| Some(*it) != old).cloned();
        match folder.prepare(&Vec::from_iter(kept.chain(new)), self.placed.as_ref()) {
            Err(error) if self.placed.is_none() => {
                warn_of_folder(&error);
                Ok(None)
            }
            update => Ok(Some(update?)),
        }
    }

    /// Writes `update`, and returns the folder if there is one.
    fn write(&self, update: Option<&Update>) -> Result<Option<&Folder>> {
        let Some(update) = update else { return Ok(None) };
        update.write().map_err(|error| {
            let address = if self.placed.is_some() { " NAME=HOST" } else { "" };
            format!("the cluster has made the change, but its folder is incomplete: {error}; finish with `holdfast init --update{address}`")
        })?;
        Ok(self.folder.as_ref())
    }

    /// What a member with a quorum sees of all. Empty for etcd, which has no such call.
    async fn overview(&mut self) -> Result<Vec<MemberOverview>> {
        self.caller.find_member().await?;
        let overview =
            self.caller.endpoints.call_once(CALL_TIMEOUT, "/holdfast.v1.Monitor/Overview", ());
        match overview.await {
            Ok(OverviewResponse { members, .. }) => Ok(members),
            Err(_) if !self.caller.is_holdfast().await? => Ok(Vec::new()),
            Err(status) => Err(format!(
                "nothing was changed, because the members could not be checked: {}",
                status.message()
            )
            .into()),
        }
    }

    /// Fails unless the voters that work are a majority without `absent`, or without the new member if that is `None`.
    ///
    /// A single member can get a second one, which votes only once it has caught up. And no address of one or two members
    /// can change without an outage.
    fn require_quorum(&self, seen: &[MemberOverview], absent: Option<u64>) -> Result {
        let voters = self.members.iter().filter(|it| !it.is_learner && Some(it.id) != absent);
        let (sound, failed): (Vec<&MemberOverview>, _) = voters
            .filter_map(|voter| seen.iter().find(|it| it.id == voter.id))
            .partition(|it| is_sound_voter(it));
        let all = sound.len() + failed.len() + 1;
        if failed.is_empty() || sound.len() > all / 2 {
            return Ok(());
        }
        Err(format!(
            "nothing was changed, because only {} of {all} voters would work: first repair {}; see `holdfast status`",
            sound.len(),
            Vec::from_iter(failed.into_iter().map(label)).join(", ")
        )
        .into())
    }
}

fn warn_of_folder(error: &dyn std::fmt::Display) {
    notice::print(format_args!("warning: the folder of `holdfast init` stays as it is: {error}"));
}

impl Placed {
    /// `NAME=HOST[:PORT]`, unless the member has URLs of its own.
    fn address(&self) -> Result<Option<&str>> {
        match (self.peer_urls.is_empty(), self.member.contains('=')) {
            (true, true) => Ok(Some(&self.member)),
            (false, false) => Ok(None),
            _ => Err(wrong("pass either NAME=HOST, or NAME and --peer-urls")),
        }
    }
}

pub(super) async fn add(command: Connected<Add>) -> Result {
    let Add { placed: given, learner } = &command.own;
    let mut change = Change::begin(&command.cluster, given.address()?).await?;
    let (name, peer_urls) = match &change.placed {
        Some(placed) => (placed.name.clone(), vec![placed.peer_url()]),
        None => (given.member.clone(), given.peer_urls.clone()),
    };
    if change.find(&name).is_ok_and(|it| it.name == name || it.name.is_empty()) {
        return Err(format!(
            "{name:?} is a member already; if it has lost its data, use `holdfast member replace`"
        )
        .into());
    }
    // The cluster compares whole URLs, so it would accept one address twice, with http and with https.
    let is_given = |url: &&String| {
        peer_urls.iter().any(|new| new.split("://").last() == url.split("://").last())
    };
    if let Some(url) = change.members.iter().flat_map(|member| &member.peer_ur_ls).find(is_given) {
        return Err(format!(
            "the cluster has a member at {url:?} already; see `holdfast member list`"
        )
        .into());
    }
    let mut update = None;
    if change.placed.is_some() {
        update = change
            .prepare(None, Some(Member { peer_ur_ls: peer_urls.clone(), ..Member::default() }))?;
        let seen = change.overview().await?;
        change.require_quorum(&seen, None)?;
    }
    let request = pb::MemberAddRequest { peer_ur_ls: peer_urls.clone(), is_learner: *learner };
    let answer: pb::MemberAddResponse =
        change.caller.administer("Cluster/MemberAdd", request).await?;
    if let (Some(folder), Some(placed)) = (change.write(update.as_ref())?, &change.placed) {
        return line(format!(
            "Member {name} added. {}\n\n{}",
            folder.start_advice(placed),
            endpoint_advice(folder, placed)
        ));
    }
    line(format!(
        "Member {:x} added. Start it with its folder from `holdfast init`, or else with these variables:\n\n{}",
        answer.member.as_ref().map_or(0, |added| added.id),
        joining_variables(&name, &initial_cluster(&name, &answer), &peer_urls),
    ))
}

pub(super) async fn replace(command: Connected<Replace>) -> Result {
    let given = &command.own.member;
    let mut change =
        Change::begin(&command.cluster, given.contains('=').then_some(given.as_str())).await?;
    let seen = change.overview().await?;
    // The member that was asked first may have been cut off.
    change.members = all(&mut change.caller).await?.members;
    let old = change.find(given)?;
    let Member { id, is_learner, .. } = old;
    let called = change.placed.as_ref().map_or(given, |placed| &placed.name).clone();
    if seen
        .iter()
        .any(|it| it.id == id && it.report.as_ref().is_some_and(|report| report.leader_id != 0))
    {
        return Err(
            format!("{called} is running and takes part in the cluster; stop it first").into()
        );
    }
    change.require_quorum(&seen, Some(id))?;
    let peer_urls =
        change.placed.as_ref().map_or_else(|| old.peer_ur_ls.clone(), |it| vec![it.peer_url()]);
    let update = change
        .prepare(Some(&old), Some(Member { peer_ur_ls: peer_urls.clone(), ..old.clone() }))?;
    let member = update.as_ref().and_then(|update| update.member_at(peer_urls.first()?));

    let name = if old.name.is_empty() { "NAME" } else { &old.name };
    let replaced = async {
        change.caller.change("Cluster/MemberRemove", pb::MemberRemoveRequest { id }).await?;
        let request = pb::MemberAddRequest { peer_ur_ls: peer_urls.clone(), is_learner };
        change.caller.administer("Cluster/MemberAdd", request).await
    };
    let answer: pb::MemberAddResponse = replaced.await.map_err(|error| {
        let new = member.map_or_else(|| format!("{name} --peer-urls {}", peer_urls.join(",")), ToString::to_string);
        let learner = if is_learner { " --learner" } else { "" };
        format!("{error}; if `holdfast member list` no longer has it, finish with `holdfast member add {new}{learner}`")
    })?;
    if let (Some(folder), Some(member)) = (change.write(update.as_ref())?, member) {
        line(format!("Member {called} replaced. {}", folder.start_advice(member)))?;
        return change
            .placed
            .as_ref()
            .map_or(Ok(()), |placed| line(format!("\n{}", endpoint_advice(folder, placed))));
    }
    let hint = if old.name.is_empty() {
        "\n\nThe cluster has no name for this member yet: replace NAME with its name."
    } else {
        ""
    };
    let listed = initial_cluster(name, &answer);
    line(format!(
        "Member {called} replaced. Start it again, and it moves its old data aside. Unless its settings come from\n\
         the Helm chart or `holdfast init`, set these, so that it cannot bootstrap a second cluster:\n\n{}\n\n\
         In a configuration file, set these:\n\n\
         initial-cluster: {listed:?}\ninitial-cluster-state: existing{hint}",
        joining_variables(name, &listed, &peer_urls),
    ))
}

pub(super) async fn remove(command: Connected<Named>) -> Result {
    let mut change = Change::begin(&command.cluster, None).await?;
    let old = change.find(&command.own.member)?;
    let update = change.prepare(Some(&old), None)?;
    change.caller.change("Cluster/MemberRemove", pb::MemberRemoveRequest { id: old.id }).await?;
    line(format!("Member {:x} removed", old.id))?;
    let Some(folder) = change.write(update.as_ref())? else { return Ok(()) };
    line(format!(
        "\n{}\n\nRemove it from your clients' endpoints, and run:\n\n  {}",
        folder.stop_advice(),
        folder.load_command()
    ))
}

pub(super) async fn update(command: Connected<Placed>) -> Result {
    let given = &command.own;
    let mut change = Change::begin(&command.cluster, given.address()?).await?;
    let old = change.find(&given.member)?;
    let (mut peer_urls, mut update) = (given.peer_urls.clone(), None);
    if let Some(placed) = &change.placed {
        peer_urls = vec![placed.peer_url()];
        update = change
            .prepare(Some(&old), Some(Member { peer_ur_ls: peer_urls.clone(), ..old.clone() }))?;
        let seen = change.overview().await?;
        change.require_quorum(&seen, Some(old.id))?;
    }
    // A member that has moved has no leader until this change.
    let request = pb::MemberUpdateRequest { id: old.id, peer_ur_ls: peer_urls };
    change.caller.change_without_leader("Cluster/MemberUpdate", request).await?;
    line(format!("Member {:x} updated", old.id))?;
    let (Some(folder), Some(placed)) = (change.write(update.as_ref())?, &change.placed) else {
        return Ok(());
    };
    line(format!(
        "\nStop it, and take its data along if it changes machines. {}\n\n{}",
        folder.start_advice(placed),
        endpoint_advice(folder, placed)
    ))
}

fn endpoint_advice(folder: &Folder, member: &init::Member) -> String {
    format!(
        "Add {} to your clients' endpoints, and run:\n\n  {}",
        member.endpoint(),
        folder.load_command()
    )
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
