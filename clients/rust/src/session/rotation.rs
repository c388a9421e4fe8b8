//! Moves the session to a new password before the old one ends.

use std::time::Duration;

use log::Level;

use super::Session;
use crate::machine::Event;

/// No event of a file system covers all ways to replace a file, so it is read this often.
const READ_INTERVAL: Duration = Duration::from_secs(2);

impl Session {
    /// Runs for as long as the session's user has a password file.
    pub(super) async fn follow_password_file(&self) {
        let Some(login) = self.login().filter(|it| it.passwords().can_change()) else { return };
        let mut reported = None;
        loop {
            tokio::time::sleep(READ_INTERVAL).await;
            let own = self.core().lines.login.clone();
            let own = own.as_ref().unwrap_or(&login);
            let passwords = own.passwords();
            if !passwords.can_change() {
                return;
            }
            passwords.refresh().await;
            let trouble = passwords.trouble();
            if let Some(text) = trouble.as_ref().filter(|_| trouble != reported) {
                self.events.emit(Level::Warn, "password_file", format_args!("{text}"));
            }
            reported = trouble;
            let mut core = self.core();
            if core.lines.token.as_ref().is_some_and(|token| own.should_replace(token)) {
                self.step_search(&mut core, Event::NewPassword);
            }
        }
    }
}
