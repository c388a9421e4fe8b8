//! `init`: makes the files of a secure cluster, and keeps them up to date. Only [`update`] and [`recover`] use the network.
//!
//! ```text
//! admin.env, ca.crt    for the commands of the administrator; clients need only ca.crt
//! authority.json       the plan of the cluster with the keys of its authorities, for all later changes
//! compose.yaml, .env   with --compose
//! NAME/                all that one member needs
//! ```

mod admin_env;
mod authority;
mod compose;
mod files;
mod folder;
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
pub(super) use self::folder::Folder;
use self::plan::Plan;
pub(super) use self::plan::{Member, hash as hash_password};
pub(super) use self::update::Update;
use super::cluster::ClusterOptions;
use super::notice;
use holdfast_common::shell::quoted;

const PLAN_FILE: &str = "authority.json";
const ADMIN_FILE: &str = "admin.env";
const CA_FILE: &str = "ca.crt";
const SETTINGS_FILE: &str = "holdfast.yaml";
const DEFAULT_DAYS: u16 = 730;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// The command line of `init`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  holdfast init a=10.0.0.1 b=10.0.0.2 c=10.0.0.3 --out cluster
  holdfast init a=127.0.0.1 b=127.0.0.2 c=127.0.0.3 --out trial    three members on this machine
  holdfast init --compose --out cluster                            three members under Docker Compose
  holdfast init --update --save-password --user root               if admin.env has another password than the cluster
  holdfast init --renew --out cluster

To change the members later, load admin.env and use `holdfast member`, which keeps the folder up to date.

Exit codes: 0 done, 1 refused, 2 wrong usage.")]
pub struct Options {
    /// Each member's name, and its address or host name. Clients use PORT, by default 2379, and members the next one
    #[arg(
        value_name = "NAME=HOST[:PORT]",
        required_unless_present_any = ["renew", "update", "recover", "compose"],
        conflicts_with = "renew"
    )]
    members: Vec<Member>,
    /// The folder of the cluster's files
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    out: PathBuf,
    /// Also write a project for Docker Compose. HOST:PORT is then where the host publishes a member's client port
    /// [default: member1=127.0.0.1:2379 member2=127.0.0.1:22379 member3=127.0.0.1:32379]
    #[arg(long, group = "action")]
    compose: bool,
    /// With --compose: the image of the members [default: holdfast]
    #[arg(long, value_name = "NAME", value_parser = compose::image, requires = "compose", conflicts_with_all = ["add", "renew", "update", "recover"])]
    image: Option<String>,
    /// Recreate missing files, and pick up membership changes that were made without this folder. Name only the members
    /// that are new or have moved
    #[arg(long, group = "action")]
    update: bool,
    /// With --update: verify the root password that this command uses, and write it into admin.env
    #[arg(long, requires = "update", conflicts_with_all = ["add", "renew", "recover", "compose"])]
    save_password: bool,
    /// With --update: no longer trust the CAs that --recover has replaced
    #[arg(long, requires = "update", conflicts_with_all = ["add", "renew", "recover", "compose"])]
    drop_old_authorities: bool,
    /// Only prepare the folders of additional members. `holdfast member add NAME=HOST` also adds them to the cluster
    #[arg(long, group = "action")]
    add: bool,
    /// Replace the certificates in the folders of all members
    #[arg(long, group = "action")]
    renew: bool,
    /// Recreate lost folders, with new CAs, from a copy of one member's folder and root's credentials
    #[arg(long, value_name = "FOLDER", group = "action")]
    recover: Option<PathBuf>,
    /// An additional host name or address at which clients reach the members, such as a load balancer's. Repeatable
    #[arg(long, value_name = "HOST", value_parser = plan::host, conflicts_with_all = ["add", "update"])]
    client_host: Vec<String>,
    /// How long the members' certificates are valid
    #[arg(long, default_value_t = DEFAULT_DAYS, value_parser = clap::value_parser!(u16).range(1..=3650))]
    days: u16,
    #[command(
        flatten,
        next_help_heading = "Connection of --update and --recover, which trust only the folder's ca.crt"
    )]
    cluster: Box<ClusterOptions>,
}

impl Options {
    /// The members of the command line, as they are meant in the cluster of `plan`.
    fn members_in(&self, plan: &Plan) -> Result<Vec<Member>> {
        if self.compose && self.members.is_empty() {
            return compose::DEFAULT_MEMBERS.iter().map(|it| plan.place(it.parse()?)).collect();
        }
        self.members.iter().map(|member| plan.place(member.clone())).collect()
    }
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
    let Options { out, client_host, .. } = options;
    let password = plan::random_text()?;
    let mut plan = Plan::new(&password, client_host.clone())?;
    plan.is_compose = options.compose;
    let members = &options.members_in(&plan)?;
    members.iter().try_for_each(|member| plan.add(member.clone()))?;
    write_new_cluster(&plan, &password, options)?;
    if members.len().is_multiple_of(2) {
        notice::print(format_args!(
            "warning: {} members survive no more failures than one fewer",
            members.len()
        ));
    }
    let [admin, secrets, ca] =
        [ADMIN_FILE, PLAN_FILE, CA_FILE].map(|name| quoted(&out.join(name).display().to_string()));
    if plan.is_compose {
        let out = quoted(&out.display().to_string());
        return Ok(format!(
            "Start the cluster:\n\n  cd {out} && docker compose up --detach && . ./{ADMIN_FILE} && holdfast status --wait 5m\n\n\
             Keep {out} secret, and do not lose it. Clients need {ca}."
        ));
    }
    let starts = String::from_iter(members.iter().map(|member| start_command(member, out)));
    Ok(format!(
        "Copy each folder to its machine, and start the member there:\n\n{starts}\n\
         Then run:\n\n  . {admin} && holdfast status --wait 5m\n\n\
         Keep {admin} and {secrets} secret, and do not lose them. Clients need {ca}."
    ))
}

/// Writes all files of `plan` into a folder that is empty or does not exist.
fn write_new_cluster(
    plan: &Plan,
    password: &str,
    Options { out, days, image, .. }: &Options,
) -> Result {
    create_folder(out)?;
    let _lock = lock(out)?;
    if fs::read_dir(out)?.next().is_some() {
        return Err(format!(
            "{} is not empty: pass another --out, or use --update or --renew",
            out.display()
        )
        .into());
    }
    if plan.is_compose {
        compose::create(plan, out, image.as_deref().unwrap_or("holdfast"))?;
    }
    write(&out.join(ADMIN_FILE), &admin_env::text(out, plan, Some(password))?)?;
    write(&out.join(CA_FILE), &plan.clients.trusted())?;
    plan.write(out)?;
    plan.members.iter().try_for_each(|member| make_folder(plan, member, out, *days))
}

fn change(options: &Options) -> Result<String> {
    let Options { out, renew, client_host, days, .. } = options;
    let _lock = lock(out)?;
    let mut plan = Plan::read(out)?;
    let members = &options.members;
    if plan.is_compose && !members.is_empty() {
        return Err("under Compose, use `holdfast member add NAME=HOST:PORT`".into());
    }
    if plan.members.len() == 1 && !plan.is_founded && !members.is_empty() {
        return Err("to grow a cluster of one, use `holdfast member add NAME=HOST`, or first run `holdfast init --update`".into());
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
            write_files(&plan, &out.join(&member.name), plan.certificates(member, *days)?)?;
        }
        if plan.is_compose {
            return Ok(format!(
                "The new certificates are valid for {days} days. The members use them within ten seconds."
            ));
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
    write_files(plan, &out.join(&member.name), files)
}

fn start_command(member: &Member, out: &Path) -> String {
    let settings = out.join(&member.name).join(SETTINGS_FILE).display().to_string();
    format!("  holdfast --config-file {}    # on {}\n", quoted(&settings), member.host)
}
