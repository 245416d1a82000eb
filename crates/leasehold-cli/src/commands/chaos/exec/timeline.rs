//! The timeline: one HTML file, with a chart of holders, leaders and faults, and a list of all events and output. It has no script,
//! and loads nothing. Every text passes through [`escape`].

use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

use super::record::{Record, Row, RowKind};
use crate::commands::chaos::harness::{fault::Role, hosts::replica_name};

const HEAD: &str = r#"<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width">
<title>leasehold chaos exec</title>
"#;
const STYLE: &str = include_str!("timeline.css");
const LEGEND: &str = r#"<p class="legend"><span class="held">holds a lease</span> <span class="expired">holds a lease that expires</span>
<span class="leads">leads the cluster</span> <span class="severe">pause, kill, stop, partition or late request</span>
<span class="mild">cut link, delay, loss or lost answer</span> A click on a bar shows its place in the list.</p>
"#;
/// The axis has about this many marks.
const MARKS: u64 = 12;
/// A lane shows this many simultaneous leases. One more row counts the others.
const LEASE_ROWS_MAX: usize = 12;

pub(super) fn page(record: &Record, verdict: &str, summary: &[String], repeat_command: &str) -> String {
    let rows = record.rows();
    let mut page = format!("{HEAD}<style>\n{STYLE}</style>\n<h1>{}</h1>\n", escape(verdict));
    let _ = writeln!(page, "<pre>{}</pre>", escape(&summary.join("\n")));
    let _ = writeln!(page, "<p>To repeat the schedule: <code>{}</code></p>", escape(repeat_command));
    for omission in omissions(record) {
        let _ = writeln!(page, "<p><strong>{}</strong></p>", escape(&omission));
    }
    page += LEGEND;
    Chart { record, rows: &rows, lanes: BTreeMap::new() }.write(&mut page);
    page += "<input type=\"checkbox\" id=\"hide\"> <label for=\"hide\">Hide the output of the commands</label>\n<main>\n";
    for (number, Row { at, kind, source, text }) in rows.iter().enumerate() {
        let class = match kind {
            RowKind::Phase => "phase",
            RowKind::Fault => "fault",
            RowKind::Lease => "lease",
            RowKind::Note => "note",
            RowKind::Output => "output",
        };
        let (at, source, text) = (at.as_secs_f64(), escape(source), escape(text));
        let _ = writeln!(
            page,
            r#"<div id="r{number}" class="{class}"><i>{at:.2} s</i><b>{source}</b><span>{text}</span></div>"#
        );
    }
    page + "</main>\n</html>\n"
}

fn omissions(record: &Record) -> Vec<String> {
    let cut = record.output.iter().filter(|(_, output)| output.dropped > 0);
    let lines =
        cut.map(|(source, output)| format!("The first {} lines of {source} are left out.", output.dropped));
    let leases = record.tenures.granted_count - record.tenures.kept().len() as u64;
    lines.chain((leases > 0).then(|| format!("{leases} leases are left out."))).collect()
}

struct Chart<'a> {
    record: &'a Record,
    rows: &'a [Row],
    /// The bars of each replica, and of each holder whose replica is unknown.
    lanes: BTreeMap<String, Lane>,
}

#[derive(Default)]
struct Lane {
    bars: String,
    /// For each row of leases, the end of its last bar.
    ends: Vec<Duration>,
    /// The times with leases that have found no row, and their number.
    crowds: Vec<((Duration, Duration), usize)>,
}

impl Lane {
    /// Takes the first free row. Call it in the order of the grants.
    fn place(&mut self, (from, until): (Duration, Duration)) -> Option<usize> {
        if let Some(row) = self.ends.iter().position(|end| *end <= from) {
            self.ends[row] = until;
            return Some(row);
        }
        if self.ends.len() < LEASE_ROWS_MAX {
            self.ends.push(until);
            return Some(self.ends.len() - 1);
        }
        match self.crowds.last_mut() {
            Some(((_, end), count)) if *end > from => {
                *end = until.max(*end);
                *count += 1;
            }
            _ => self.crowds.push(((from, until), 1)),
        }
        None
    }
}

impl Chart<'_> {
    fn write(mut self, page: &mut String) {
        let record = self.record;
        let replicas = 0..record.agent_names.len();
        self.lanes.extend(replicas.clone().map(|host| (replica_name(host), Lane::default())));
        for tenure in record.tenures.kept() {
            let class = if tenure.has_expired() { "expired" } else { "held" };
            let span = (tenure.from, tenure.end.as_ref().map_or(record.now, |(at, _)| *at));
            let lane = tenure.host.map_or_else(|| "unknown".to_owned(), replica_name);
            if let Some(row) = self.lanes.entry(lane.clone()).or_default().place(span) {
                self.add_bar((lane, row), class, span, &tenure.describe_grant());
            }
        }
        let crowds: Vec<_> =
            self.lanes.iter().map(|(name, lane)| (name.clone(), lane.crowds.clone())).collect();
        for (name, crowds) in crowds {
            for (span, count) in crowds {
                self.add_bar(
                    (name.clone(), LEASE_ROWS_MAX),
                    "held",
                    span,
                    &format!("further leases: {count}"),
                );
            }
        }
        for leader in &record.leaders {
            self.add_bar((replica_name(leader.host), 0), "leads", (leader.from, leader.until), "leader");
        }
        for injected in &record.faults {
            let fault = &injected.fault;
            let class = if fault.kind.is_severe() { "severe" } else { "mild" };
            for host in replicas.clone().filter(|&host| host == fault.host || fault.hits(host, Role::Program))
            {
                self.add_bar(
                    (replica_name(host), 0),
                    class,
                    (injected.from, injected.until()),
                    &fault.to_string(),
                );
            }
        }
        page.push_str("<section>\n<div class=\"axis\"><b></b><div>");
        let step = (record.now.as_secs() / MARKS + 1).next_multiple_of(5);
        for seconds in
            (0..).map(|mark| mark * step).take_while(|seconds| seconds + step / 3 <= record.now.as_secs())
        {
            let left = self.percent(Duration::from_secs(seconds));
            let _ = write!(page, r#"<span style="left:{left:.2}%">{seconds} s</span>"#);
        }
        page.push_str("</div></div>\n");
        for (name, Lane { bars, ends, crowds }) in &self.lanes {
            let rows = ends.len().max(1) + usize::from(!crowds.is_empty());
            let _ = writeln!(
                page,
                "<div class=\"lane\" style=\"--rows:{rows}\"><b>{name}</b><div>\n{bars}</div></div>"
            );
        }
        page.push_str("</section>\n");
    }

    fn add_bar(
        &mut self,
        (lane, lease_row): (String, usize),
        class: &str,
        (from, until): (Duration, Duration),
        text: &str,
    ) {
        let (row, left) = (self.rows.partition_point(|row| row.at < from), self.percent(from));
        let (width, text) = (self.percent(until) - left, escape(text));
        let _ = writeln!(
            self.lanes.entry(lane).or_default().bars,
            r##"<a href="#r{row}" class="{class}" style="--row:{lease_row};left:{left:.2}%;width:{width:.2}%" title="{text}">{text}</a>"##
        );
    }

    fn percent(&self, at: Duration) -> f64 {
        100.0 * at.min(self.record.now).as_secs_f64() / self.record.now.as_secs_f64().max(0.001)
    }
}

/// For the content of an element, and for an attribute in double quotes.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_the_program_stays_text_in_every_place() {
        const MARKUP: &str = "\"><script>&lt;";
        let mut record = Record::new(2);
        record.at(1).add_grant(1, (MARKUP, None), MARKUP, Duration::ZERO, 1);
        record.at(2).add_lines("replica-1", vec![format!("printed {MARKUP}")]);
        let page = page(&record, MARKUP, &[MARKUP.to_owned()], MARKUP);
        assert!(!page.contains("<script"), "{page}");
        assert!(page.contains("<span>printed &quot;&gt;&lt;script&gt;&amp;lt;</span>"), "{page}");
    }

    #[test]
    fn simultaneous_leases_get_rows_of_their_own() {
        let mut record = Record::new(2);
        (1..=LEASE_ROWS_MAX as u64 + 3).for_each(|token| record.at(1).grant(token, "replica-1"));
        record.at(2).add_end(2, super::super::tenures::End::Expired);
        record.grant(99, "replica-1");
        let page = page(record.at(3), "", &[], "");
        let rows =
            page.split("--row:").skip(1).map(|bar| bar.split(';').next().unwrap().parse::<usize>().unwrap());
        assert!(rows.eq((0..LEASE_ROWS_MAX).chain([1, LEASE_ROWS_MAX])), "{page}");
        assert!(page.contains("--rows:13") && page.contains("further leases: 3"), "{page}");
    }
}
