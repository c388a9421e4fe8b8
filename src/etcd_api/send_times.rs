//! Measures how long watch streams take to send their responses, for `/metrics`.
//!
//! The time begins with the request or the events that a response contains, and ends when the connection
//! requests the next response. So it reveals clients that do not read.

use std::time::Duration;

use holdfast_base::metrics::{Histogram, Page};

#[derive(Debug, Default)]
pub struct SendTimes {
    events: Histogram,
    /// The time per response, divided by its number of events.
    per_event: Histogram,
    control: Histogram,
    progress: Histogram,
}

/// The type of a response.
#[derive(Debug, Clone, Copy)]
pub enum ResponseKind {
    /// This many events of one watch.
    Events(usize),
    /// The creation or cancellation of a watch.
    Control,
    Progress,
}

impl SendTimes {
    pub fn observe(&self, kind: ResponseKind, took: Duration) {
        match kind {
            ResponseKind::Events(events) => {
                self.events.observe(took);
                self.per_event.observe(took / u32::try_from(events.max(1)).unwrap_or(u32::MAX));
            }
            ResponseKind::Control => self.control.observe(took),
            ResponseKind::Progress => self.progress.observe(took),
        }
    }

    pub fn write(&self, page: &mut Page) {
        let name = "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds";
        page.histogram(name, "Time to send watch events.", &self.events);
        let name = "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds";
        page.histogram(name, "Time to send watch events, per event.", &self.per_event);
        let name = "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds";
        let help = "Time to send the response to a watch creation or cancellation.";
        page.histogram(name, help, &self.control);
        let name = "etcd_debugging_server_watch_send_loop_progress_duration_seconds";
        page.histogram(name, "Time to send a watch progress notification.", &self.progress);
    }
}
