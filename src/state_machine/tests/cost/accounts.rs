//! Many users that share large roles, and a user with many roles who runs another workload.

use super::*;
use crate::auth::MAX_NAME_BYTES;

fn change(run: &mut Run, change: AuthChange) {
    run.apply_as_server(Command::Auth(change));
}

fn password() -> PasswordHash {
    PasswordHash("x".repeat(60))
}

fn grant_range(run: &mut Run, role: &str, range: KeyRange) {
    let permission = Permission { range, kind: PermissionKind::ReadWrite };
    change(run, AuthChange::RoleGrantPermission { role: role.to_owned(), permission });
}

pub fn run(run: &mut Run) {
    let (users, max_bytes) = run.shape();
    let roles = run.up_to(run.scale.max_count / users.isqrt());
    let users = Vec::from_iter((0..users).map(|_| run.name(MAX_NAME_BYTES)));
    let roles = Vec::from_iter((0..roles).map(|_| run.name(MAX_NAME_BYTES)));
    roles.iter().for_each(|name| change(run, AuthChange::RoleAdd { name: name.clone() }));
    for (number, user) in users.iter().enumerate() {
        change(run, AuthChange::UserAdd { name: user.clone(), password_hash: Some(password()) });
        // The first user has all roles, and all users have the first role.
        for role in &roles[..if number == 0 { roles.len() } else { 1 }] {
            change(run, AuthChange::UserGrantRole { user: user.clone(), role: role.clone() });
        }
    }
    for _ in 0..run.up_to(run.scale.max_count / 2) {
        let name = run.name(max_bytes);
        grant_range(run, &roles[0], KeyRange::One(key(&name)));
    }
    // Only all roles together grant the keys of the workloads.
    let bound = |number: usize| key(&"x".repeat(number + 1));
    for (number, role) in roles.iter().enumerate() {
        grant_range(run, role, KeyRange::Span { start: bound(number), end: bound(number + 1) });
    }
    grant_range(run, &roles[0], KeyRange::From(bound(roles.len())));

    work_as(run, &users[0]);
    run.check_loading();
    end(run, &users[0], &roles[0], KeyRange::From(bound(roles.len())));
}

fn work_as(run: &mut Run, user: &str) {
    change(run, AuthChange::UserAdd { name: ROOT.to_owned(), password_hash: None });
    change(run, AuthChange::UserGrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() });
    change(run, AuthChange::Enable);
    let (name, token_sha256) = (|| user.to_owned(), [7; 32]);
    let auth_revision = run.machine().auth().revision();
    change(run, AuthChange::Authenticate { user: name(), token_sha256, auth_revision });
    change(
        run,
        AuthChange::AuthenticateWithOldPassword { user: name(), token_sha256, auth_revision },
    );
    run.user = Some(name());
    run.random.pick(&workloads::OF_USERS)(run);
    run.user = None;
}

fn end(run: &mut Run, user: &str, role: &str, range: KeyRange) {
    let (name, role) = (|| user.to_owned(), || role.to_owned());
    let replaced_at = run.machine().auth().revision() + 1;
    for it in [
        AuthChange::UserRotatePassword {
            name: name(),
            password_hash: password(),
            old_ends_unix_seconds: 1,
        },
        AuthChange::UserEndOldPassword { name: name(), replaced_at },
        AuthChange::UserChangePassword { name: name(), password_hash: password() },
        AuthChange::UserAllowBackups { name: name(), allowed: true },
        AuthChange::RoleRevokePermission { role: role(), range },
        AuthChange::UserRevokeRole { user: name(), role: role() },
        AuthChange::RoleDelete { name: role() },
        AuthChange::UserDelete { name: name() },
        AuthChange::Disable,
    ] {
        change(run, it);
    }
}
