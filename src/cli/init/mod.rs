//! `init`: makes the files of a secure cluster, and keeps them up to date. Only [`update`] and [`recover`] use the network.
//!
//! ```text
//! admin.env, ca.crt    for the commands of the administrator; clients need only ca.crt
//! authority.json       the plan of the cluster with the keys of its authorities, for all later changes
//! NAME/                all that one member needs
//! ```

mod admin_env;
mod authority;
mod files;
mod plan;
mod recover;
mod running;
mod settings;
mod update;

use std::error::Error;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;

use self::files::{create_folder, lock, write, write_files};
use self::plan::{Member, Plan};
use super::cluster::ClusterOptions;
use super::notice;
use holdfast_common::shell::quoted;

const PLAN_FILE: &str = "authority.json";
const ADMIN_FILE: &str = "admin.env";
const CA_FILE: &str = "ca.crt";
const SETTINGS_FILE: &str = "holdfast.yaml";

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// The command line of `init`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  holdfast init a=10.0.0.1 b=10.0.0.2 c=10.0.0.3 --out cluster
  holdfast init a=127.0.0.1 b=127.0.0.2 c=127.0.0.3 --out trial    three members on this machine
  holdfast init --update d=10.0.0.4 --out cluster                  after `member add` or `member update`
  holdfast init --update --out cluster                             after `member remove`
  holdfast init --update --save-password --user root               after a new password or a restore
  holdfast init --renew --out cluster

Exit codes: 0 done, 1 refused, 2 wrong usage.")]
pub struct Options {
    /// Each member's name, and its address or host name. Clients use PORT, by default 2379, and members the next one
    #[arg(
        value_name = "NAME=HOST[:PORT]",
        required_unless_present_any = ["renew", "update", "recover"],
        conflicts_with = "renew"
    )]
    members: Vec<Member>,
    /// The folder of the cluster's files
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    out: PathBuf,
    /// Rewrite the folders for the present members of the running cluster. Name only those that are new or have moved
    #[arg(long, group = "action")]
    update: bool,
    /// With --update: check root's password of this login, and write it into admin.env
    #[arg(long, requires = "update", conflicts_with_all = ["add", "renew", "recover"])]
    save_password: bool,
    /// With --update: no longer trust the authorities that --recover has replaced
    #[arg(long, requires = "update", conflicts_with_all = ["add", "renew", "recover"])]
    drop_old_authorities: bool,
    /// Prepare the folders of further members, without asking the cluster
    #[arg(long, group = "action")]
    add: bool,
    /// Replace the certificates in the folders of all members
    #[arg(long, group = "action")]
    renew: bool,
    /// Make lost folders again, with new authorities, from a copy of one member's folder and root's login
    #[arg(long, value_name = "FOLDER", group = "action")]
    recover: Option<PathBuf>,
    /// A further host name or address by which clients reach the members, such as that of a balancer. Repeatable
    #[arg(long, value_name = "HOST", value_parser = plan::host, conflicts_with_all = ["add", "update"])]
    client_host: Vec<String>,
    /// How long the members' certificates are valid
    #[arg(long, default_value_t = 730, value_parser = clap::value_parser!(u16).range(1..=3650))]
    days: u16,
    #[command(
        flatten,
        next_help_heading = "Connection of --update and --recover, which trust only the folder's ca.crt"
    )]
    cluster: Box<ClusterOptions>,
}

pub async fn run(options: Options) -> ExitCode {
    let done = match &options.recover {
        Some(folder) => recover::run(&options, folder).await,
        None if options.update => update::run(&options).await,
        None if options.renew || options.add => change(&options),
        None => create(&options),
    };
    let done = done
        .and_then(|text| Ok(writeln!(io::stdout(), "{text}")?))
        .inspect_err(|error| notice::print(error));
    done.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn create(options: &Options) -> Result<String> {
    let Options { members, out, client_host, .. } = options;
    let password = plan::random_text()?;
    let mut plan = Plan::new(&password, client_host.clone())?;
    members.iter().try_for_each(|member| plan.add(member.clone()))?;
    write_new_cluster(&plan, &password, options)?;
    if members.len().is_multiple_of(2) {
        notice::print(format_args!(
            "warning: {} members survive no more failures than one fewer",
            members.len()
        ));
    }
    let mut text = "Copy each folder to its machine, and start the member there:\n\n".to_owned();
    for member in members {
        text += &start_command(member, out);
    }
    let [admin, secrets, ca] =
        [ADMIN_FILE, PLAN_FILE, CA_FILE].map(|name| quoted(&out.join(name).display().to_string()));
    let out = quoted(&out.display().to_string());
    Ok(format!(
        "{text}\nThen run:\n\n  . {admin} && holdfast status\n\n\
         As soon as the cluster serves, run this and copy the files that it names. Otherwise members that lose \
         their data could found a second cluster:\n\n  holdfast init --update --out {out}\n\n\
         Keep {admin} and {secrets} secret, and do not lose them. Clients need {ca}."
    ))
}

/// Writes all files of `plan` into a folder that is empty or does not exist.
fn write_new_cluster(plan: &Plan, password: &str, Options { out, days, .. }: &Options) -> Result {
    create_folder(out)?;
    let _lock = lock(out)?;
    if fs::read_dir(out)?.next().is_some() {
        return Err(format!(
            "{} is not empty: give another --out, or use --update or --renew",
            out.display()
        )
        .into());
    }
    write(&out.join(ADMIN_FILE), &admin_env::text(out, plan, Some(password))?)?;
    write(&out.join(CA_FILE), &plan.clients.trusted())?;
    plan.write(out)?;
    plan.members.iter().try_for_each(|member| make_folder(plan, member, out, *days))
}

fn change(Options { members, out, renew, client_host, days, .. }: &Options) -> Result<String> {
    let _lock = lock(out)?;
    let mut plan = Plan::read(out)?;
    if plan.members.len() == 1 && !plan.is_founded && !members.is_empty() {
        return Err("a cluster of one cannot grow yet, because its member would begin a second cluster after losing its \
                    data: first run `holdfast init --update`, and copy the member's new settings to it".into());
    }
    plan.client_hosts.extend(client_host.iter().cloned());
    let mut plans = Vec::new();
    for member in members {
        if out.join(&member.name).exists() {
            return Err(format!(
                "{} exists; choose another name. To move that member, run `holdfast member update`, and then \
                 this command with --update in place of --add",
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
    plan.write(out)?;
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
        make_folder(&plan, member, out, *days)?;
        text += &start_command(member, out);
    }
    Ok(
        text + "\nAfterwards add them to the endpoints of your clients, and run `holdfast init --update`."
    )
}

fn make_folder(plan: &Plan, member: &Member, out: &Path, days: u16) -> Result {
    let files = plan.settings(member).into_iter().chain(plan.certificates(member, days)?);
    write_files(&out.join(&member.name), files)
}

fn start_command(member: &Member, out: &Path) -> String {
    let settings = out.join(&member.name).join(SETTINGS_FILE).display().to_string();
    format!("  holdfast --config-file {}    # on {}\n", quoted(&settings), member.host)
}
