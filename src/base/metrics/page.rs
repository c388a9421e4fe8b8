//! Collects the samples of one query under their names, and has the crate `prometheus` write them.

use num_traits::AsPrimitive;
use prometheus::TextEncoder;
use prometheus::core::Metric as _;
use prometheus::proto::{self, LabelPair, Metric, MetricFamily};

pub use prometheus::proto::MetricType as Kind;

use super::{Attempts, Histogram};

/// The content type of a [`Page`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A page of metrics, made one family at a time.
#[derive(Debug, Default)]
pub struct Page(Vec<MetricFamily>);

/// All samples with the same name.
pub struct Family<'a>(&'a mut MetricFamily);

impl Page {
    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: impl AsPrimitive<f64>) {
        self.family(name, Kind::COUNTER, help).sample(&[], value);
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl AsPrimitive<f64>) {
        self.family(name, Kind::GAUGE, help).sample(&[], value);
    }

    /// Adds a histogram without labels.
    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.family(name, Kind::HISTOGRAM, help).histogram(&[], histogram);
    }

    /// Begins a family, to which samples can be added. Each name must be used only once. Without samples it is left out.
    pub fn family(&mut self, name: &str, kind: Kind, help: &str) -> Family<'_> {
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        self.0.push(family);
        Family(self.0.last_mut().expect("it was just added"))
    }

    pub fn into_text(mut self) -> String {
        self.0.retain(|family| !family.get_metric().is_empty());
        let text =
            TextEncoder.encode_to_string(&self.0).expect("each family has a name and a sample");
        // The library writes Rust's name for infinity, and the format has its own.
        text.replace(" inf\n", " +Inf\n")
    }
}

impl Family<'_> {
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl AsPrimitive<f64>) {
        let (mut counter, mut gauge) = (proto::Counter::default(), proto::Gauge::default());
        counter.set_value(value.as_());
        gauge.set_value(value.as_());
        // The kind of the family chooses between them.
        let mut metric = Metric::from_gauge(gauge);
        metric.set_counter(counter);
        self.add(labels, metric);
    }

    pub fn histogram(&mut self, labels: &[(&str, &str)], histogram: &Histogram) {
        self.add(labels, histogram.0.metric());
    }

    /// Adds a sample for each value of the label `success` that had attempts.
    pub fn attempts(&mut self, labels: &[(&str, &str)], attempts: &Attempts) {
        for (success, histogram) in [("true", &attempts.succeeded), ("false", &attempts.failed)] {
            if histogram.0.get_sample_count() > 0 {
                self.histogram(&[labels, &[("success", success)]].concat(), histogram);
            }
        }
    }

    fn add(&mut self, labels: &[(&str, &str)], mut metric: Metric) {
        let pair = |&(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.to_owned());
            pair.set_value(value.to_owned());
            pair
        };
        metric.set_label(labels.iter().map(pair).collect());
        self.0.mut_metric().push(metric);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::Buckets;

    #[test]
    fn a_page_has_the_prometheus_text_format() {
        let histogram = Histogram::new(Buckets::Exponential(0.0005, 2_000.0, 2));
        histogram.observe(Duration::from_micros(250));
        histogram.observe(Duration::from_millis(1_250));
        let mut page = Page::default();
        page.gauge("a_revision", "How far.", -1);
        page.gauge("an_age", "How old.", f64::INFINITY);
        let mut family = page.family("b_total", Kind::COUNTER, "How often.");
        family.sample(&[("who", "x\"y\\z"), ("to", "b")], 3_u64);
        family.sample(&[("who", "z"), ("to", "c")], 1.5);
        page.family("c_seconds", Kind::HISTOGRAM, "How long.").histogram(&[("k", "v")], &histogram);
        let attempts = Attempts::new(Buckets::Exponential(0.001, 2.0, 1));
        attempts.observe(Duration::from_millis(2), false);
        page.family("d_seconds", Kind::HISTOGRAM, "How long.").attempts(&[("k", "v")], &attempts);
        assert_eq!(
            page.into_text(),
            "# HELP a_revision How far.\n\
             # TYPE a_revision gauge\n\
             a_revision -1\n\
             # HELP an_age How old.\n\
             # TYPE an_age gauge\n\
             an_age +Inf\n\
             # HELP b_total How often.\n\
             # TYPE b_total counter\n\
             b_total{who=\"x\\\"y\\\\z\",to=\"b\"} 3\n\
             b_total{who=\"z\",to=\"c\"} 1.5\n\
             # HELP c_seconds How long.\n\
             # TYPE c_seconds histogram\n\
             c_seconds_bucket{k=\"v\",le=\"0.0005\"} 1\n\
             c_seconds_bucket{k=\"v\",le=\"1\"} 1\n\
             c_seconds_bucket{k=\"v\",le=\"+Inf\"} 2\n\
             c_seconds_sum{k=\"v\"} 1.25025\n\
             c_seconds_count{k=\"v\"} 2\n\
             # HELP d_seconds How long.\n\
             # TYPE d_seconds histogram\n\
             d_seconds_bucket{k=\"v\",success=\"false\",le=\"0.001\"} 0\n\
             d_seconds_bucket{k=\"v\",success=\"false\",le=\"+Inf\"} 1\n\
             d_seconds_sum{k=\"v\",success=\"false\"} 0.002\n\
             d_seconds_count{k=\"v\",success=\"false\"} 1\n"
        );
    }
}
