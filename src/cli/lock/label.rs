//! `--label`, which all commands that take a lock have.

use clap::Args;
use holdfast_client::internal::check_label;

/// A job inherits the variable as it is, so the locks of one pipeline share its label. The flag is never passed on.
#[derive(Debug, Clone, Args)]
pub struct LabelOption {
    /// Names this request, as by a trace id or a pipeline's URL, in at most 256 bytes. Waiters and the history show it
    /// beside the owner
    #[arg(long, value_name = "TEXT", env = "HOLDFAST_LABEL", value_parser = parse)]
    label: Option<String>,
}

impl LabelOption {
    /// Empty if there is no label.
    pub fn text(&self) -> String {
        self.label.clone().unwrap_or_default()
    }
}

fn parse(text: &str) -> Result<String, String> {
    check_label(text).map(|()| text.to_owned())
}
