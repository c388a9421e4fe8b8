//! `init`: makes the files of a secure cluster, without any network.
//!
//! ```text
//! admin.env, ca.crt    for the commands of the administrator; clients need only ca.crt
//! authority.json       the plan of the cluster with the keys of its authorities, for --add and --renew
//! NAME/                all that one member needs
//! ```

mod authority;
mod plan;

use std::error::Error;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;

use self::plan::{Member, Plan};
use super::notice;
use crate::vfs::read_key_file;

const PLAN_FILE: &str = "authority.json";

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// The command line of `init`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  holdfast init a=10.0.0.1 b=10.0.0.2 c=10.0.0.3 --out cluster
  holdfast init a=127.0.0.1 b=127.0.0.2 c=127.0.0.3 --out trial    three members on this machine
  holdfast init --add d=10.0.0.4 --out cluster
  holdfast init --renew --out cluster

Exit codes: 0 done, 1 refused, 2 wrong usage.")]
pub struct Options {
    /// Each member's name, and its address or host name. Clients use PORT, by default 2379, and members the next one
    #[arg(
        value_name = "NAME=HOST[:PORT]",
        required_unless_present = "renew",
        conflicts_with = "renew"
    )]
    members: Vec<Member>,
    /// The folder of the cluster's files
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    out: PathBuf,
    /// Prepare the folders of further members
    #[arg(long, conflicts_with = "renew")]
    add: bool,
    /// Replace the certificates in the folders of all members
    #[arg(long)]
    renew: bool,
    /// A further host name or address by which clients reach the members, such as that of a balancer. Repeatable
    #[arg(long, value_name = "HOST", value_parser = plan::host, conflicts_with = "add")]
    client_host: Vec<String>,
    /// How long the members' certificates are valid
    #[arg(long, default_value_t = 730, value_parser = clap::value_parser!(u16).range(1..=3650))]
    days: u16,
}

pub fn run(options: &Options) -> ExitCode {
    let done = if options.renew || options.add { change(options) } else { create(options) };
    let done = done
        .and_then(|text| Ok(writeln!(io::stdout(), "{text}")?))
        .inspect_err(|error| notice::print(error));
    notice::flush();
    done.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn create(Options { members, out, client_host, days, .. }: &Options) -> Result<String> {
    let password = plan::random_text()?;
    let mut plan = Plan::new(&password, client_host.clone())?;
    members.iter().try_for_each(|member| plan.add(member.clone()))?;
    DirBuilder::new().recursive(true).mode(0o700).create(out).map_err(at(out))?;
    let _lock = lock(out)?;
    if fs::read_dir(out)?.next().is_some() {
        return Err(format!(
            "{} is not empty: give another --out, or use --add or --renew",
            out.display()
        )
        .into());
    }
    if members.len().is_multiple_of(2) {
        notice::print(format_args!(
            "warning: {} members survive no more failures than one fewer",
            members.len()
        ));
    }
    let endpoints = Vec::from_iter(members.iter().map(Member::client_url)).join(",");
    let variables = [
        ("ENDPOINTS", endpoints),
        ("CACERT", out.canonicalize()?.join("ca.crt").display().to_string()),
        ("USER", format!("root:{password}")),
    ];
    let exports =
        variables.map(|(name, value)| format!("export ETCDCTL_{name}={}\n", quoted(&value)));
    write(&out.join("admin.env"), &(exports.concat() + "unset ETCDCTL_PASSWORD\n"))?;
    write(&out.join("ca.crt"), &plan.clients.certificate)?;
    write(&out.join(PLAN_FILE), &serde_json::to_string_pretty(&plan)?)?;
    let mut text = "Copy each folder to its machine, and start the member there:\n\n".to_owned();
    for member in members {
        text += &make_folder(&plan, member, out, *days)?;
    }
    let [admin, secrets, ca] = ["admin.env", PLAN_FILE, "ca.crt"]
        .map(|name| quoted(&out.join(name).display().to_string()));
    Ok(format!(
        "{text}\nThen run:\n\n  . {admin} && holdfast status\n\nKeep {admin} and {secrets} secret, and do not lose them. Clients need {ca}."
    ))
}

fn change(Options { members, out, renew, client_host, days, .. }: &Options) -> Result<String> {
    let (_lock, file) = (lock(out)?, out.join(PLAN_FILE));
    let stored = read_key_file(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let mut plan: Plan = stored.map_err(|error| {
        at(&file)(error) + "; --out must be the folder that `holdfast init` made"
    })?;
    if plan.members.len() == 1 && !members.is_empty() {
        return Err("a cluster of one cannot grow this way, because its member would begin a second cluster after losing its \
                    data: run `holdfast init` for all members, and restore a snapshot on each".into());
    }
    plan.client_hosts.extend(client_host.iter().cloned());
    let mut plans = Vec::new();
    for member in members {
        if out.join(&member.name).exists() {
            return Err(format!(
                "{} exists; choose another name, or remove the folder",
                out.join(&member.name).display()
            )
            .into());
        }
        // A member whose folder is gone gets a new one, perhaps at another address.
        plan.members
            .retain(|known| known.name != member.name || members[..plans.len()].contains(known));
        plan.add(member.clone())?;
        plans.push((member, plan.clone()));
    }
    write(&file, &serde_json::to_string_pretty(&plan)?)?;
    if *renew {
        for member in &plan.members {
            write_files(&out.join(&member.name), plan.certificates(member, *days)?)?;
        }
        return Ok(format!(
            "The new certificates are valid for {days} days. Copy peer.pem and server.pem from each member's folder to its\n\
             machine. Members use them within ten seconds, or under systemd after `systemctl reload holdfast`."
        ));
    }
    let mut text =
        "Copy each folder to its machine. Then announce and start one member after the other:\n\n"
            .to_owned();
    for (member, plan) in plans {
        text += &format!(
            "  holdfast member add {} --peer-urls {}\n",
            member.name,
            quoted(&member.peer_url())
        );
        text += &make_folder(&plan, member, out, *days)?;
    }
    Ok(text + "\nAfterwards add them to the endpoints of your clients and of admin.env.")
}

/// Returns the line with the command that starts the member.
fn make_folder(plan: &Plan, member: &Member, out: &Path, days: u16) -> Result<String> {
    let folder = out.join(&member.name);
    write_files(
        &folder,
        plan.settings(member).into_iter().chain(plan.certificates(member, days)?),
    )?;
    Ok(format!(
        "  holdfast --config-file {}    # on {}\n",
        quoted(&folder.join("holdfast.yaml").display().to_string()),
        member.host
    ))
}

fn write_files(folder: &Path, files: impl IntoIterator<Item = (&'static str, String)>) -> Result {
    DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(at(folder))?;
    files.into_iter().try_for_each(|(name, text)| write(&folder.join(name), &text))
}

/// Replaces a file in one step, because a member may be reading it. Only certificates are readable by others.
fn write(path: &Path, text: &str) -> Result {
    let (draft, mode) = (
        path.with_extension("new"),
        if path.extension() == Some("crt".as_ref()) { 0o644 } else { 0o600 },
    );
    let written = File::options().write(true).create_new(true).mode(mode).open(&draft).and_then(
        |mut file| {
            // A container's member may own the file.
            let before = fs::metadata(path).ok().filter(|_| rustix::process::geteuid().is_root());
            before.map_or(Ok(()), |it| {
                std::os::unix::fs::fchown(&file, Some(it.uid()), Some(it.gid()))
            })?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&draft, path)
        },
    );
    Ok(written.map_err(at(&draft))?)
}

fn lock(folder: &Path) -> Result<File> {
    let file = File::open(folder).map_err(at(folder))?;
    match file.try_lock() {
        Err(fs::TryLockError::WouldBlock) => {
            Err(format!("another `holdfast init` is writing {}", folder.display()).into())
        }
        // Some network file systems cannot lock a directory.
        _ => Ok(file),
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

/// `text` as one word of a shell.
fn quoted(text: &str) -> String {
    match text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:,".contains(&byte)) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
