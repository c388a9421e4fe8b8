//! The parts of the report that are text: the verdict, the rules and the faults above the charts, and measurements below.

use std::fmt::Write;

use super::{Page, STYLE, escape_html};
use crate::cell::Setup;
use crate::explanation::{self, Injection};
use crate::record::{Event, HISTORY, Line, NEMESIS};
use crate::verdict::{Judgement, VERDICT, Verdict};
use holdfast_e2e::promises;

/// A longer list of faults starts folded, because it would push the charts far down.
const MAX_UNFOLDED_FAULTS: usize = 20;

impl Page {
    pub(super) fn verdict(&mut self, judgement: &Judgement, setup: &Setup) {
        let Judgement { verdict, cell, seed, rate, acknowledged, faults, .. } = judgement;
        let meaning = match verdict {
            Verdict::Passed => "the cluster kept every rule",
            Verdict::Violated => "the cluster broke a rule",
            Verdict::Invalid => "no rule was broken, but this run proves too little",
        };
        let (cell, version) = (escape_html(cell), escape_html(&setup.version));
        let _ = write!(
            self.html,
            "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{verdict} {cell}</title>\
             <style>{STYLE}</style><h1>{verdict}: {meaning}</h1>"
        );
        self.broken("", &judgement.violations);
        self.list("bad", &judgement.invalid);
        self.broken("Not judged: ", &judgement.unjudged);
        let _ = write!(
            self.html,
            "<p>The test <code>{cell}</code> ran {} members of {version} with seed {seed}. Faults that \
             took effect: {faults}. The members acknowledged {acknowledged} operations, at {rate:.0} a \
             second while no fault had begun.</p>",
            setup.members
        );
    }

    fn broken(&mut self, label: &str, violations: &[String]) {
        for (promise, examples) in promises::summary(violations) {
            let _ = write!(self.html, "<p class=\"bad\">{label}{}</p>", escape_html(&promise));
            self.list("", examples);
        }
    }

    pub(super) fn rules(&mut self, setup: &Setup) {
        self.append("<h2>Rules checked</h2>");
        self.list("", explanation::rules(setup.workload));
    }

    pub(super) fn injections(&mut self, lines: &[Line], events: &[Event]) {
        let injections = explanation::injections(lines, events);
        self.append("<h2>Faults</h2>");
        if injections.is_empty() {
            self.append("<p>No fault was injected.</p>");
            return;
        }
        let is_folded = injections.len() > MAX_UNFOLDED_FAULTS;
        self.append(
            "<p>The members are counted from 0. The charts shade the time of each fault.</p>",
        );
        if is_folded {
            let _ = write!(self.html, "<details><summary>Show all {}</summary>", injections.len());
        }
        self.append("<table>");
        for Injection { at, what, evidence } in injections {
            let (what, evidence) = (escape_html(&what), escape_html(&evidence.join("; ")));
            let _ = write!(self.html, "<tr><td>{at}</td><td>{what}</td><td>{evidence}</td></tr>");
        }
        self.append(if is_folded { "</table></details>" } else { "</table>" });
    }

    pub(super) fn footer(&mut self, judgement: &Judgement) {
        self.append("<h2>Measurements and records</h2>");
        self.list("", &judgement.facts);
        let _ = writeln!(
            self.html,
            "<p>Beside this file, <code>{HISTORY}</code> has every call, <code>{NEMESIS}</code> every \
             step of each fault, and <code>{VERDICT}</code> the counters of the checkers.</p></html>"
        );
    }

    fn list(&mut self, class: &str, items: impl IntoIterator<Item = impl AsRef<str>>) {
        let _ = write!(self.html, "<ul class=\"{class}\">");
        for item in items {
            let _ = write!(self.html, "<li>{}</li>", escape_html(item.as_ref()));
        }
        self.append("</ul>");
    }
}
