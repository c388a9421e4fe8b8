//! Rewrites the folders for the present members of the running cluster, in `init --update` and in `member`.
//!
//! Invariants:
//!
//! - No folder can found a cluster afterwards, not even that of a removed member.
//! - Nothing is deleted, and only files that `init` makes are written. A folder may contain its member's data.
//! - All files are prepared before the first is written, and the plan is written last. So a refusal changes nothing,
//!   and a second run completes an interrupted one.

use std::path::{Path, PathBuf};

use holdfast_common::shell::quoted;

use super::files::{lock, read_if_present, write, write_files};
use super::plan::{Member, Plan};
use super::running::RunningCluster;
use super::settings::{ROOT_PASSWORD_HASH, Settings};
use super::{ADMIN_FILE, CA_FILE, Options, Result, SETTINGS_FILE, admin_env, compose};
use crate::cli::notice;

/// The files to write into one folder, and what the operator must do about them.
struct Change {
    folder: PathBuf,
    files: Vec<(&'static str, String)>,
    advice: String,
}

/// What an update does besides following the members.
pub struct Wishes<'a> {
    /// Root's password, for `admin.env`.
    pub password: Option<&'a str>,
    pub drops_old_authorities: bool,
    /// How long new certificates are valid.
    pub days: u16,
}

/// The new files of a cluster's folder, not written yet.
pub struct Update {
    out: PathBuf,
    before: Vec<Member>,
    plan: Plan,
    changes: Vec<Change>,
    admin_env: String,
}

pub async fn run(options: &Options) -> Result<String> {
    let out = &options.out;
    let _lock = lock(out)?;
    let before = Plan::read(out)?;
    let (mut plan, given) = (before.clone(), options.members_in(&before)?);
    let mut cluster =
        RunningCluster::open(&options.cluster, &out.join(CA_FILE), &before.members).await?;
    plan.follow(cluster.members(&given, &before.members).await?)?;
    let password = if options.save_password { Some(cluster.root_password().await?) } else { None };
    if let Some(password) = &password {
        plan.set_root_password(password)?;
    }
    let drops_old_authorities = options.drop_old_authorities;
    if drops_old_authorities {
        cluster.require_new_certificates(&plan).await?;
        plan.peers.predecessors.clear();
        plan.clients.predecessors.clear();
    }
    let wishes =
        Wishes { password: password.as_deref(), drops_old_authorities, days: options.days };
    let update = Update::prepare(out, &before, plan, &wishes)?;
    if drops_old_authorities {
        write(&out.join(CA_FILE), &update.plan.clients.trusted())?;
    }
    update.write()?;

    let mut report = String::new();
    // Compose mounts the folders, and a password concerns no running member.
    if !update.plan.is_compose
        && (!options.save_password || update.before != update.plan.members || drops_old_authorities)
    {
        for Change { folder, advice, .. } in &update.changes {
            report += &format!("{}: {advice}\n", folder.display());
        }
        report.push('\n');
    }
    if drops_old_authorities {
        report += "To stop trusting the old CAs now, reload each member after the copy, and distribute ca.crt to all \
                   clients.\n\n";
    }
    Ok(format!("{report}Now run:\n\n  . {}", quoted(&out.join(ADMIN_FILE).display().to_string())))
}

impl Update {
    /// Compares the files in `out`, which follow from `before`, with those of `plan`.
    pub fn prepare(out: &Path, before: &Plan, plan: Plan, wishes: &Wishes<'_>) -> Result<Update> {
        let has_new_list = !before.is_founded || plan.members != before.members;
        let mut changes = Vec::new();
        for member in &plan.members {
            let known = before.members.iter().find(|it| it.name == member.name);
            changes.push(of_present(&plan, member, known, has_new_list, out, wishes)?);
        }
        for member in &before.members {
            if plan.members.iter().all(|now| now.name != member.name) {
                changes.push(of_removed(&plan, member, out)?);
            }
        }
        let admin_env = admin_env::text(out, &plan, wishes.password)?;
        Ok(Update { out: out.to_owned(), before: before.members.clone(), plan, changes, admin_env })
    }

    /// The member at `peer_url`.
    pub fn member_at(&self, peer_url: &str) -> Option<&Member> {
        self.plan.members.iter().find(|member| member.peer_url() == peer_url)
    }

    pub fn write(&self) -> Result {
        let Update { out, before, plan, changes, admin_env } = self;
        for Change { folder, files, .. } in changes.iter().filter(|it| !it.files.is_empty()) {
            write_files(plan, folder, files.clone())?;
        }
        if plan.is_compose
            && let Some(text) = compose::update(out, before, &plan.members)?
        {
            notice::print(text);
        }
        write(&out.join(ADMIN_FILE), admin_env)?;
        plan.write(out)
    }
}

fn of_present(
    plan: &Plan,
    member: &Member,
    before: Option<&Member>,
    has_new_list: bool,
    out: &Path,
    wishes: &Wishes<'_>,
) -> Result<Change> {
    let folder = out.join(&member.name);
    let is_missing = |name: &str| !folder.join(name).exists();
    let has_new_address = before != Some(member);

    let mut files = Vec::from(plan.settings(member));
    // The folder of a returning name may trust an authority that was dropped meanwhile.
    let has_new_trust = wishes.drops_old_authorities || before.is_none();
    files.retain(|(name, _)| is_missing(name) || has_new_trust && name.ends_with(".crt"));
    // Only members may reach a peer port, so it is unknown whether the machine has a peer.pem of the remaining authority.
    let needs_certificates = has_new_address || has_new_trust;
    let certificates = plan.certificates(member, wishes.days)?.into_iter();
    files.extend(certificates.filter(|(name, _)| needs_certificates || is_missing(name)));
    if let Some(mut settings) = read_settings(&folder)? {
        let old_text = settings.text();
        settings.replace("initial-cluster", &plan.initial_cluster());
        settings.forbid_founding();
        if wishes.password.is_some() {
            settings.replace(ROOT_PASSWORD_HASH, &plan.root_password_hash);
        }
        if has_new_address {
            for (key, url) in member.urls() {
                settings.replace(key, &url);
            }
        }
        // An interrupted run may have written the new list without asking for the copy.
        if has_new_list || settings.text() != old_text {
            files.push((SETTINGS_FILE, settings.text()));
        }
    }

    let host = &member.host;
    let names = Vec::from_iter(files.iter().map(|(name, _)| *name)).join(", ");
    let advice = match before {
        None => format!("new; copy it to {host}, and start the member"),
        Some(_) if has_new_address => {
            format!("moved; copy it to {host}, and start the member there with its data")
        }
        Some(_) if files.is_empty() => "unchanged".to_owned(),
        Some(_) => format!("copy {names} to {host}, for the member's next start"),
    };
    Ok(Change { folder, files, advice })
}

fn of_removed(plan: &Plan, member: &Member, out: &Path) -> Result<Change> {
    let folder = out.join(&member.name);
    let mut files = Vec::new();
    if let Some(mut settings) = read_settings(&folder)? {
        settings.forbid_founding();
        files.push((SETTINGS_FILE, settings.text()));
    }
    let host = &member.host;
    let advice = match plan.members.iter().find(|it| it.host == *host) {
        Some(other) => format!(
            "not a member; never start it again, but keep the service of {} on {host}",
            other.name
        ),
        None => {
            format!("not a member; disable its service on {host}, and delete its settings there")
        }
    };
    Ok(Change { folder, files, advice })
}

fn read_settings(folder: &Path) -> Result<Option<Settings>> {
    let file = folder.join(SETTINGS_FILE);
    let Some(text) = read_if_present(&file)? else { return Ok(None) };
    let settings = Settings::parse(&text).map_err(|problem| {
        format!("{}: {problem}; add it, or rename the file to get a new one", file.display())
    })?;
    Ok(Some(settings))
}
