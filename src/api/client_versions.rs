//! Requests by the API version that clients report: finds old clients before an upgrade.

use std::sync::OnceLock;

use http::HeaderMap;

use super::calls::Shape;
use crate::metrics::{Counter, Kind, Page};

/// The metadata in which etcd's clients report their version.
const VERSION: &str = "client-api-version";

/// The maximum of versions with their own counter. Other versions and longer names count as `other`, because
/// clients can send any text.
const MAX_VERSIONS: usize = 32;
const MAX_NAME: usize = 32;

/// In the order of their first request.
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

impl Requests {
    fn of(&self, shape: Shape) -> &Counter {
        if shape.is_stream() { &self.streams } else { &self.unary }
    }
}

impl ClientVersions {
    pub fn count(&self, headers: &HeaderMap, shape: Shape) {
        let name = match headers.get(VERSION) {
            None => "unknown",
            Some(version) => version.to_str().unwrap_or("other"),
        };
        self.requests(name).of(shape).increment();
    }

    fn requests(&self, name: &str) -> &Requests {
        if name.len() <= MAX_NAME {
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
        let mut family = page.family(name, Kind::Counter, help);
        let known = self.known.iter().filter_map(|(name, requests)| Some((name.get()?, requests)));
        let known = known.map(|(name, requests)| (name.as_str(), requests));
        for (name, requests) in known.chain([("other", &self.other)]) {
            for (shape, counter) in [("unary", &requests.unary), ("stream", &requests.streams)] {
                if counter.get() > 0 {
                    family.sample(&[("type", shape), ("client_api_version", name)], counter.get());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(versions: &ClientVersions, version: &str, shape: Shape) {
        let mut headers = HeaderMap::new();
        headers.insert(VERSION, version.parse().unwrap());
        versions.count(&headers, shape);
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
        count(&versions, "3.5", Shape::Unary);
        count(&versions, "3.5", Shape::BidiStream);
        count(&versions, "3.6", Shape::Unary);
        count(&versions, "3.5", Shape::Unary);
        versions.count(&HeaderMap::new(), Shape::Unary);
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
    fn client_version_labels_are_bounded() {
        let versions = ClientVersions::default();
        count(&versions, &"9".repeat(MAX_NAME + 1), Shape::Unary);
        for number in 0..2 * MAX_VERSIONS {
            count(&versions, &number.to_string(), Shape::Unary);
        }
        let samples = samples(&versions);
        assert_eq!(samples.len(), MAX_VERSIONS + 1);
        let other = MAX_VERSIONS + 1;
        assert_eq!(
            samples[MAX_VERSIONS],
            format!("{{type=\"unary\",client_api_version=\"other\"}} {other}")
        );
    }
}
