//! What `init` asks the running cluster. None of it changes the cluster.

use std::path::Path;

use super::Result;
use super::plan::{Member, Plan};
use crate::cli::client::endpoints::{Endpoints, with_leader};
use crate::cli::cluster::ClusterOptions;
use holdfast_backup::scratch::ScratchDir;
use holdfast_messages::pb::etcdserverpb::cluster_client::ClusterClient;
use holdfast_messages::pb::etcdserverpb::{self as pb, AuthenticateRequest, MemberListRequest};
use holdfast_state_machine::ROOT;

pub struct RunningCluster {
    options: ClusterOptions,
    endpoints: Endpoints,
}

impl RunningCluster {
    /// Connects to the endpoints of `options`, or else to the `known` members.
    ///
    /// It trusts only `ca`, because the shell may have the variables of another cluster.
    pub async fn open(
        options: &ClusterOptions,
        ca: &Path,
        known: &[Member],
    ) -> Result<RunningCluster> {
        let mut urls = options.given();
        if urls.is_empty() {
            urls = known.iter().map(Member::endpoint).collect();
        }
        if let Some(url) = urls.iter().find(|url| url.starts_with("http://")) {
            return Err(format!(
                "{url} has no TLS, so it may belong to another cluster: pass https URLs as --endpoints"
            )
            .into());
        }
        let options = trusting(options, ca);
        let mut endpoints = options.open_only(&urls)?;
        endpoints.census().await?;
        Ok(RunningCluster { options, endpoints })
    }

    /// The present members, sorted by name. This needs a quorum, because a single member's list may be out of date.
    pub async fn members(&mut self, given: &[Member], known: &[Member]) -> Result<Vec<Member>> {
        let list = |channel| async move {
            let request = with_leader(MemberListRequest { linearizable: true });
            ClusterClient::new(channel).member_list(request).await
        };
        let answer = self.endpoints.call_with_retry(self.options.time_limit(), list).await?;
        identify_all(&answer.members, given, known)
    }

    /// The password of the command's login, once the cluster has accepted it as root's.
    pub async fn root_password(&mut self) -> Result<String> {
        let login = self.options.login.login()?.filter(|login| login.user == ROOT);
        let login = login.ok_or("admin.env holds the password of root: pass --user root")?;
        let password = login.password();
        let request = AuthenticateRequest { name: ROOT.to_owned(), password: password.clone() };
        self.endpoints.call::<()>("Auth/Authenticate", request).await?;
        Ok(password)
    }

    /// Fails unless every member answers with a certificate of the plan's own authority.
    pub async fn require_new_certificates(&self, plan: &Plan) -> Result {
        let scratch = ScratchDir::temporary()?;
        std::fs::write(scratch.draft(), &plan.clients.certificate)?;
        let options = trusting(&self.options, &scratch.draft());
        for member in &plan.members {
            let mut endpoint = options.open_without_login(&[member.endpoint()])?;
            endpoint.call::<()>("/holdfast.v1.Monitor/Overview", ()).await.map_err(|error| {
                format!(
                    "{} may still need the old CAs: it must run with its new peer.pem and server.pem ({error})",
                    member.name
                )
            })?;
        }
        Ok(())
    }
}

fn trusting(options: &ClusterOptions, ca: &Path) -> ClusterOptions {
    let mut options = options.clone();
    options.login.tls.cacert = Some(ca.display().to_string());
    options.login.tls.insecure_skip_tls_verify = false;
    options
}

/// The members that the cluster has `listed`, sorted by name.
pub fn identify_all(
    listed: &[pb::Member],
    given: &[Member],
    known: &[Member],
) -> Result<Vec<Member>> {
    if let Some(absent) = given.iter().find(|it| !listed.iter().any(|listed| is_same(it, listed))) {
        return Err(format!(
            "the cluster has no member {} at {}: see `holdfast member list`, and announce it first with \
             `holdfast member add` or `holdfast member update`",
            absent.name,
            absent.peer_url()
        )
        .into());
    }
    let candidates = [given, known].concat();
    let members = listed.iter().map(|listed| identify(listed, &candidates));
    let mut members = members.collect::<Result<Vec<_>>>()?;
    members.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(members)
}

/// A peer URL alone may be mistyped, so one of the `candidates` or the member's own client URL must agree with it.
fn identify(listed: &pb::Member, candidates: &[Member]) -> Result<Member> {
    let published = listed.client_ur_ls.iter().filter_map(|url| Member::at(&listed.name, url));
    let mut candidates = candidates.iter().cloned().chain(published);
    candidates.find(|it| is_same(it, listed)).ok_or_else(|| {
        let name = if listed.name.is_empty() { "NAME" } else { &listed.name };
        format!(
            "the member at {} is new or has moved: run `holdfast init --update {name}=HOST[:PORT]`. Its one peer URL must \
             have https, HOST and the port after PORT, or else correct that with `holdfast member update`",
            listed.peer_ur_ls.join(",")
        )
        .into()
    })
}

/// A member has no name in the cluster before its first start.
fn is_same(member: &Member, listed: &pb::Member) -> bool {
    listed.peer_ur_ls == [member.peer_url()]
        && (listed.name.is_empty() || listed.name == member.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(text: &str) -> Vec<Member> {
        text.split_whitespace().map(|it| it.parse().unwrap()).collect()
    }

    /// Identifies a member whose clients use `h:2379`, while the folder has `a=h`.
    fn identified(name: &str, peer_url: &str, given: &str) -> Result<Vec<Member>> {
        let listed = pb::Member {
            name: name.to_owned(),
            peer_ur_ls: vec![peer_url.to_owned()],
            client_ur_ls: vec!["https://h:2379".to_owned()],
            ..pb::Member::default()
        };
        identify_all(&[listed], &members(given), &members("a=h"))
    }

    #[test]
    fn a_member_is_named_by_the_command_the_folder_or_the_cluster() {
        for (name, peer_url, given, expected) in [
            ("", "https://h:2380", "b=h", "b=h"),
            ("", "https://h:2380", "", "a=h"),
            ("c", "https://h:2380", "", "c=h"),
            ("a", "https://[::2]:8", "a=[::2]:7", "a=[::2]:7"),
        ] {
            assert_eq!(identified(name, peer_url, given).unwrap(), members(expected));
        }
    }

    #[test]
    fn an_unconfirmed_address_or_a_path_as_a_name_gets_no_folder() {
        for (name, peer_url, given, expected) in [
            ("a", "https://h:2379", "", "--update a=HOST"),
            ("a", "http://h:2380", "", "must have https"),
            ("", "https://new:2380", "", "--update NAME=HOST"),
            ("../a", "https://h:2380", "", "is new or has moved"),
            ("a", "https://h:2380", "b=h", "no member b"),
        ] {
            let error = identified(name, peer_url, given).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
