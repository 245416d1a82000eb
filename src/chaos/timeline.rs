//! Draws the timeline of a run as one HTML file.
//!
//! The x axis is the true time. The first lane has the terms. Then there is a lane for each agent, with its processes,
//! the times in which it led, and a row for each kind of fault. Then there is a lane for each name: frames are leases
//! in the log, filled bars in the same colour are the times in which clients held them, and below are the admitted and
//! refused writes to the protected resource. The last lanes have the workload's notes. Violations are lines through all
//! lanes.

mod notes;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
    time::Duration,
};

use super::{
    check::Violation,
    environment::FailpointEffect,
    history::{FaultRecord, History, Scope, Tenure},
};
use crate::{rpc::ChangeKind, state_machine::EndReason, types::Token};

/// The width of the labels and of a second, and the least and greatest width of the run, in pixels.
const LABELS: f64 = 104.0;
const PER_SECOND: f64 = 17.0;
const WIDTH_MIN: f64 = 860.0;
const WIDTH_MAX: f64 = 9_000.0;
/// Space for text at the right end.
const MARGIN: f64 = 34.0;
/// The space between two lanes.
const GAP: f64 = 12.0;
/// The height of a row of leases, and of a row of faults.
const ROW: f64 = 22.0;
const FAULT_ROW: f64 = 5.0;
/// The maximum number of characters in a label.
const LABEL_CHARS_MAX: usize = 14;
/// The maximum number of violations in the text.
const VIOLATIONS_SHOWN: usize = 20;

const HEAD: &str = "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"><title>leasehold chaos</title><style>\
:root{color-scheme:light dark;--ink:#1c2430;--paper:#fff;--lane:#e8ecf1;--dead:#9aa4b2;--bad:#c62828;--dim:#5b6675;\
--good:#1f8a4c;--net:#2f6fde;--paused:#c96f12;--clock:#a43cb8;--disk:#6d7c00;--leads:#1c2430}\
@media(prefers-color-scheme:dark){:root{--ink:#e6e9ee;--paper:#12161c;--lane:#242b35;--dead:#566070;--bad:#ff6b6b;\
--dim:#9aa4b2;--good:#4cc27d;--net:#6f9ff5;--paused:#eda04d;--clock:#d483e4;--disk:#b5c433;--leads:#e6e9ee}}\
body{margin:0;padding:12px;font:15px/1.45 system-ui,sans-serif;color:var(--ink);background:var(--paper)}\
h1{font-size:1.25em;margin:.2em 0}h2{font-size:1em;margin:1.2em 0 .3em}ol{padding-left:1.6em;margin:.4em 0}\
.lanes{display:flex;margin:12px 0}.lanes svg{display:block;flex:none}.scroll{overflow-x:auto;min-width:0}\
text{font:12px system-ui,sans-serif;fill:var(--ink)}text.in{font-size:10px;paint-order:stroke;stroke:var(--paper);\
stroke-width:3px;stroke-linejoin:round}text.dim{fill:var(--dim)}.bad{color:var(--bad)}text.bad{fill:var(--bad);\
font-weight:700;paint-order:stroke;stroke:var(--paper);stroke-width:3px}\
.legend{display:flex;flex-wrap:wrap;gap:2px 18px;list-style:none;margin:.6em 0;padding:0;font-size:13px}\
.legend svg{vertical-align:-2px;margin-right:5px}.wrap{overflow-wrap:anywhere}\
pre{white-space:pre-wrap;overflow-wrap:anywhere;font-size:13px;margin:0}</style></head><body>\n";

const COLOURS: [&str; 9] =
    ["#2f6fde", "#d9822b", "#2e9e5b", "#b34fc5", "#0fa3b1", "#c2410c", "#6d6ad8", "#7a8b00", "#d1477a"];

/// The meaning of the colours and shapes.
const LEGEND: [(&str, &str); 9] = [
    ("<rect width=\"16\" height=\"12\" fill=\"var(--lane)\"/>", "the agent runs"),
    (
        "<rect width=\"16\" height=\"12\" fill=\"var(--leads)\" opacity=\".55\"/>",
        "the agent leads, in this term",
    ),
    ("<rect width=\"16\" height=\"12\" fill=\"var(--bad)\" opacity=\".8\"/>", "crash, power loss, shutdown"),
    ("<rect y=\"4\" width=\"16\" height=\"5\" fill=\"var(--paused)\"/>", "the agent is paused"),
    ("<rect y=\"4\" width=\"16\" height=\"5\" fill=\"var(--net)\"/>", "its links are cut or bad"),
    ("<rect y=\"4\" width=\"16\" height=\"5\" fill=\"var(--clock)\"/>", "its clock is wrong"),
    ("<rect y=\"4\" width=\"16\" height=\"5\" fill=\"var(--disk)\"/>", "its disk is slow, full or faulty"),
    ("<rect x=\"7\" width=\"2\" height=\"6\" fill=\"var(--good)\"/>", "the resource admits a write"),
    ("<rect x=\"7\" y=\"3\" width=\"2\" height=\"9\" fill=\"var(--bad)\"/>", "the resource refuses a write"),
];

/// The run as an HTML file. `replay` is the command that runs it again.
#[must_use]
pub fn timeline(history: &History, violations: &[Violation], replay: &str) -> String {
    let mut page = String::from(HEAD);
    // Writing to a string can't fail.
    let _ = draw(&mut page, history, violations, replay);
    page
}

fn colour(agent: usize) -> &'static str {
    COLOURS.get(agent % COLOURS.len()).copied().unwrap_or("gray")
}

/// The row in the agent's lane, and the colour. `None` if the fault ends the process: then it fills the whole lane.
fn fault_row(fault: &FaultRecord) -> Option<(f64, &'static str)> {
    match fault.label {
        "crash" | "power loss" | "power loss of all" | "shutdown" => None,
        "pause" | "suspend" => Some((0.0, "var(--paused)")),
        label if label.contains("clock") => Some((2.0, "var(--clock)")),
        label if label.contains("disk") => Some((3.0, "var(--disk)")),
        _ => Some((1.0, "var(--net)")),
    }
}

/// A lease in the log, with the tenures of its holders.
struct LoggedLease<'a> {
    agent: usize,
    token: Token,
    from: Duration,
    until: Duration,
    how: Option<&'a EndReason>,
    tenures: Vec<&'a Tenure>,
}

impl LoggedLease<'_> {
    /// The end of the last bar.
    fn shown_until(&self) -> Duration {
        self.tenures.iter().map(|tenure| tenure.until).fold(self.until, Duration::max)
    }
}

/// The leases of each name and subtree in the order of their grants. A set is in the lane of each of its members. A tenure
/// without a grant in the log is shown, too.
fn leases(history: &History, end: Duration) -> BTreeMap<String, Vec<LoggedLease<'_>>> {
    let number = |agent: &str| agent.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(0);
    let mut names: BTreeMap<String, Vec<LoggedLease<'_>>> = BTreeMap::new();
    for (_, at, changed) in history.changes() {
        for name in changed.scope().into_iter().flat_map(Scope::labels) {
            match &changed.change.kind {
                ChangeKind::Granted { agent, token, .. } => {
                    let (agent, from, until) = (number(agent.as_str()), at, end);
                    let lease =
                        LoggedLease { agent, token: *token, from, until, how: None, tenures: Vec::new() };
                    names.entry(name).or_default().push(lease);
                }
                ChangeKind::Ended { token, reason: how, .. } => {
                    let of_name = names.entry(name).or_default();
                    if let Some(lease) = of_name.iter_mut().rfind(|lease| lease.token == *token) {
                        (lease.until, lease.how) = (at, Some(how));
                    }
                }
                _ => {}
            }
        }
    }
    for tenure in &history.tenures {
        for name in tenure.scope().labels() {
            let of_name = names.entry(name).or_default();
            if let Some(lease) = of_name.iter_mut().find(|lease| lease.token == tenure.token) {
                lease.tenures.push(tenure);
            } else {
                let (agent, token, from) = (tenure.agent, tenure.token, tenure.from);
                of_name.push(LoggedLease {
                    agent,
                    token,
                    from,
                    until: from,
                    how: None,
                    tenures: vec![tenure],
                });
            }
        }
    }
    for write in &history.writes {
        names.entry(write.name.to_string()).or_default();
    }
    names.values_mut().for_each(|leases| leases.sort_by_key(|lease| (lease.from, lease.token)));
    names
}

/// Draws the lanes into `svg`, and their labels into `labels`. `y` is the current height.
struct Canvas<'a> {
    svg: String,
    labels: String,
    y: f64,
    width: f64,
    end: Duration,
    history: &'a History,
}

impl Canvas<'_> {
    fn x(&self, at: Duration) -> f64 {
        self.width * at.min(self.end).as_secs_f64() / self.end.as_secs_f64().max(0.001)
    }

    fn draw_bar(
        &mut self,
        (from, until): (Duration, Duration),
        (y, height): (f64, f64),
        fill: &str,
        title: &str,
    ) -> fmt::Result {
        let (from, until) = (self.x(from), self.x(until));
        let width = (until - from).max(1.5);
        write!(
            self.svg,
            "<rect x=\"{from:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{height:.1}\" {fill}><title>{}</title></rect>",
            escaped(title)
        )
    }

    /// Writes the first of these texts that fits into the bar.
    fn draw_fitting_text(
        &mut self,
        (from, until): (Duration, Duration),
        y: f64,
        texts: &[String],
    ) -> fmt::Result {
        const LETTER: f64 = 6.2;
        let (from, room) = (self.x(from), self.x(until) - self.x(from) - 5.0);
        let fits = texts.iter().find(|text| text.chars().count() as f64 * LETTER <= room);
        fits.map_or(Ok(()), |text| {
            let x = from + 3.0;
            write!(self.svg, "<text class=\"in\" x=\"{x:.1}\" y=\"{y:.1}\">{}</text>", escaped(text))
        })
    }

    fn draw_label(&mut self, down: f64, text: &str, swatch: Option<&str>) -> fmt::Result {
        let (y, x) = (self.y + down, if swatch.is_some() { 12.0 } else { 0.0 });
        let shown = if text.chars().count() > LABEL_CHARS_MAX {
            text.chars().take(LABEL_CHARS_MAX - 1).chain(['…']).collect()
        } else {
            text.to_owned()
        };
        if let Some(fill) = swatch {
            write!(
                self.labels,
                "<rect x=\"0\" y=\"{:.1}\" width=\"7\" height=\"13\" fill=\"{fill}\"/>",
                y - 11.0
            )?;
        }
        write!(
            self.labels,
            "<text x=\"{x}\" y=\"{y:.1}\">{}<title>{}</title></text>",
            escaped(&shown),
            escaped(text)
        )
    }

    fn draw_seconds(&mut self) -> fmt::Result {
        self.y += 14.0;
        for second in (0..=self.end.as_secs()).step_by(10) {
            let (x, y) = (self.x(Duration::from_secs(second)), self.y);
            write!(self.svg, "<text class=\"dim\" x=\"{x:.1}\" y=\"{y:.1}\">{second} s</text>")?;
        }
        self.y += 4.0;
        Ok(())
    }

    fn draw_terms(&mut self) -> fmt::Result {
        let mut terms: Vec<(u64, Duration)> = Vec::new();
        for entry in self.history.log.values() {
            if terms.last().is_none_or(|(term, _)| *term < entry.term) {
                terms.push((entry.term, entry.at));
            }
        }
        self.draw_label(14.0, "term", None)?;
        for (at, (term, from)) in terms.iter().enumerate() {
            let span = (*from, terms.get(at + 1).map_or(self.end, |(_, next)| *next));
            let fill =
                if at % 2 == 0 { "fill=\"var(--lane)\"" } else { "fill=\"var(--dead)\" opacity=\".5\"" };
            self.draw_bar(span, (self.y, ROW), fill, &format!("term {term}, from {from:?}"))?;
            self.draw_fitting_text(span, self.y + 13.0, &[term.to_string()])?;
        }
        self.y += ROW + GAP;
        Ok(())
    }

    fn draw_agent(&mut self, agent: usize) -> fmt::Result {
        let (history, top) = (self.history, self.y);
        let height = ROW + 4.0 * FAULT_ROW;
        self.draw_label(14.0, &format!("agent {agent}"), Some(colour(agent)))?;
        for process in history.processes.iter().filter(|process| process.agent == agent) {
            let span = (process.from, process.until.unwrap_or(self.end));
            self.draw_bar(
                span,
                (top, height),
                "fill=\"var(--lane)\"",
                &format!("process from {:?}", process.from),
            )?;
        }
        for leader in history.leaders.iter().filter(|leader| leader.agent == agent) {
            let (span, term) = ((leader.from, leader.until), leader.term);
            let title = format!("leads in term {term}, from {:?} to {:?}", leader.from, leader.until);
            self.draw_bar(span, (top, ROW - 6.0), "fill=\"var(--leads)\" opacity=\".55\"", &title)?;
            self.draw_fitting_text(span, top + 11.5, &[format!("leads, term {term}"), term.to_string()])?;
        }
        let of_agent = |fault: &&FaultRecord| fault.agents.contains(&agent) || fault.agents.is_empty();
        for fault in history.faults.iter().filter(of_agent) {
            let (position, fill) = match fault_row(fault) {
                Some((row, fill)) => {
                    ((top + ROW + row * FAULT_ROW, FAULT_ROW - 1.0), format!("fill=\"{fill}\""))
                }
                None => ((top, height), "fill=\"var(--bad)\" opacity=\".8\"".to_owned()),
            };
            let span = (fault.from, fault.until);
            self.draw_bar(span, position, &fill, &fault.to_string())?;
        }
        for hit in history.failpoint_hits.iter().filter(|hit| hit.agent == agent) {
            let fill = match hit.effect {
                FailpointEffect::Delay(_) => "fill=\"var(--paused)\"",
                _ => "fill=\"var(--bad)\"",
            };
            self.draw_bar((hit.at, hit.at), (top, height), fill, hit.to_string().trim())?;
        }
        self.y += height + GAP;
        Ok(())
    }

    /// Leases that are held at the same time are in different rows.
    fn draw_name(&mut self, name: &str, leases: &[LoggedLease<'_>]) -> fmt::Result {
        let history = self.history;
        self.draw_label(14.0, name, None)?;
        let mut rows: Vec<Duration> = Vec::new();
        for lease in leases {
            let free = rows.iter().position(|until| *until <= lease.from);
            let row = free.unwrap_or(rows.len());
            match rows.get_mut(row) {
                Some(until) => *until = lease.shown_until(),
                None => rows.push(lease.shown_until()),
            }
            self.draw_lease(lease, self.y + row as f64 * ROW)?;
        }
        self.y += rows.len().max(1) as f64 * ROW;
        for write in history.writes.iter().filter(|write| write.name.as_str() == name) {
            let ((down, height, fill), what) = match write.admitted {
                true => ((0.0, 6.0, "var(--good)"), "admitted"),
                false => ((3.0, 9.0, "var(--bad)"), "refused"),
            };
            let title = format!(
                "a write of agent {} with token {} was {what} at {:?}",
                write.agent, write.token, write.at
            );
            let position = (self.y + down, height);
            self.draw_bar((write.at, write.at), position, &format!("fill=\"{fill}\""), &title)?;
        }
        self.y += 12.0 + GAP;
        Ok(())
    }

    fn draw_lease(&mut self, lease: &LoggedLease<'_>, y: f64) -> fmt::Result {
        let (agent, token, fill) = (lease.agent, lease.token, colour(lease.agent));
        let span = (lease.from, lease.until);
        if lease.until > lease.from {
            let how = lease.how.map_or("not ended".to_owned(), |how| format!("{how} at {:?}", lease.until));
            let title = format!("lease of agent {agent}, token {token}: granted at {:?}, {how}", lease.from);
            let frame = format!("fill=\"{fill}\" fill-opacity=\".22\" stroke=\"{fill}\"");
            self.draw_bar(span, (y + 0.5, ROW - 3.0), &frame, &title)?;
        }
        for tenure in &lease.tenures {
            let title = format!(
                "a client on agent {} held token {token} from {:?} to {:?}",
                tenure.agent, tenure.from, tenure.until
            );
            let fill = format!("fill=\"{}\"", colour(tenure.agent));
            let gaps = tenure.gaps.iter().copied();
            let ends = gaps.clone().map(|(from, _)| from).chain([tenure.until]);
            for (from, until) in tenure.starts().zip(ends) {
                self.draw_bar((from, until), (y + 12.0, 6.0), &fill, &title)?;
            }
        }
        let digits = token.to_string();
        let last = digits.get(digits.len().saturating_sub(4)..).unwrap_or(&digits);
        let shown = (lease.from, lease.shown_until());
        self.draw_fitting_text(
            shown,
            y + 10.0,
            &[format!("{agent}: …{last}"), format!("…{last}"), agent.to_string()],
        )
    }

    /// A line for each violation, with its rule if there is space. The first violation probably caused the others, so
    /// its line is thick.
    fn draw_violations(&mut self, violations: &[Violation], top: f64) -> fmt::Result {
        let mut drawn = BTreeSet::new();
        let mut room_from = f64::MIN;
        for violation in violations {
            let (x, bottom) = (self.x(violation.at), self.y);
            if !drawn.insert(((x * 10.0) as u64, violation.rule)) {
                continue;
            }
            let weight = match drawn.len() {
                1 => "stroke-width=\"2\"",
                _ => "stroke-width=\"1\" opacity=\".5\"",
            };
            write!(
                self.svg,
                "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{top:.1}\" y2=\"{bottom:.1}\" stroke=\"var(--bad)\" {weight}><title>{}</title></line>",
                escaped(&violation.to_string())
            )?;
            if x >= room_from {
                let (x, rule) = (x + 3.0, escaped(violation.rule));
                write!(self.svg, "<text class=\"bad\" x=\"{x:.1}\" y=\"{:.1}\">{rule}</text>", top + 10.0)?;
                room_from = x + 8.0 * rule.len() as f64 + 4.0;
            }
        }
        Ok(())
    }
}

fn summary(page: &mut String, violations: &[Violation], replay: &str) -> fmt::Result {
    match violations.len() {
        0 => write!(page, "<h1>no violations</h1>")?,
        1 => write!(page, "<h1 class=\"bad\">1 violation</h1>")?,
        count => write!(page, "<h1 class=\"bad\">{count} violations</h1>")?,
    }
    writeln!(page, "<p class=\"wrap\">replay it: <code>{}</code></p>", escaped(replay))?;
    if !violations.is_empty() {
        page.push_str("<ol class=\"bad wrap\">");
        for violation in violations.iter().take(VIOLATIONS_SHOWN) {
            write!(page, "<li>{}</li>", escaped(&violation.to_string()))?;
        }
        page.push_str("</ol>\n");
    }
    if violations.len() > VIOLATIONS_SHOWN {
        writeln!(page, "<p class=\"bad\">and {} more</p>", violations.len() - VIOLATIONS_SHOWN)?;
    }
    Ok(())
}

fn legend(page: &mut String) -> fmt::Result {
    let swatch = |page: &mut String, form: &str, text: &str| {
        write!(page, "<li><svg width=\"16\" height=\"12\" aria-hidden=\"true\">{form}</svg>{text}</li>")
    };
    page.push_str("<ul class=\"legend\">");
    for (form, text) in LEGEND {
        swatch(page, form, text)?;
    }
    let (fill, tall) = (colour(0), "width=\"15\" height=\"11\" x=\".5\" y=\".5\"");
    let frame = format!("<rect {tall} fill=\"{fill}\" fill-opacity=\".22\" stroke=\"{fill}\"/>");
    swatch(page, &frame, "a lease in the log, with the agent and the last digits of the token")?;
    let tenure = format!("<rect y=\"3\" width=\"16\" height=\"6\" fill=\"{fill}\"/>");
    swatch(page, &tenure, "a client on the agent of this colour holds the lease")?;
    let line = "<rect x=\"7\" width=\"2\" height=\"12\" fill=\"var(--bad)\"/>";
    swatch(page, line, "a violation of a rule")?;
    page.push_str("</ul>\n");
    Ok(())
}

fn draw(page: &mut String, history: &History, violations: &[Violation], replay: &str) -> fmt::Result {
    let last = history.log.values().map(|entry| entry.at);
    let ends = history.processes.iter().map(|process| process.until.unwrap_or(process.from));
    let violation_times = violations.iter().map(|violation| violation.at);
    let ends = ends.chain(history.notes.back().map(|note| note.at));
    let end = last.chain(ends).chain(history.healed).chain(violation_times).max().unwrap_or_default();
    let end = end.max(Duration::from_secs(1));
    let width = (end.as_secs_f64() * PER_SECOND).clamp(WIDTH_MIN, WIDTH_MAX);
    let mut canvas = Canvas { svg: String::new(), labels: String::new(), y: 14.0, width, end, history };
    canvas.draw_seconds()?;
    canvas.draw_terms()?;
    for agent in 0..history.agents {
        canvas.draw_agent(agent)?;
    }
    for (name, leases) in leases(history, end) {
        canvas.draw_name(&name, &leases)?;
    }
    canvas.draw_notes()?;
    canvas.draw_seconds()?;
    canvas.draw_violations(violations, 0.0)?;
    summary(page, violations, replay)?;
    legend(page)?;
    let Canvas { svg, labels, y, .. } = canvas;
    let (height, wide) = (y + 4.0, width + MARGIN);
    write!(
        page,
        "<div class=\"lanes\"><svg width=\"{LABELS}\" height=\"{height:.0}\" role=\"img\" aria-label=\"labels\">{labels}</svg>"
    )?;
    writeln!(
        page,
        "<div class=\"scroll\" tabindex=\"0\"><svg width=\"{wide:.0}\" height=\"{height:.0}\" role=\"img\" aria-label=\"timeline\">{svg}</svg></div></div>"
    )?;
    if !history.faults.is_empty() || !history.failpoint_hits.is_empty() {
        page.push_str("<h2>Faults</h2>\n<pre>");
        for fault in &history.faults {
            writeln!(page, "{}", escaped(&fault.to_string()))?;
        }
        for hit in &history.failpoint_hits {
            writeln!(page, "{}", escaped(&hit.to_string()))?;
        }
        page.push_str("</pre>\n");
    }
    notes::list(page, history, violations.first())?;
    page.push_str("</body></html>\n");
    Ok(())
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::{
        check::sample_history::{S, granted, tenure, valid_history},
        history::{FencedWrite, LeaderRecord},
    };

    fn balanced(page: &str) {
        for tag in ["svg", "text", "title", "li", "ul", "ol", "pre", "div", "p", "body", "line"] {
            let opened =
                page.matches(&format!("<{tag}>")).count() + page.matches(&format!("<{tag} ")).count();
            assert_eq!(opened, page.matches(&format!("</{tag}>")).count(), "{tag}");
        }
        assert_eq!(
            page.matches("<rect").count(),
            page.matches("</rect>").count() + page.matches("/>").count()
        );
    }

    #[test]
    fn the_page_needs_no_other_files_and_shows_violations() {
        let violations = [Violation::new("L1", 20 * S, "two <holders>")];
        let page = timeline(&valid_history(), &violations, "leasehold chaos replay 7");
        assert!(page.contains("two &lt;holders&gt;") && page.contains("leasehold chaos replay 7"));
        assert!(page.contains("agent 2") && page.contains(">L1</text>") && page.ends_with("</html>\n"));
        assert!(!page.contains("http") && !page.contains("url("), "it names an address");
        balanced(&page);
        let nothing = timeline(&History::default(), &[], "");
        assert!(nothing.contains("no violations"));
        balanced(&nothing);
    }

    #[test]
    fn a_set_is_shown_in_the_lane_of_each_member() {
        let mut history = valid_history();
        granted(&mut history, 5, 22 * S, "b src/**", 7);
        let page = timeline(&history, &[], "");
        assert!(page.contains("<title>b</title>") && page.contains("<title>src/**</title>"));
        assert_eq!(page.matches("lease of agent 0, token 7").count(), 2);
    }

    #[test]
    fn the_page_shows_leases_tenures_and_leaders() {
        let mut history = valid_history();
        history.leaders = vec![LeaderRecord { agent: 1, term: 4, from: S, until: 9 * S }];
        let name = crate::types::Name::new("a").unwrap();
        let write = |at, token, admitted| FencedWrite::new(at, 0, name.clone(), Token::new(token), admitted);
        history.writes = vec![write(5 * S, 1, true), write(22 * S, 1, false)];
        let page = timeline(&history, &[], "");
        for text in [
            "lease of agent 0, token 1: granted at 1s, expired at 20s",
            "a client on agent 0 held token 1 from",
            "leads in term 4, from 1s to 9s",
            ">leads, term 4</text>",
            "with token 1 was admitted at 5s",
            "with token 1 was refused at 22s",
        ] {
            assert!(page.contains(text), "{text}");
        }
        // A tenure without a grant is shown, in a second row.
        let height = |page: &str| {
            page.split("height=\"").filter_map(|it| it.split('"').next()?.parse::<u32>().ok()).max()
        };
        history.tenures.push(tenure(2, "a", 99, 2 * S, 4 * S));
        let more = timeline(&history, &[], "");
        assert!(more.contains("a client on agent 2 held token 99") && height(&more) > height(&page));
    }
}
