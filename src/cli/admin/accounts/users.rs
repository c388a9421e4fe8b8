//! `user`: its command line, and the changes of existing users.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};

use super::calls::{accounts, allow_backups, grant_role, require_accounts};
use super::{Name, Shown, add, leases, show};
use crate::cli::admin::danger::{Danger, Narrowing, Risky};
use crate::cli::admin::print::{Listing, line, shown};
use crate::cli::admin::{Caller, Connected, Result, wrong};
use crate::cli::init::{self, Folder};
use crate::cli::{duration, notice, password};
use holdfast_messages::pb::etcdserverpb as pb;
use holdfast_messages::pb::holdfastpb::{Account, RotatePasswordRequest};
use holdfast_server::process::password_request::{self, Request};
use holdfast_state_machine::{PasswordHash, ROOT};

/// The limit of RotatePassword.
const MAX_KEEP_OLD: Duration = Duration::from_secs(366 * 24 * 3600);

#[derive(Debug, Subcommand)]
pub enum User {
    /// Create a user, optionally with access to a prefix
    #[command(after_help = "Example:\n  holdfast user add billing --prefix billing/")]
    Add(Connected<add::Add>),
    /// Delete a user. Its roles stay
    Delete(Connected<Risky<Name>>),
    /// Print a user's roles, whether it may make backups, and when its old password expires
    Get(Connected<Shown>),
    /// List the users
    List(Connected<Listing>),
    /// Change the password of a user. Without --keep-old, the old one stops working immediately, even for
    /// running jobs
    #[command(after_help = "Examples:\n  holdfast user passwd billing --keep-old 1d\n  \
        holdfast user passwd root --data-dir /var/lib/holdfast    on a member's machine")]
    Passwd(Connected<Risky<Passwd>>),
    /// Grant a role to a user
    GrantRole(Connected<Pairing>),
    /// Revoke a role from a user
    RevokeRole(Connected<Risky<Pairing>>),
    /// Let a user save and confirm snapshots, which contain all keys and password hashes
    GrantBackups(Connected<Name>),
    /// Revoke a user's permission to make backups
    RevokeBackups(Connected<Name>),
    /// End a user's leases and sessions, with their keys and locks. The records of lock --once stay
    #[command(after_help = "Example:\n  holdfast user revoke-leases billing --dry-run")]
    RevokeLeases(Connected<leases::Revocation>),
}

#[derive(Debug, Args)]
pub struct Pairing {
    /// The user
    name: String,
    /// The role
    role: String,
}

#[derive(Debug, Args)]
pub struct NewLogin {
    /// NAME or NAME:PASSWORD. Without a password, it is read from the terminal or standard input
    pub(super) name: String,
    /// The new password
    #[arg(long, value_name = "PASSWORD")]
    new_user_password: Option<String>,
    /// A file with the new password
    #[arg(long, value_name = "PATH", conflicts_with = "new_user_password")]
    new_password_file: Option<PathBuf>,
    /// Accepted for etcdctl's scripts
    #[arg(long, hide = true, num_args(0..=1), require_equals = true)]
    interactive: Option<Option<bool>>,
}

#[derive(Debug, Args)]
pub struct Passwd {
    #[command(flatten)]
    login: NewLogin,
    /// Keep the old password valid for this long, as in 30m or 7d, so that running jobs can switch to the
    /// new one
    #[arg(long, value_name = "DURATION", value_parser = keep_old)]
    keep_old: Option<Duration>,
    /// Instead of authenticating, ask the member that runs in this data directory. Use this if the root
    /// password is lost
    #[arg(long, value_name = "PATH", conflicts_with = "dry_run")]
    data_dir: Option<PathBuf>,
}

fn keep_old(text: &str) -> std::result::Result<Duration, String> {
    let time = duration::parse(text)?;
    let is_allowed = (Duration::from_secs(1)..=MAX_KEEP_OLD).contains(&time);
    if is_allowed { Ok(time) } else { Err("expected a duration from 1s to 366d".to_owned()) }
}

impl NewLogin {
    fn user(&self) -> &str {
        let has_flag = self.new_user_password.is_some() || self.new_password_file.is_some();
        match self.name.split_once(':') {
            Some((name, _)) if !has_flag => name,
            _ => &self.name,
        }
    }

    /// The name and the password.
    pub(super) fn read(&self) -> Result<(String, String)> {
        let password =
            match (&self.new_user_password, &self.new_password_file, self.name.split_once(':')) {
                (Some(password), ..) => password.clone(),
                (_, Some(file), _) => password::from_file(file)?,
                (.., Some((_, password))) => password.to_owned(),
                _ => match password::ask("New password: ").transpose()? {
                    Some(first)
                        if password::ask("Again: ").transpose()?.as_ref() == Some(&first) =>
                    {
                        first
                    }
                    Some(_) => return Err(wrong("the two passwords differ")),
                    None => password::from_file(Path::new("/dev/stdin"))?,
                },
            };
        if password.is_empty() {
            Err(wrong("the password is empty"))
        } else {
            Ok((self.user().to_owned(), password))
        }
    }
}

pub(in crate::cli::admin) async fn user(action: User) -> Result {
    match action {
        User::Add(command) => add::run(command).await,
        User::Delete(command) => {
            let (Risky { own: Name { name }, caution }, mut caller) = command.open().await?;
            caution.check(&mut caller, Danger::DeletedUser(&name)).await?;
            caller
                .change("Auth/UserDelete", pb::AuthUserDeleteRequest { name: name.clone() })
                .await?;
            line(format!("User {} deleted", shown(&name)))
        }
        User::Get(command) => show::get(command).await,
        User::List(command) => show::list(command).await,
        User::Passwd(command) => passwd(command).await,
        User::GrantBackups(command) => set_backups(command, true).await,
        User::RevokeBackups(command) => set_backups(command, false).await,
        User::RevokeLeases(command) => leases::revoke(command).await,
        User::GrantRole(command) => {
            let (Pairing { name, role }, mut caller) = command.open().await?;
            grant_role(&mut caller, &name, &role).await?;
            line(format!("Role {} is granted to user {}", shown(&role), shown(&name)))
        }
        User::RevokeRole(command) => {
            let (Risky { own: Pairing { name, role }, caution }, mut caller) =
                command.open().await?;
            let narrowing = Narrowing::RevokedRole { user: &name, role: &role };
            caution.check(&mut caller, Danger::Rights(narrowing)).await?;
            let done = format!("Role {} is revoked from user {}", shown(&role), shown(&name));
            caller
                .change("Auth/UserRevokeRole", pb::AuthUserRevokeRoleRequest { name, role })
                .await?;
            line(done)
        }
    }
}

async fn passwd(command: Connected<Risky<Passwd>>) -> Result {
    let keep_old_seconds =
        command.own.own.keep_old.map(|it| it.as_secs() + u64::from(it.subsec_nanos() > 0));
    if let Passwd { login, data_dir: Some(data_dir), .. } = &command.own.own {
        let (user, password) = login.read()?;
        let hash = PasswordHash(init::hash_password(&password)?);
        password_request::send(data_dir, &Request { user, hash, keep_old_seconds }).await?;
        return line("Password updated");
    }
    let options = command.cluster.clone();
    let (Risky { own: Passwd { login, keep_old, .. }, caution }, mut caller) =
        command.open().await?;
    let danger = if keep_old.is_some() {
        require_accounts(&mut caller, "--keep-old").await?;
        Danger::Rotation(login.user())
    } else {
        Danger::NewPassword(login.user())
    };
    // The warning comes before the prompt, at which a person can still stop.
    caution.check(&mut caller, danger).await?;
    let (name, password) = login.read()?;
    let is_root = name == ROOT;
    match keep_old_seconds {
        Some(seconds) => rotate(&mut caller, name, password.clone(), seconds).await?,
        None => {
            let request = pb::AuthUserChangePasswordRequest {
                name,
                password: password.clone(),
                ..Default::default()
            };
            caller.change("Auth/UserChangePassword", request).await?;
            line("Password updated")?;
        }
    }
    if !is_root {
        return Ok(());
    }
    match Folder::of(&options)
        .and_then(|folder| folder.map_or(Ok(None), |it| it.save_password(&password)))
    {
        Ok(advice) => advice.map_or(Ok(()), line),
        Err(error) => {
            notice::print(format_args!(
                "admin.env still has the old password: {error}; then run `holdfast init --update --save-password --user root`"
            ));
            Ok(())
        }
    }
}

async fn rotate(
    caller: &mut Caller,
    name: String,
    password: String,
    keep_old_seconds: u64,
) -> Result {
    let before = accounts(caller, &name).await?.unwrap_or_default();
    let request = RotatePasswordRequest { name, password, keep_old_seconds };
    let account: Account =
        caller.administer("/holdfast.v1.Accounts/RotatePassword", request).await?;
    if before.iter().any(|it| it.old_password_ends_unix_seconds > 0) {
        notice::print("the user had this password already, so the deadline has not moved");
    }
    match show::old_password(&account) {
        Some(old) => line(format!("Password updated\nOld password: {old}")),
        None => line("The user has this password, and no old one is valid"),
    }
}

async fn set_backups(command: Connected<Name>, allowed: bool) -> Result {
    let (Name { name }, mut caller) = command.open().await?;
    require_accounts(&mut caller, "the permission to make backups").await?;
    allow_backups(&mut caller, &name, allowed).await?;
    match allowed {
        true => line(format!("User {} may make backups", shown(&name))),
        false => {
            line(format!("User {} may no longer make backups without the role root", shown(&name)))
        }
    }
}
