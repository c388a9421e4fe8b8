//! `role`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::{Name, Shown, calls};
use crate::cli::admin::danger::{Danger, Narrowing, Risky};
use crate::cli::admin::keys::{Span, as_in_go, with_prefix};
use crate::cli::admin::print::{Listing, base64, json_line, line, shown};
use crate::cli::admin::{Connected, Result, wrong};
use crate::cli::notice;
use holdfast_messages::pb::authpb::Permission;
use holdfast_messages::pb::authpb::permission::Type;
use holdfast_messages::pb::etcdserverpb as pb;

#[derive(Debug, Subcommand)]
pub enum Role {
    /// Create a role
    Add(Connected<Name>),
    /// Delete a role
    Delete(Connected<Risky<Name>>),
    /// Print the permissions of a role
    Get(Connected<Shown>),
    /// List the roles
    List(Connected<Listing>),
    /// Let a role read or write keys. The lock NAME needs readwrite on the prefix NAME/
    GrantPermission(Connected<Risky<Grant>>),
    /// Revoke a permission from a role
    RevokePermission(Connected<Risky<Revoke>>),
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

pub(in crate::cli::admin) async fn role(action: Role) -> Result {
    match action {
        Role::Add(command) => {
            let (Name { name }, mut caller) = command.open().await?;
            caller.change("Auth/RoleAdd", pb::AuthRoleAddRequest { name: name.clone() }).await?;
            line(format!("Role {} created", shown(&name)))
        }
        Role::Delete(command) => {
            let (Risky { own: Name { name }, caution }, mut caller) = command.open().await?;
            let narrowing = Narrowing::DeletedRole { role: &name };
            caution.check(&mut caller, Danger::Rights(narrowing)).await?;
            caller
                .change("Auth/RoleDelete", pb::AuthRoleDeleteRequest { role: name.clone() })
                .await?;
            line(format!("Role {} deleted", shown(&name)))
        }
        Role::Get(command) => {
            let (Shown { name, listing }, mut caller) = command.open().await?;
            let permissions = calls::permissions_of(&mut caller, &name).await?;
            if listing.is_json() {
                let permissions = Vec::from_iter(permissions.iter().map(as_json));
                return json_line(&json!({ "name": name, "permissions": permissions }));
            }
            line(format!("Role {}", shown(&name)))?;
            permissions.iter().map(as_arguments).try_for_each(line)
        }
        Role::List(command) => {
            let (listing, mut caller) = command.open().await?;
            let found: pb::AuthRoleListResponse = caller.read("Auth/RoleList", ()).await?;
            if listing.is_json() {
                return json_line(&json!({ "roles": found.roles }));
            }
            found.roles.iter().map(shown).try_for_each(line)
        }
        Role::GrantPermission(command) => grant(command).await,
        Role::RevokePermission(command) => revoke(command).await,
    }
}

async fn grant(command: Connected<Risky<Grant>>) -> Result {
    let (Risky { own: Grant { name, permission, span }, caution }, mut caller) =
        command.open().await?;
    let kind = Type::from_str_name(&permission.to_uppercase())
        .ok_or_else(|| wrong("a permission is read, write or readwrite"))?;
    let range = span.range()?;
    if span.prefix {
        warn_of_prefix(&range.0);
    }
    // A grant replaces the permission for the same range, which may have been wider.
    let narrowing = Narrowing::Permission { role: &name, range: range.clone(), kind: Some(kind) };
    caution.check(&mut caller, Danger::Rights(narrowing)).await?;
    calls::permit(&mut caller, &name, calls::permission(kind, range)).await?;
    line(format!("Role {} updated", shown(&name)))
}

async fn revoke(command: Connected<Risky<Revoke>>) -> Result {
    let (Risky { own: Revoke { name, span }, caution }, mut caller) = command.open().await?;
    let range = span.range()?;
    let narrowing = Narrowing::Permission { role: &name, range: range.clone(), kind: None };
    caution.check(&mut caller, Danger::Rights(narrowing)).await?;
    let (key, range_end) = range;
    let request = pb::AuthRoleRevokePermissionRequest { role: name.clone(), key, range_end };
    caller.change("Auth/RoleRevokePermission", request).await?;
    line(format!("Role {} updated", shown(&name)))
}

/// Warns of a prefix that probably covers less or more than was meant.
pub(super) fn warn_of_prefix(prefix: &[u8]) {
    let shown = shown(prefix);
    if let Some((start, _)) = shown.split_once('*') {
        notice::print(format_args!(
            "warning: * is not a wildcard, so the prefix '{shown}' does not cover '{start}x'; the prefix '{start}' \
             would"
        ));
    } else if String::from_utf8_lossy(prefix).ends_with(char::is_alphanumeric) {
        notice::print(format_args!(
            "warning: the prefix '{shown}' also covers names such as '{shown}x/'; the prefix '{shown}/' would not"
        ));
    }
}

fn as_json(permission: &Permission) -> Value {
    json!({
        "type": permission.perm_type().as_str_name().to_lowercase(),
        "key": base64(&permission.key),
        "range_end": base64(&permission.range_end),
    })
}

/// A permission as `grant-permission` takes it.
fn as_arguments(permission: &Permission) -> String {
    let end = match &permission.range_end[..] {
        b"" => String::new(),
        b"\0" => " --from-key".to_owned(),
        end if with_prefix(&permission.key).1 == end => " --prefix".to_owned(),
        end => format!(" {}", shown(end)),
    };
    let key =
        if permission.key[..] <= b"\0"[..] { "''".to_owned() } else { shown(&permission.key) };
    format!("  {} {key}{end}", permission.perm_type().as_str_name().to_lowercase())
}
