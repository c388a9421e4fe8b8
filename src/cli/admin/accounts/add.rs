//! `user add`, which can also make a role and allow backups.
//!
//! That takes several calls. All checks come before the first change, and `--if-missing` completes an interrupted run.

use clap::Args;

use super::calls::{self, ROOT};
use super::roles::warn_of_prefix;
use super::users::NewLogin;
use crate::cli::admin::keys::{as_in_go, with_prefix};
use crate::cli::admin::print::{line, shown};
use crate::cli::admin::{Caller, Connected, Result};
use crate::cli::client::Cause;
use crate::cli::notice;
use holdfast_messages::pb::authpb::permission::Type;
use holdfast_messages::pb::authpb::{Permission, UserAddOptions};
use holdfast_messages::pb::etcdserverpb as pb;

#[derive(Debug, Args)]
#[command(mut_args = as_in_go)]
pub struct Add {
    #[command(flatten)]
    login: NewLogin,
    /// The user authenticates only with a client certificate
    #[arg(long, conflicts_with_all = ["new_user_password", "new_password_file"])]
    no_password: bool,
    /// Also create a role of the same name, with access to all keys and locks with this prefix, such as app/. Repeatable
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Vec<String>,
    /// That role may only read
    #[arg(long, requires = "prefix")]
    read_only: bool,
    /// Let it save and confirm snapshots, which contain all keys and password hashes
    #[arg(long)]
    backups: bool,
    /// Succeed if the user exists with this password, and add only what it lacks
    #[arg(long)]
    if_missing: bool,
}

/// What remains to be done for the user's role.
#[derive(Default)]
struct RolePlan {
    creates: bool,
    permissions: Vec<Permission>,
    grants: bool,
}

pub(super) async fn run(command: Connected<Add>) -> Result {
    let (add, mut caller) = command.open().await?;
    let (name, password) =
        if add.no_password { (add.login.name.clone(), String::new()) } else { add.login.read()? };
    add.prefix.iter().for_each(|prefix| warn_of_prefix(prefix.as_bytes()));
    if add.backups {
        calls::require_accounts(&mut caller, "--backups").await?;
    }
    let plan = plan_role(&mut caller, &name, &add).await?;
    let request = pb::AuthUserAddRequest {
        name: name.clone(),
        password: password.clone(),
        options: Some(UserAddOptions { no_password: add.no_password }),
        ..Default::default()
    };
    let mut report = match caller.change("Auth/UserAdd", request).await {
        Ok(()) => vec![format!("User {} created", shown(&name))],
        Err(error) if !error.is(Cause::UserExists) => return Err(error),
        Err(error) if !add.if_missing => {
            return Err(format!("{error}; --if-missing accepts that").into());
        }
        Err(_) => {
            check_password(&mut caller, &name, password).await?;
            vec![format!("User {} exists", shown(&name))]
        }
    };
    // Printing comes last, so that a closed output leaves no user without its rights.
    let given = give_rights(&mut caller, &name, plan, add.backups, &mut report).await;
    let printed = report.iter().try_for_each(line);
    given.map_err(|error| {
        format!("{error}; the user may lack permissions, so repeat this command with --if-missing")
    })?;
    printed
}

/// An existing role is used only if that gives no user more than was asked for.
async fn plan_role(caller: &mut Caller, name: &str, add: &Add) -> Result<RolePlan> {
    if add.prefix.is_empty() {
        return Ok(RolePlan::default());
    }
    if name == ROOT {
        return Err("the role root covers all keys: add this user without --prefix".into());
    }
    let kind = if add.read_only { Type::Read } else { Type::Readwrite };
    let ranges = add.prefix.iter().map(|prefix| with_prefix(prefix.as_bytes()));
    let mut permissions = Vec::from_iter(ranges.map(|range| calls::permission(kind, range)));
    let present = match calls::permissions_of(caller, name).await {
        Err(error) if error.is(Cause::RoleNotFound) => {
            return Ok(RolePlan { creates: true, permissions, grants: true });
        }
        present => present?,
    };
    let gives_more = present.iter().any(|it| !permissions.contains(it));
    permissions.retain(|it| !present.contains(it));

    let mut users = match calls::accounts(caller, "").await? {
        Some(users) => users,
        None => calls::plain_accounts(caller).await?,
    };
    users.retain(|user| user.roles.iter().any(|role| role == name));
    let is_granted = users.iter().any(|user| user.name == name);
    let is_shared = users.iter().any(|user| user.name != name);
    let fits = match permissions.is_empty() {
        true => is_granted || !gives_more,
        false => add.if_missing && !gives_more && !is_shared,
    };
    if !fits {
        return Err(format!(
            "the role {name} exists with other permissions, so nothing was changed: see `holdfast role get {name}`, and \
             change or delete that role, or add the user without --prefix and grant a role"
        ).into());
    }
    if gives_more {
        notice::print(format_args!("the role {name} has further permissions, which stay"));
    }
    Ok(RolePlan { creates: false, permissions, grants: !is_granted })
}

/// Fails if the existing user has another password. An empty `password` stands for none.
async fn check_password(caller: &mut Caller, name: &str, password: String) -> Result {
    let account = calls::accounts(caller, name).await?.and_then(|mut found| found.pop());
    let is_same = match account {
        Some(account) if !account.has_password => password.is_empty(),
        Some(_) if password.is_empty() => false,
        _ if password.is_empty() || !calls::is_auth_enabled(caller).await? => {
            notice::print(format_args!(
                "the password of {name} stays, and was not compared, because that would require authenticating with it"
            ));
            return Ok(());
        }
        _ => {
            let login = pb::AuthenticateRequest { name: name.to_owned(), password };
            match caller.read::<()>("Auth/Authenticate", login).await {
                Ok(()) => true,
                Err(error) if error.is(Cause::WrongPassword) => false,
                Err(error) => return Err(error),
            }
        }
    };
    if is_same {
        return Ok(());
    }
    Err(format!(
        "the user {name} exists, but its password differs, so nothing was changed: use `holdfast user passwd`, or delete the user"
    ).into())
}

async fn give_rights(
    caller: &mut Caller,
    name: &str,
    plan: RolePlan,
    backups: bool,
    report: &mut Vec<String>,
) -> Result {
    if plan.creates {
        caller.change("Auth/RoleAdd", pb::AuthRoleAddRequest { name: name.to_owned() }).await?;
    }
    for permission in &plan.permissions {
        calls::permit(caller, name, permission.clone()).await?;
    }
    if !plan.creates && !plan.permissions.is_empty() {
        report.push(format!("Role {} updated", shown(name)));
    }
    if plan.grants {
        calls::grant_role(caller, name, name).await?;
        report.push(format!("Role {} is granted to user {}", shown(name), shown(name)));
    }
    if backups {
        let found = calls::accounts(caller, name).await?.unwrap_or_default();
        if !found.iter().any(|account| account.may_back_up) {
            calls::allow_backups(caller, name, true).await?;
            report.push(format!("User {} may make backups", shown(name)));
        }
    }
    Ok(())
}
