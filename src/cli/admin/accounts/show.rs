//! `user get` and `user list`.

use serde_json::{Value, json};

use super::{Shown, calls};
use crate::cli::admin::print::{Listing, json_line, line, shown};
use crate::cli::admin::{Connected, Result};
use crate::cli::notice;
use crate::cli::table::aligned;
use holdfast_base::clock::Rfc3339;
use holdfast_messages::pb::holdfastpb::Account;

/// The notes beside a plain list must not bury it. The table has all.
const MAX_NOTES: usize = 10;

pub(super) async fn get(command: Connected<Shown>) -> Result {
    let (Shown { name, listing }, mut caller) = command.open().await?;
    let roles = calls::roles_of(&mut caller, &name).await?;
    let account = calls::accounts(&mut caller, &name).await?.and_then(|mut found| found.pop());
    let has_details = account.is_some();
    let account = account.unwrap_or(Account { name, roles, ..Account::default() });
    if listing.is_json() {
        return json_line(&as_json(&account, has_details));
    }
    let roles = Vec::from_iter(account.roles.iter().map(shown));
    line(format!("User: {}\nRoles: {}", shown(&account.name), roles.join(" ")))?;
    details(&account).try_for_each(line)?;
    old_password_clients(&account)
        .iter()
        .try_for_each(|table| line(format!("\n{}", table.trim_end())))
}

/// The tables of the hosts and of the sessions that use the old password, as far as there are any.
fn old_password_clients(account: &Account) -> Vec<String> {
    let hosts = account.hosts_with_old_password.iter().map(|host| {
        let times = [host.old_password_unix_seconds, host.new_password_unix_seconds];
        let [old, new] = times.map(|it| if it == 0 { "never".to_owned() } else { time_text(it) });
        vec![host.address.clone(), old, new]
    });
    let sessions = account.old_sessions.iter().map(|it| vec![shown(&it.owner), shown(&it.client)]);
    let tables: [(&[&str], Vec<_>); 2] = [
        (&["HOST", "LAST USED THE OLD PASSWORD", "LAST USED THE NEW ONE"], hosts.collect()),
        (&["SESSION WITH THE OLD PASSWORD", "ADDRESS"], sessions.collect()),
    ];
    let filled = tables.into_iter().filter(|(_, rows)| !rows.is_empty());
    filled.map(|(header, rows)| aligned(header, rows)).collect()
}

fn time_text(unix_seconds: u64) -> String {
    format!("{:.19}Z", Rfc3339(unix_seconds.saturating_mul(1_000)).to_string())
}

pub(super) async fn list(command: Connected<Listing>) -> Result {
    let (listing, mut caller) = command.open().await?;
    let (accounts, has_details) = match calls::accounts(&mut caller, "").await? {
        Some(accounts) => (accounts, true),
        None if listing.is_json() || listing.is_table() => {
            (calls::plain_accounts(&mut caller).await?, false)
        }
        None => return calls::user_names(&mut caller).await?.iter().map(shown).try_for_each(line),
    };
    if listing.is_json() {
        let users = Vec::from_iter(accounts.iter().map(|it| as_json(it, has_details)));
        return json_line(&json!({ "users": users }));
    }
    if listing.is_table() {
        let rows = accounts.iter().map(row).collect();
        return line(aligned(&["NAME", "ROLES", "BACKUPS", "OLD PASSWORD"], rows).trim_end());
    }
    // Scripts read one name a line, so the rest goes to standard error.
    accounts.iter().try_for_each(|account| line(shown(&account.name)))?;
    let mut notes =
        accounts.iter().flat_map(|it| details(it).map(|text| format!("{}: {text}", it.name)));
    notes.by_ref().take(MAX_NOTES).for_each(notice::print);
    if notes.next().is_some() {
        notice::print("`holdfast user list -w table` shows this for all users");
    }
    Ok(())
}

fn details(account: &Account) -> impl Iterator<Item = String> {
    let backups = account.may_back_up.then(|| "Backups: allowed".to_owned());
    backups.into_iter().chain(old_password(account).map(|text| format!("Old password: {text}")))
}

pub(super) fn old_password(account: &Account) -> Option<String> {
    let end = time_text(old_password_end(account)?);
    let counted =
        |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    let sessions = counted(account.sessions_with_old_password, "session");
    Some(match account.outdated_hosts {
        0 => format!("valid until {end}, used by {sessions}"),
        hosts => format!("valid until {end}, used by {sessions} and {}", counted(hosts, "host")),
    })
}

fn old_password_end(account: &Account) -> Option<u64> {
    Some(account.old_password_ends_unix_seconds).filter(|seconds| *seconds > 0)
}

fn row(account: &Account) -> Vec<String> {
    let may_back_up = account.may_back_up || account.roles.iter().any(|role| role == calls::ROOT);
    vec![
        account.name.clone(),
        account.roles.join(","),
        if may_back_up { "yes" } else { "no" }.to_owned(),
        old_password(account).unwrap_or_else(|| "-".to_owned()),
    ]
}

fn as_json(account: &Account, has_details: bool) -> Value {
    let hosts = account.hosts_with_old_password.iter().map(|host| {
        json!({
            "address": host.address,
            "old_password_unix_seconds": host.old_password_unix_seconds,
            "new_password_unix_seconds": Some(host.new_password_unix_seconds).filter(|it| *it > 0),
        })
    });
    let sessions =
        account.old_sessions.iter().map(|it| json!({ "owner": it.owner, "client": it.client }));
    json!({
        "name": account.name,
        "roles": account.roles,
        "has_password": has_details.then_some(account.has_password),
        "may_back_up": has_details.then_some(account.may_back_up),
        "old_password_ends_unix_seconds": old_password_end(account),
        "sessions_with_old_password": has_details.then_some(account.sessions_with_old_password),
        "outdated_hosts": has_details.then_some(account.outdated_hosts),
        "hosts_with_old_password": Vec::from_iter(hosts),
        "old_sessions": Vec::from_iter(sessions),
    })
}
