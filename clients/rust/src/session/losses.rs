//! Sends the machine's [`Unreported`] losses. A whole fleet may report after an outage, so a client makes one call at a
//! time, on the connection of its session, and soon gives up.

use std::time::Duration;

use tokio::time::timeout;
use tonic::metadata::MetadataMap;

use super::Session;
use crate::machine::Unreported;
use crate::pb::holdfast::ReportLossesRequest;

const REPORT: &str = "/holdfast.v1.Losses/Report";
/// Each of them logs in again if its token has expired.
const ATTEMPTS: usize = 2;
const PAUSE: Duration = Duration::from_secs(1);
/// For one attempt.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a closed client continues.
const LAST_REPORT_TIME: Duration = Duration::from_secs(1);

impl Session {
    /// Never returns.
    pub(super) async fn report_losses(&self) {
        let mut is_reporting = self.is_reporting.subscribe();
        while is_reporting.wait_for(|it| *it).await.is_ok() {
            while let Some(request) = self.next_report() {
                if !Box::pin(self.send_report(request)).await {
                    self.core().machine.unreported = Unreported::default();
                }
            }
        }
    }

    /// Continues `reporting` for a moment after the client was closed.
    pub(super) async fn finish_reports(&self, reporting: impl Future) {
        tokio::select! {
            biased;
            () = self.reported() => {}
            _ = timeout(LAST_REPORT_TIME, reporting) => {}
        }
        let mut core = self.core();
        core.machine.unreported = Unreported::default();
        core.report_link = None;
        self.is_reporting.send_replace(false);
    }

    /// Waits until all reports are sent or given up.
    async fn reported(&self) {
        _ = self.is_reporting.subscribe().wait_for(|it| !*it).await;
    }

    fn next_report(&self) -> Option<ReportLossesRequest> {
        let mut core = self.core();
        let request = core.machine.unreported.next_request();
        self.is_reporting.send_replace(request.is_some());
        request
    }

    /// A failure is not logged: the application has already received the loss.
    async fn send_report(&self, request: ReportLossesRequest) -> bool {
        for attempt in 1..=ATTEMPTS {
            let link = self.core().report_link.clone();
            if let Some(link) = link {
                let call = link.unary::<_, ()>(REPORT, request.clone(), MetadataMap::new());
                if let Ok(Ok(_)) = timeout(CALL_TIMEOUT, call).await {
                    return true;
                }
            }
            if attempt == ATTEMPTS || timeout(PAUSE, self.closing()).await.is_ok() {
                break;
            }
        }
        false
    }
}
