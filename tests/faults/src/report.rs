//! The report of a run: one self-contained HTML file with the verdict, the rules, the faults and charts.

mod rates;
mod resources;
mod text;

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write;
use std::time::Instant;

use holdfast_e2e::holders::QUEUES;
use holdfast_e2e::timestamp::micros;
use holdfast_rules::{History, Outcome};

use crate::record::{self, Event, EventKind, Line, faults};
use crate::resources::Sample;
use crate::verdict::Judgement;

const WIDTH: f64 = 1100.0;
/// The space for labels on the left of each chart.
const MARGIN: f64 = 70.0;
/// The logarithmic latency axis spans this many powers of ten, from 0.1 ms to 100 s.
const DECADES: f64 = 6.0;
const LATENCY_HEIGHT: f64 = 260.0;
/// More fault names or axis labels than this would overlap.
const MAX_FAULT_LABELS: usize = 60;
const MAX_AXIS_LABELS: f64 = 24.0;
const ROW_HEIGHT: f64 = 18.0;

const COLOURS: [&str; 8] =
    ["#2f6fb0", "#d9822b", "#3b8f5a", "#a04a9c", "#8a6d3b", "#c0392b", "#3aa6a6", "#6b6bbd"];

const STYLE: &str = "body{font:14px/1.45 system-ui,sans-serif;margin:24px;max-width:1150px}\
    svg{display:block;margin:4px 0 22px}text{font-size:11px;fill:#444}h2{margin:18px 0 2px}\
    .fault{fill:#c0392b;opacity:.12}.axis{stroke:#bbb}table{border-collapse:collapse}\
    td{padding:1px 12px 1px 0;vertical-align:top}td:first-child{white-space:nowrap;text-align:right}\
    ul,p{margin:4px 0}.bad{color:#b00020}";

/// The whole page.
///
/// # Errors
///
/// If the record has no setup.
pub fn page(
    judgement: &Judgement,
    lines: &[Line],
    events: &[Event],
    samples: &[Sample],
) -> Result<String, String> {
    let setup = record::setup(events)?;
    let mut page = Page::new(events);
    page.verdict(judgement, setup);
    page.rules(setup);
    page.injections(lines, events);
    page.free_locks(lines);
    page.rates(lines);
    page.leaders(events);
    page.holds(lines);
    page.latencies(lines);
    page.resources(samples);
    page.footer(judgement);
    Ok(page.html)
}

struct Page {
    html: String,
    /// The length of the time axis.
    seconds: f64,
    /// The name, start and end of each fault.
    faults: Vec<(String, f64, f64)>,
}

fn seconds(at: Instant) -> f64 {
    micros(at) as f64 / 1e6
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

impl Page {
    fn new(events: &[Event]) -> Page {
        let faults = faults(events);
        let faults = faults
            .iter()
            .map(|(fault, from, to)| (format!("{fault:?}"), seconds(*from), seconds(*to)))
            .collect();
        let seconds = events.last().map_or(1.0, |event| seconds(event.at)).max(1.0);
        Page { html: String::new(), seconds, faults }
    }

    fn append(&mut self, text: &str) {
        self.html.push_str(text);
    }

    fn x(&self, seconds: f64) -> f64 {
        MARGIN + seconds.clamp(0.0, self.seconds) / self.seconds * (WIDTH - MARGIN - 10.0)
    }

    /// Starts a chart with shaded faults and a time axis.
    fn begin_chart(&mut self, title: &str, height: f64) {
        let _ = write!(self.html, "<h2>{title}</h2>");
        self.begin_axes(height);
    }

    fn begin_axes(&mut self, height: f64) {
        let _ =
            write!(self.html, "<svg width=\"{WIDTH}\" height=\"{}\" role=\"img\">", height + 30.0);
        for (name, from, to) in self.faults.clone() {
            let (from, to) = (self.x(from), self.x(to));
            let name = if self.faults.len() > MAX_FAULT_LABELS { "" } else { &name };
            let _ = write!(
                self.html,
                "<rect class=\"fault\" x=\"{from:.1}\" y=\"12\" width=\"{:.1}\" height=\"{height}\"/>\
                 <text x=\"{from:.1}\" y=\"9\">{name}</text>",
                (to - from).max(1.0)
            );
        }
        let steps = [5.0, 30.0, 60.0, 300.0, 600.0, 3600.0];
        let step =
            steps.into_iter().find(|s| self.seconds <= s * MAX_AXIS_LABELS).unwrap_or(36_000.0);
        let mut at = 0.0;
        while at <= self.seconds {
            let x = self.x(at);
            let _ = write!(
                self.html,
                "<text x=\"{x:.1}\" y=\"{}\" text-anchor=\"middle\">{at} s</text>",
                height + 26.0
            );
            at += step;
        }
    }

    fn label(&mut self, y: f64, text: &str) {
        let _ = write!(
            self.html,
            "<text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>",
            MARGIN - 6.0,
            y + 4.0,
            escape_html(text)
        );
    }

    fn end_chart(&mut self) {
        self.append("</svg>");
    }

    /// Draws a point at the end of each call, and merges overlapping points.
    fn latencies(&mut self, lines: &[Line]) {
        self.begin_chart("Latency: answered blue, refused orange, unknown red", LATENCY_HEIGHT);
        let y_of = |millis: f64| {
            let decade = (millis.max(0.1) / 0.1).log10().min(DECADES);
            12.0 + LATENCY_HEIGHT * (1.0 - decade / DECADES)
        };
        for (millis, text) in [
            (0.1, "0.1 ms"),
            (1.0, "1 ms"),
            (10.0, "10 ms"),
            (100.0, "100 ms"),
            (1e3, "1 s"),
            (1e4, "10 s"),
        ] {
            let y = y_of(millis);
            let _ = write!(
                self.html,
                "<line class=\"axis\" x1=\"{MARGIN}\" x2=\"{WIDTH}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>"
            );
            self.label(y, text);
        }
        let mut drawn = HashSet::new();
        for span in lines.iter().filter_map(Line::span) {
            let x = self.x(span.ended.as_secs_f64());
            let y = y_of(span.ended.saturating_sub(span.began).as_secs_f64() * 1e3);
            let colour = match span.outcome {
                Outcome::Done => COLOURS[0],
                Outcome::Refused => COLOURS[1],
                Outcome::Unknown => COLOURS[5],
            };
            if drawn.insert((x as i64, y as i64, colour)) {
                let (x, y) = (x as i64, y as i64);
                let _ = write!(
                    self.html,
                    "<rect x=\"{x}\" y=\"{y}\" width=\"2\" height=\"2\" fill=\"{colour}\"/>"
                );
            }
        }
        self.end_chart();
    }

    /// Draws one row per member with the leaders that it reported.
    fn leaders(&mut self, events: &[Event]) {
        let mut rows: BTreeMap<usize, Vec<(f64, Option<usize>, u64)>> = BTreeMap::new();
        for event in events {
            if let EventKind::LeaderChanged { by, leader, term } = &event.kind {
                rows.entry(*by).or_default().push((seconds(event.at), *leader, *term));
            }
        }
        self.begin_chart(
            "The Raft leader according to each member",
            ROW_HEIGHT * rows.len() as f64,
        );
        for (row, (member, changes)) in rows.into_iter().enumerate() {
            let y = 12.0 + ROW_HEIGHT * row as f64;
            self.label(y + ROW_HEIGHT / 2.0, &format!("m{member}"));
            for (at, (from, leader, term)) in changes.iter().enumerate() {
                let to = changes.get(at + 1).map_or(self.seconds, |next| next.0);
                let Some(leader) = leader else { continue };
                let text = format!("m{leader} in term {term}");
                self.bar((*from, to), y, COLOURS[leader % COLOURS.len()], &text);
            }
        }
        self.end_chart();
    }

    /// Draws a bar with a tooltip, and with a label if that fits.
    fn bar(&mut self, (from, to): (f64, f64), y: f64, colour: &str, text: &str) {
        let (from, to) = (self.x(from), self.x(to));
        let (width, text) = ((to - from).max(0.7), escape_html(text));
        let _ = write!(
            self.html,
            "<rect x=\"{from:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{}\" fill=\"{colour}\" \
             opacity=\".75\"><title>{text}</title></rect>",
            ROW_HEIGHT - 4.0
        );
        if width > 7.0 * text.len() as f64 {
            let _ = write!(
                self.html,
                "<text x=\"{:.1}\" y=\"{:.1}\">{text}</text>",
                from + 3.0,
                y + ROW_HEIGHT - 7.0
            );
        }
    }

    /// Draws one row per lock with its holders.
    fn holds(&mut self, lines: &[Line]) {
        let changes = record::changes(lines, QUEUES);
        if changes.is_empty() {
            return;
        }
        let (calls, seen) = (record::calls(lines), record::seen(lines));
        let history = History::new(&calls, &changes);
        let mut names: Vec<&str> = history.queued().map(|(name, _)| name).collect();
        names.dedup();
        self.begin_chart("Lock holders and election leaders", ROW_HEIGHT * names.len() as f64);
        for (row, name) in names.iter().enumerate() {
            let y = 12.0 + ROW_HEIGHT * row as f64;
            // The number with which each name begins.
            let number = name.trim_start_matches(QUEUES).split('/').next().unwrap_or_default();
            self.label(y + ROW_HEIGHT / 2.0, number);
            let queue = history.queued().filter(|(queue, _)| queue == name);
            let holds = queue.filter_map(|(_, hold)| Some((hold.turn?, hold)));
            for (at, (turn, hold)) in holds.enumerate() {
                let from = seen[&turn].as_secs_f64();
                let to = hold.deleted.map_or(self.seconds, |deleted| seen[&deleted].as_secs_f64());
                let text = format!("{} with token {}", hold.key, hold.created);
                self.bar((from, to), y, COLOURS[at % 2], &text);
            }
        }
        self.end_chart();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_a_record_cannot_become_markup() {
        assert_eq!(escape_html("<b>&</b>"), "&lt;b&gt;&amp;&lt;/b&gt;");
    }
}
