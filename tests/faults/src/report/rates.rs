//! The charts of throughput: of locks that nobody else wants, and of the workload.

use std::fmt::Write;

use holdfast_rules::Outcome;

use super::{COLOURS, Page};
use crate::record::{Line, Span};
use crate::workloads::uncontended;

const HEIGHT: f64 = 110.0;
const MEMBER_HEIGHT: f64 = 34.0;
/// Operations are counted over a half of a second.
const BUCKETS_PER_SECOND: f64 = 2.0;

impl Page {
    /// Draws one row per member.
    pub(super) fn free_locks(&mut self, lines: &[Line]) {
        let spans = Vec::from_iter(free_locks(lines).filter(|it| it.outcome == Outcome::Done));
        let Some(last) = free_locks(lines).filter_map(|it| it.member).max() else { return };
        let most = 1.0 / uncontended::INTERVAL.as_secs_f64();
        let _ = write!(
            self.html,
            "<h2>Free locks a second, at each member</h2><p>A client of each member asks for {most} locks a second \
             that nobody else wants. A connected majority grants them, once it has a leader.</p>"
        );
        self.begin_axes(MEMBER_HEIGHT * (last + 1) as f64);
        for member in 0..=last {
            let bottom = 12.0 + MEMBER_HEIGHT * (member + 1) as f64;
            self.label(bottom - MEMBER_HEIGHT / 2.0, &format!("m{member}"));
            let rates =
                self.per_second(spans.iter().copied().filter(|it| it.member == Some(member)));
            let points =
                self.points(&rates, |rate| bottom - (MEMBER_HEIGHT - 8.0) * (rate / most).min(1.0));
            let (from, to, colour) = (self.x(0.0), self.x(self.seconds), COLOURS[2]);
            let _ = write!(
                self.html,
                "<polygon fill=\"{colour}\" points=\"{from},{bottom} {points}{to},{bottom}\"/>"
            );
        }
        self.end_chart();
    }

    pub(super) fn rates(&mut self, lines: &[Line]) {
        let [unknown, answered] = [true, false].map(|is_unknown| {
            let spans = lines.iter().filter_map(Line::span);
            self.per_second(spans.filter(|it| (it.outcome == Outcome::Unknown) == is_unknown))
        });
        let peak = answered.iter().chain(&unknown).copied().fold(1.0, f64::max);
        self.append("<h2>Operations a second: answered blue, unknown red</h2>");
        if free_locks(lines).next().is_some() {
            self.append(
                "<p>These clients share a few locks, and each stays at one member until a call fails. So in a fault they \
                 soon wait for that member, or for a holder that is cut off with it and whose lease still lasts.</p>",
            );
        }
        self.begin_axes(HEIGHT);
        self.label(12.0, &format!("{peak:.0}/s"));
        self.label(12.0 + HEIGHT, "0");
        for (rates, colour) in [(&answered, COLOURS[0]), (&unknown, COLOURS[5])] {
            let points = self.points(rates, |rate| 12.0 + HEIGHT * (1.0 - rate / peak));
            let _ = write!(
                self.html,
                "<polyline fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\" points=\"{points}\"/>"
            );
        }
        self.end_chart();
    }

    /// The rate at which these calls have ended, for each bucket of the run.
    fn per_second(&self, spans: impl Iterator<Item = Span>) -> Vec<f64> {
        let bucket = |seconds: f64| (seconds.min(self.seconds) * BUCKETS_PER_SECOND) as usize;
        let mut rates = vec![0.0; bucket(self.seconds) + 1];
        spans.for_each(|span| rates[bucket(span.ended.as_secs_f64())] += BUCKETS_PER_SECOND);
        rates
    }

    fn points(&self, rates: &[f64], y: impl Fn(f64) -> f64) -> String {
        let x = |bucket: usize| self.x((bucket as f64 + 0.5) / BUCKETS_PER_SECOND);
        rates
            .iter()
            .enumerate()
            .map(|(at, rate)| format!("{:.1},{:.1} ", x(at), y(*rate)))
            .collect()
    }
}

fn free_locks(lines: &[Line]) -> impl Iterator<Item = Span> {
    lines
        .iter()
        .filter_map(|line| if let Line::Uncontended(span) = line { Some(*span) } else { None })
}
