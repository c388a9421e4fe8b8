//! `user`, `role` and `auth`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::keys::{Span, as_in_go, with_prefix};
use super::print::line;
use super::{Caller, Connected, Nothing, Result, wrong};
use crate::cli::password;
use crate::pb::authpb::permission::Type;
use crate::pb::authpb::{Permission, UserAddOptions};
use crate::pb::etcdserverpb as pb;
use crate::types::text::escaped;

#[derive(Debug, Subcommand)]
pub enum User {
    /// Create a user, with the right to a prefix if you like
    #[command(after_help = "Example:\n  holdfast user add billing --prefix billing/")]
    Add(Connected<Add>),
    /// Delete a user
    Delete(Connected<Name>),
    /// Print the roles of a user
    Get(Connected<Name>),
    /// List the users
    List(Connected<Nothing>),
    /// Change the password of a user
    Passwd(Connected<NewLogin>),
    /// Give a role to a user
    GrantRole(Connected<Pairing>),
    /// Take a role from a user
    RevokeRole(Connected<Pairing>),
}

#[derive(Debug, Subcommand)]
pub enum Role {
    /// Create a role
    Add(Connected<Name>),
    /// Delete a role
    Delete(Connected<Name>),
    /// Print the permissions of a role
    Get(Connected<Name>),
    /// List the roles
    List(Connected<Nothing>),
    /// Let a role read or write keys. The lock NAME needs readwrite on the prefix NAME/
    GrantPermission(Connected<Grant>),
    /// Take a permission from a role
    RevokePermission(Connected<Revoke>),
}

#[derive(Debug, Subcommand)]
pub enum Auth {
    /// Require a login from now on. The user root must exist, and gets the role root
    Enable(Connected<Nothing>),
    /// Admit every client
    Disable(Connected<Nothing>),
    /// Print whether a login is required
    Status(Connected<Nothing>),
}

#[derive(Debug, Args)]
pub struct Name {
    /// The name
    name: String,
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
    name: String,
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
#[command(mut_args = as_in_go)]
pub struct Add {
    #[command(flatten)]
    login: NewLogin,
    /// Only a client certificate logs this user in
    #[arg(long, conflicts_with_all = ["new_user_password", "new_password_file"])]
    no_password: bool,
    /// Give it a new role of its name, for all keys and locks with this prefix. Repeatable
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Vec<String>,
    /// That role may only read
    #[arg(long, requires = "prefix")]
    read_only: bool,
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go)]
pub struct Grant {
    /// The role
    name: String,
    /// read, write or readwrite
    permission: String,
    #[command(flatten)]
    span: Span,
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go)]
pub struct Revoke {
    /// The role
    name: String,
    #[command(flatten)]
    span: Span,
}

impl NewLogin {
    /// The name and the password.
    fn read(&self) -> Result<(String, String)> {
        let (name, password) =
            match (&self.new_user_password, &self.new_password_file, self.name.split_once(':')) {
                (Some(password), ..) => (&*self.name, password.clone()),
                (_, Some(file), _) => (&*self.name, password::from_file(file)?),
                (.., Some((name, password))) => (name, password.to_owned()),
                _ => match password::ask("New password: ").transpose()? {
                    Some(first)
                        if password::ask("Again: ").transpose()?.as_ref() == Some(&first) =>
                    {
                        (&*self.name, first)
                    }
                    Some(_) => return Err(wrong("the two passwords differ")),
                    None => (&*self.name, password::from_file(Path::new("/dev/stdin"))?),
                },
            };
        if password.is_empty() {
            Err(wrong("the password is empty"))
        } else {
            Ok((name.to_owned(), password))
        }
    }
}

pub(super) async fn user(action: User) -> Result {
    match action {
        User::Add(command) => add(command).await,
        User::Delete(command) => {
            let (Name { name }, mut caller) = command.open().await?;
            caller
                .change("Auth/UserDelete", pb::AuthUserDeleteRequest { name: name.clone() })
                .await?;
            line(format!("User {name} deleted"))
        }
        User::Get(command) => {
            let (Name { name }, mut caller) = command.open().await?;
            let found: pb::AuthUserGetResponse =
                caller.read("Auth/UserGet", pb::AuthUserGetRequest { name: name.clone() }).await?;
            line(format!("User: {name}\nRoles: {}", found.roles.join(" ")))
        }
        User::List(command) => {
            let found: pb::AuthUserListResponse =
                command.open().await?.1.read("Auth/UserList", ()).await?;
            found.users.iter().try_for_each(line)
        }
        User::Passwd(command) => {
            let (login, mut caller) = command.open().await?;
            let (name, password) = login.read()?;
            let request =
                pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            caller.change("Auth/UserChangePassword", request).await?;
            line("Password updated")
        }
        User::GrantRole(command) => {
            let (Pairing { name, role }, mut caller) = command.open().await?;
            grant_role(&mut caller, &name, &role).await?;
            line(format!("Role {role} is granted to user {name}"))
        }
        User::RevokeRole(command) => {
            let (Pairing { name, role }, mut caller) = command.open().await?;
            let done = format!("Role {role} is revoked from user {name}");
            caller
                .change("Auth/UserRevokeRole", pb::AuthUserRevokeRoleRequest { name, role })
                .await?;
            line(done)
        }
    }
}

async fn add(command: Connected<Add>) -> Result {
    let (Add { login, no_password, prefix, read_only }, mut caller) = command.open().await?;
    let (name, password) = if no_password { (login.name, String::new()) } else { login.read()? };
    // An existing role could give far more than the prefix.
    if !prefix.is_empty() && (name == "root" || roles(&mut caller).await?.contains(&name)) {
        return Err(format!(
            "the role {name} exists: extend it with `holdfast role grant-permission`, or add the user without --prefix \
             and grant a role"
        )
        .into());
    }
    let options = Some(UserAddOptions { no_password });
    caller
        .change(
            "Auth/UserAdd",
            pb::AuthUserAddRequest { name: name.clone(), password, options, ..Default::default() },
        )
        .await?;
    line(format!("User {name} created"))?;
    if prefix.is_empty() {
        return Ok(());
    }
    caller.change("Auth/RoleAdd", pb::AuthRoleAddRequest { name: name.clone() }).await?;
    for prefix in prefix {
        permit(
            &mut caller,
            &name,
            if read_only { Type::Read } else { Type::Readwrite },
            with_prefix(prefix.as_bytes()),
        )
        .await?;
    }
    grant_role(&mut caller, &name, &name).await?;
    line(format!("Role {name} is granted to user {name}"))
}

async fn roles(caller: &mut Caller) -> Result<Vec<String>> {
    Ok(caller.read::<pb::AuthRoleListResponse>("Auth/RoleList", ()).await?.roles)
}

async fn grant_role(caller: &mut Caller, user: &str, role: &str) -> Result {
    caller
        .change(
            "Auth/UserGrantRole",
            pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() },
        )
        .await
}

async fn permit(
    caller: &mut Caller,
    role: &str,
    kind: Type,
    (key, range_end): (bytes::Bytes, bytes::Bytes),
) -> Result {
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    caller
        .change(
            "Auth/RoleGrantPermission",
            pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm },
        )
        .await
}

pub(super) async fn role(action: Role) -> Result {
    match action {
        Role::Add(command) => {
            let (Name { name }, mut caller) = command.open().await?;
            caller.change("Auth/RoleAdd", pb::AuthRoleAddRequest { name: name.clone() }).await?;
            line(format!("Role {name} created"))
        }
        Role::Delete(command) => {
            let (Name { name }, mut caller) = command.open().await?;
            caller
                .change("Auth/RoleDelete", pb::AuthRoleDeleteRequest { role: name.clone() })
                .await?;
            line(format!("Role {name} deleted"))
        }
        Role::Get(command) => {
            let (Name { name }, mut caller) = command.open().await?;
            let found: pb::AuthRoleGetResponse =
                caller.read("Auth/RoleGet", pb::AuthRoleGetRequest { role: name.clone() }).await?;
            line(format!("Role {name}"))?;
            found.perm.iter().map(as_arguments).try_for_each(line)
        }
        Role::List(command) => roles(&mut command.open().await?.1).await?.iter().try_for_each(line),
        Role::GrantPermission(command) => {
            let (Grant { name, permission, span }, mut caller) = command.open().await?;
            let kind = Type::from_str_name(&permission.to_uppercase())
                .ok_or_else(|| wrong("a permission is read, write or readwrite"))?;
            permit(&mut caller, &name, kind, span.range()?).await?;
            line(format!("Role {name} updated"))
        }
        Role::RevokePermission(command) => {
            let (Revoke { name, span }, mut caller) = command.open().await?;
            let (key, range_end) = span.range()?;
            caller
                .change(
                    "Auth/RoleRevokePermission",
                    pb::AuthRoleRevokePermissionRequest { role: name.clone(), key, range_end },
                )
                .await?;
            line(format!("Role {name} updated"))
        }
    }
}

/// A permission as `grant-permission` takes it.
fn as_arguments(permission: &Permission) -> String {
    let end = match &permission.range_end[..] {
        b"" => String::new(),
        b"\0" => " --from-key".to_owned(),
        end if with_prefix(&permission.key).1 == end => " --prefix".to_owned(),
        end => format!(" {}", escaped(end)),
    };
    let key =
        if permission.key[..] <= b"\0"[..] { "''".to_owned() } else { escaped(&permission.key) };
    format!("  {} {key}{end}", permission.perm_type().as_str_name().to_lowercase())
}

pub(super) async fn auth(action: Auth) -> Result {
    match action {
        Auth::Enable(command) => {
            let (_, mut caller) = command.open().await?;
            let granted = grant_role(&mut caller, "root", "root").await;
            granted.map_err(|error| {
                error.0.replace("user name not found", "run `holdfast user add root` first")
            })?;
            caller.change("Auth/AuthEnable", ()).await?;
            line("Authentication Enabled")
        }
        Auth::Disable(command) => {
            command.open().await?.1.change("Auth/AuthDisable", ()).await?;
            line("Authentication Disabled")
        }
        Auth::Status(command) => {
            let found: pb::AuthStatusResponse =
                command.open().await?.1.read("Auth/AuthStatus", ()).await?;
            line(format!("Authentication Status: {}", found.enabled))
        }
    }
}
