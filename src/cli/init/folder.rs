//! Keeps the administrator's folder in step with the commands that change members and root's password.
//!
//! A command finds the folder through `ca.crt`, which `admin.env` names. That CA has signed the certificate of the
//! member that responds, so the folder belongs to this cluster.

use std::fs::File;
use std::path::{Path, PathBuf};

use holdfast_common::shell::quoted;
use holdfast_messages::pb::etcdserverpb as pb;

use super::files::{lock, read_if_present};
use super::plan::{Member, Plan};
use super::running::identify_all;
use super::update::{Update, Wishes};
use super::{ADMIN_FILE, CA_FILE, DEFAULT_DAYS, PLAN_FILE, Result, SETTINGS_FILE};
use crate::cli::cluster::ClusterOptions;

const WISHES: Wishes = Wishes { password: None, drops_old_authorities: false, days: DEFAULT_DAYS };

/// The folder of `init`, locked.
pub struct Folder {
    out: PathBuf,
    plan: Plan,
    _lock: File,
}

impl Folder {
    /// The folder of the cluster to which `options` connect. `None` unless they trust only its CA.
    pub fn of(options: &ClusterOptions) -> Result<Option<Folder>> {
        let tls = &options.login.tls;
        let is_plain = |url: &String| url.to_ascii_lowercase().starts_with("http://");
        let is_verified =
            !tls.insecure_skip_tls_verify && !options.endpoints().iter().any(is_plain);
        let ca =
            tls.cacert.as_deref().map(Path::new).filter(|ca| is_verified && ca.ends_with(CA_FILE));
        let Some(out) = ca.and_then(Path::parent).filter(|out| out.join(PLAN_FILE).exists()) else {
            return Ok(None);
        };
        let out = if out.as_os_str().is_empty() { Path::new(".") } else { out }.to_owned();
        Ok(Some(Folder { _lock: lock(&out)?, plan: Plan::read(&out)?, out }))
    }

    /// The member that `NAME=HOST[:PORT]` means in this cluster.
    pub fn parse(&self, text: &str) -> Result<Member> {
        self.plan.place(text.parse::<Member>().map_err(|problem| format!("{text:?}: {problem}"))?)
    }

    pub fn member(&self, name: &str) -> Option<&Member> {
        self.plan.members.iter().find(|member| member.name == name)
    }

    /// The files for a cluster that will have the members `listed`. `placed` is new among them, or has moved.
    pub fn prepare(&self, listed: &[pb::Member], placed: Option<&Member>) -> Result<Update> {
        let members =
            identify_all(listed, placed.map_or(&[], std::slice::from_ref), &self.plan.members)?;
        let mut plan = self.plan.clone();
        plan.follow(members)?;
        Update::prepare(&self.out, &self.plan, plan, &WISHES)
    }

    /// Replaces root's password in `admin.env`, if that has one. Returns what the operator does next.
    pub fn save_password(&self, password: &str) -> Result<Option<String>> {
        let file = self.out.join(ADMIN_FILE);
        if !read_if_present(&file)?.is_some_and(|text| text.contains("root:")) {
            return Ok(None);
        }
        let mut plan = Plan { is_founded: true, ..self.plan.clone() };
        plan.set_root_password(password)?;
        let wishes = Wishes { password: Some(password), ..WISHES };
        Update::prepare(&self.out, &self.plan, plan, &wishes)?.write()?;
        Ok(Some(format!(
            "It is in {ADMIN_FILE} too. Load that again:\n\n  {}",
            self.load_command()
        )))
    }

    /// How to start `member` with its present folder.
    pub fn start_advice(&self, member: &Member) -> String {
        let Member { name, host, .. } = member;
        if self.plan.is_compose {
            return format!(
                "Start it:\n\n  {}",
                self.compose_command(&format!("up --detach {name}"))
            );
        }
        let folder = self.out.join(name).display().to_string();
        format!(
            "Copy the files of {} into /etc/holdfast/member on {host}, and start it there:\n\n  \
             systemctl enable --now holdfast\n\nWithout systemd, run `holdfast --config-file FOLDER/{SETTINGS_FILE}`.",
            quoted(&folder)
        )
    }

    /// How to keep a removed member from restarting.
    pub fn stop_advice(&self) -> String {
        match self.plan.is_compose {
            true => format!("Remove its container:\n\n  {}", self.compose_command("up --detach --no-recreate --remove-orphans")),
            false => "On its machine, run:\n\n  systemctl disable --now holdfast && rm -r /etc/holdfast/member".to_owned(),
        }
    }

    pub fn load_command(&self) -> String {
        format!(". {}", quoted(&self.out.join(ADMIN_FILE).display().to_string()))
    }

    fn compose_command(&self, arguments: &str) -> String {
        format!("cd {} && docker compose {arguments}", quoted(&self.out.display().to_string()))
    }
}
