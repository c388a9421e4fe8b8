//! The address that a client prefers: the first one of its first endpoint, in its own order.

use std::time::Duration;

use tokio::time::sleep;

use super::Session;
use crate::link::Connection;
use crate::machine::FEWEST_MEMBERS;

/// A name may lack a member while that restarts, and have a new address for it afterwards.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(15);

impl Session {
    /// Whether the client prefers another address than that of `connection`. It prefers none among proxies, which choose
    /// the member themselves, or among etcd's members, which cannot accept a session in advance.
    pub(super) fn is_away(&self, connection: &Connection) -> bool {
        let has_choice = self.count_addresses() >= FEWEST_MEMBERS && !self.fallback.is_played();
        if self.setup.has_listed_order || !has_choice {
            return false;
        }
        let (addresses, first) = (&self.route.dialer.addresses, &self.urls()[0]);
        addresses.note_reached(connection.address);
        connection.url != *first
            || addresses.preferred(first).is_some_and(|it| it != connection.address)
    }

    /// Looks the first endpoint up again and again, once that has had several addresses.
    pub(super) async fn follow_first_name(&self) {
        if self.setup.has_listed_order {
            return;
        }
        let mut has_had_several = false;
        loop {
            sleep(LOOKUP_INTERVAL).await;
            let first = &self.urls()[0];
            has_had_several |= self.route.dialer.addresses.count(first) > 1;
            if has_had_several {
                // After a failure, the previous answer stays in use.
                _ = self.route.dialer.look_up(first).await;
            }
        }
    }
}
