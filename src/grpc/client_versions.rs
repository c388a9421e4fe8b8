//! Counts requests by the client's reported API version, so that operators can find old clients before an upgrade.

use std::sync::OnceLock;

use http::{HeaderMap, HeaderName};

use crate::call_metrics::RpcKind;
use holdfast_base::metrics::{Counter, Kind, Page};

/// The metadata in which etcd's clients report their version.
static VERSION: HeaderName = HeaderName::from_static("client-api-version");

/// The maximum number of versions with their own counter. Other versions and longer names count as `other`, because
/// clients can send any text.
const MAX_VERSIONS: usize = 32;
const MAX_NAME_BYTES: usize = 32;
const OTHER: &str = "other";

/// Request counters per client version, in order of first appearance.
#[derive(Default)]
pub struct ClientVersions {
    known: [(OnceLock<String>, Requests); MAX_VERSIONS],
    other: Requests,
}

#[derive(Default)]
struct Requests {
    unary: Counter,
    streams: Counter,
}

impl ClientVersions {
    pub fn count(&self, headers: &HeaderMap, rpc_kind: RpcKind) {
        let name = match headers.get(&VERSION) {
            None => "unknown",
            Some(version) => version.to_str().unwrap_or(OTHER),
        };
        let Requests { unary, streams } = self.requests(name);
        if rpc_kind.is_stream() { streams } else { unary }.increment();
    }

    fn requests(&self, name: &str) -> &Requests {
        if name.len() <= MAX_NAME_BYTES && name != OTHER {
            for (known, requests) in &self.known {
                if known.get_or_init(|| name.to_owned()) == name {
                    return requests;
                }
            }
        }
        &self.other
    }

    pub fn write(&self, page: &mut Page) {
        let name = "etcd_server_client_requests_total";
        let help = "Requests by the API version that clients report.";
        let mut family = page.family(name, Kind::COUNTER, help);
        let known = self.known.iter().filter_map(|(name, requests)| Some((name.get()?, requests)));
        let known = known.map(|(name, requests)| (name.as_str(), requests));
        for (name, requests) in known.chain([(OTHER, &self.other)]) {
            for (rpc_kind, counter) in [("unary", &requests.unary), ("stream", &requests.streams)] {
                if counter.get() > 0 {
                    family
                        .sample(&[("type", rpc_kind), ("client_api_version", name)], counter.get());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(versions: &ClientVersions, version: &str, rpc_kind: RpcKind) {
        let mut headers = HeaderMap::new();
        headers.insert(&VERSION, version.parse().unwrap());
        versions.count(&headers, rpc_kind);
    }

    fn samples(versions: &ClientVersions) -> Vec<String> {
        let mut page = Page::default();
        versions.write(&mut page);
        let text = page.into_text().replace("etcd_server_client_requests_total", "");
        text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    #[test]
    fn requests_are_counted_by_version_and_type() {
        let versions = ClientVersions::default();
        count(&versions, "3.5", RpcKind::Unary);
        count(&versions, "3.5", RpcKind::BidiStream);
        count(&versions, "3.6", RpcKind::Unary);
        count(&versions, "3.5", RpcKind::Unary);
        versions.count(&HeaderMap::new(), RpcKind::Unary);
        assert_eq!(
            samples(&versions),
            [
                "{type=\"unary\",client_api_version=\"3.5\"} 2",
                "{type=\"stream\",client_api_version=\"3.5\"} 1",
                "{type=\"unary\",client_api_version=\"3.6\"} 1",
                "{type=\"unary\",client_api_version=\"unknown\"} 1",
            ]
        );
    }

    #[test]
    fn client_version_labels_are_bounded_and_each_appears_once() {
        let versions = ClientVersions::default();
        count(&versions, &"9".repeat(MAX_NAME_BYTES + 1), RpcKind::Unary);
        count(&versions, OTHER, RpcKind::Unary);
        for number in 0..2 * MAX_VERSIONS {
            count(&versions, &number.to_string(), RpcKind::Unary);
        }
        let samples = samples(&versions);
        assert_eq!(samples.len(), MAX_VERSIONS + 1);
        let other = MAX_VERSIONS + 2;
        assert_eq!(
            samples[MAX_VERSIONS],
            format!("{{type=\"unary\",client_api_version=\"other\"}} {other}")
        );
    }
}
