//! `user`, `role` and `auth`.
//!
//! [`users`] and [`roles`] have the first two, with [`add`], [`leases`] and [`show`] for the longer commands of `user`.

mod add;
pub(super) mod calls;
mod leases;
mod roles;
mod show;
mod users;

use clap::{Args, Subcommand};
use serde_json::json;

use self::calls::{ROOT, grant_role, is_auth_enabled};
pub(super) use self::roles::{Role, role};
pub(super) use self::users::{User, user};
use super::danger::{Caution, Danger};
use super::print::{Listing, json_line, line};
use super::{Connected, Nothing, Result};
use crate::cli::client::Cause;

#[derive(Debug, Subcommand)]
pub enum Auth {
    /// Require authentication from now on. The user root must exist, and gets the role root
    Enable(Connected<Caution>),
    /// Stop requiring authentication
    Disable(Connected<Nothing>),
    /// Print whether authentication is enabled
    Status(Connected<Listing>),
}

#[derive(Debug, Args)]
pub struct Name {
    /// The name
    name: String,
}

#[derive(Debug, Args)]
pub struct Shown {
    /// The name
    name: String,
    #[command(flatten)]
    listing: Listing,
}

pub(super) async fn auth(action: Auth) -> Result {
    match action {
        Auth::Enable(command) => {
            let (caution, mut caller) = command.open().await?;
            caution.check(&mut caller, Danger::AuthEnabled).await?;
            match grant_role(&mut caller, ROOT, ROOT).await {
                Err(error) if error.is(Cause::UserNotFound) => {
                    return Err(
                        "the user root does not exist: run `holdfast user add root` first".into()
                    );
                }
                granted => granted?,
            }
            caller.change("Auth/AuthEnable", ()).await?;
            line("Authentication Enabled")
        }
        Auth::Disable(command) => {
            command.open().await?.1.change("Auth/AuthDisable", ()).await?;
            line("Authentication Disabled")
        }
        Auth::Status(command) => {
            let (listing, mut caller) = command.open().await?;
            let enabled = is_auth_enabled(&mut caller).await?;
            if listing.is_json() {
                return json_line(&json!({ "enabled": enabled }));
            }
            line(format!("Authentication Status: {enabled}"))
        }
    }
}
