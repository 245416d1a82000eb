//! The report in the terminal.

use std::{collections::BTreeSet, time::Duration};

use super::{
    record::{InjectedFault, Record, Row, RowKind},
    tenures::Tenure,
    trial::{CHECK, Failure},
};
use crate::{
    commands::chaos::{
        exec_args::ExecArgs,
        harness::fault::{Kind, Role},
    },
    error::FAILURE,
    output::{Table, quote_for_shell},
};

/// The report shows this many of the last lines of a command that has failed.
const LAST_LINES: usize = 20;
/// It tells the stories of this many leases.
const STORIES_MAX: usize = 2;
/// A story has this many lines of the holder from before its fault, and as many from after the end of its lease.
const STORY_LINES: usize = 3;

pub(super) fn format_row(row: &Row) -> String {
    let text = match row.kind {
        RowKind::Output => format!("{} | {}", row.source, row.text),
        _ => row.text.clone(),
    };
    format!("{:7.1} s  {text}", row.at.as_secs_f64())
}

pub(super) fn counts(record: &Record) -> String {
    format!(
        "faults: {}; holders hit: {}; leases granted: {}, expired: {}",
        record.faults.len(),
        record.hits(),
        record.tenures.granted_count,
        record.tenures.expired_count
    )
}

/// The lines at the end of a run.
pub(super) fn summary(record: &Record, failure: Option<&Failure>) -> Vec<String> {
    let mut lines = Vec::new();
    for source in failure.iter().flat_map(|failure| &failure.sources) {
        let mut last: Vec<Row> = record.output_rows(source).rev().take(LAST_LINES).collect();
        last.reverse();
        let heading = if last.is_empty() {
            format!("{source} has printed nothing.")
        } else {
            format!("The last output of {source}:")
        };
        lines.extend([heading].into_iter().chain(last.iter().map(format_row)).chain([String::new()]));
    }
    if failure.is_some_and(|failure| failure.exit_code == FAILURE) {
        let tenures = record.tenures.kept();
        for (tenure, why) in suspects(record, &tenures) {
            lines.push(format!("The lease with token {}, {why}:", tenure.token));
            lines.extend(story(record, tenure, &tenures).iter().map(format_row).chain([String::new()]));
        }
    }
    lines.extend(name_table(record));
    lines.push(counts(record));
    let lost_answers = record
        .faults
        .iter()
        .filter(|injected| matches!(injected.fault.kind, Kind::LostAnswer { .. }))
        .count();
    lines.push(format!(
        "late requests: {}; lost answers: {lost_answers}; restarts after an exit: {}",
        record.late_requests(),
        record.restarts
    ));
    lines.extend(record.warnings.iter().cloned());
    lines
}

fn name_table(record: &Record) -> Vec<String> {
    let rows = record.names.rows();
    if rows.is_empty() {
        return Vec::new();
    }
    let mut table = Table::new(&["NAME", "GRANTS", "TAKEOVERS", "HITS", "LATE REQUESTS"]);
    for (label, counts) in rows {
        let numbers = [counts.grants, counts.takeovers, counts.hits, counts.late_requests];
        table.add_row([label].into_iter().chain(numbers.map(|number| number.to_string())));
    }
    [table.lines(), vec![String::new()]].concat()
}

/// The leases whose tokens the check has printed. Without any, the last ones that expired. Expired ones come first, because their
/// holders may have worked on.
fn suspects<'a>(record: &Record, tenures: &[&'a Tenure]) -> Vec<(&'a Tenure, &'static str)> {
    let lines = record.output.get(CHECK).into_iter().flat_map(|output| &output.lines);
    let numbers = lines.flat_map(|(_, line)| line.split(|c: char| !c.is_ascii_digit()));
    let tokens: BTreeSet<u64> = numbers.filter_map(|number| number.parse().ok()).collect();
    let mut named: Vec<&Tenure> =
        tenures.iter().copied().filter(|tenure| tokens.contains(&tenure.token)).collect();
    let why = if named.is_empty() {
        named = tenures.iter().rev().copied().filter(|tenure| tenure.has_expired()).collect();
        "one of the last that expired"
    } else {
        "which the check names"
    };
    named.sort_by_key(|tenure| !tenure.has_expired());
    named.into_iter().take(STORIES_MAX).map(|tenure| (tenure, why)).collect()
}

/// The grant, the faults of the holder, the end, the next grant, and the holder's output around them.
fn story(record: &Record, tenure: &Tenure, tenures: &[&Tenure]) -> Vec<Row> {
    let end = tenure.end.as_ref().map_or(record.now, |(at, _)| *at);
    let concerns = |fault: &&InjectedFault| {
        let is_hit =
            tenure.host.map_or(fault.fault.kind.is_severe(), |host| fault.fault.hits(host, Role::Program));
        let has_lost_answer = matches!(fault.fault.kind, Kind::LostAnswer { .. })
            && tenure.host.is_none_or(|host| host == fault.fault.host);
        (is_hit || has_lost_answer) && fault.from <= end && fault.until() >= tenure.from
    };
    let faults: Vec<&InjectedFault> = record.faults.iter().filter(concerns).collect();
    let next = tenures.iter().find(|next| next.token > tenure.token && next.name == tenure.name);
    let grants =
        [tenure].into_iter().chain(next.copied()).map(|tenure| (tenure.from, tenure.describe_grant()));
    let events = tenure.describe_end().into_iter().chain(grants);
    let mut rows: Vec<Row> =
        events.map(|(at, text)| Row { at, kind: RowKind::Lease, source: String::new(), text }).collect();
    rows.extend(faults.iter().map(|fault| fault.row()));
    rows.extend(faults.iter().filter(|fault| fault.has_late_request).map(|fault| Row {
        at: fault.until(),
        text: "the held request reaches the service".to_owned(),
        ..fault.row()
    }));

    // The check may name the victim of a late request instead of its sender.
    let arrives_meanwhile = |fault: &&InjectedFault| {
        fault.has_late_request && fault.from < tenure.from && fault.until() >= tenure.from
    };
    rows.extend(record.faults.iter().filter(arrives_meanwhile).map(|fault| Row {
        at: fault.until(),
        text: format!("a late request of {} reaches the service", fault.row().source),
        ..fault.row()
    }));

    let (source, hit_at) = (tenure.source(), faults.first().map_or(end, |fault| fault.from));
    let before = record.output_rows(&source).rev().filter(|row| row.at <= hit_at && row.at >= tenure.from);
    rows.extend(before.take(STORY_LINES).collect::<Vec<_>>().into_iter().rev());
    rows.extend(record.output_rows(&source).filter(|row| row.at > end).take(STORY_LINES));
    rows.sort_by_key(|row| row.at);
    rows
}

/// The command line with the same schedule.
pub(super) fn repeat_command(args: &ExecArgs, seed: u64, variables: &[(&str, String)]) -> String {
    let span = |span: Duration| match span.subsec_nanos() {
        0 => format!("{}s", span.as_secs()),
        _ => format!("{}s", span.as_secs_f64()),
    };
    let mut words: Vec<String> =
        variables.iter().map(|(name, value)| format!("{name}={}", quote_for_shell(value))).collect();
    words.push(format!(
        "leasehold chaos exec --replicas {} --for {} --seed {seed}",
        args.replicas,
        span(args.length)
    ));
    words.extend(args.agents.then(|| "--agents".to_owned()));
    words.extend(args.restart.then(|| "--restart".to_owned()));
    words.extend(args.service_faults.then(|| "--service-faults".to_owned()));
    words.extend(args.grants_within.map(|within| format!("--grants-within {}", span(within))));
    for (flag, script) in
        [("service", &args.service), ("service-ready", &args.service_ready), ("check", &args.check)]
    {
        words.extend(script.iter().map(|script| format!("--{flag} {}", quote_for_shell(script))));
    }
    words.push("--".to_owned());
    words.extend(args.command.iter().map(|word| quote_for_shell(&word.to_string_lossy())));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use leasehold::diagnostics::Diagnostic;

    use super::*;
    use crate::commands::chaos::exec::tenures::End;

    #[test]
    fn failed_check_gets_the_story_of_the_token_that_it_names() {
        let mut record = Record::new(3);
        let print = |record: &mut Record, source, line: &str| record.add_lines(source, vec![line.to_owned()]);
        record.at(1).grant(700, "replica-1");
        print(record.at(2), "replica-1", "checked");
        record.at(3).inject(Kind::Pause, 0);
        record.at(4).inject(Kind::Kill, 2);
        record.at(6).add_end(700, End::Expired);
        record.grant(701, "replica-2");
        print(record.at(9), "replica-1", "written");
        record.at(20).add_end(701, End::Expired);
        print(record.at(30), CHECK, "token=700 is late");
        let failure =
            Failure { exit_code: FAILURE, message: Diagnostic::of(""), sources: [CHECK.to_owned()].into() };
        let expected = r#"The last output of check:
   30.0 s  check | token=700 is late

The lease with token 700, which the check names:
    1.0 s  "ledger" is granted to replica-1, token 700
    2.0 s  replica-1 | checked
    3.0 s  pause: replica-1 is frozen for 6.0 s; it holds "ledger"
    6.0 s  "ledger" of replica-1, token 700: expired
    6.0 s  "ledger" is granted to replica-2, token 701
    9.0 s  replica-1 | written

NAME    GRANTS  TAKEOVERS  HITS  LATE REQUESTS
ledger  2       1          1     0

faults: 2; holders hit: 1; leases granted: 2, expired: 2
late requests: 0; lost answers: 0; restarts after an exit: 0"#;
        assert_eq!(summary(&record, Some(&failure)).join("\n"), expected);
    }

    #[test]
    fn story_of_a_successor_shows_the_late_request_of_the_holder_before() {
        let mut record = Record::new(3);
        record.at(1).grant(700, "replica-1");
        record.at(2).inject(Kind::LateRequest { request: 1 }, 0);
        record.at(6).add_end(700, End::Expired);
        record.grant(701, "replica-2");
        record.at(8).end_late_request(Duration::from_secs(7), &["ledger".to_owned()].into());

        let tenures = record.tenures.kept();
        let rows = story(&record, tenures[1], &tenures);
        assert_eq!(format_row(&rows[1]), "    7.0 s  a late request of replica-1 reaches the service");
    }

    #[test]
    fn repeated_command_has_every_setting_in_quotes_for_a_shell() {
        let args = ExecArgs {
            replicas: 5,
            length: Duration::from_millis(1_500),
            seed: None,
            check: Some("test -s 'a b'".to_owned()),
            agents: true,
            service: Some("db".to_owned()),
            grants_within: Some(Duration::from_secs(60)),
            service_ready: Some("ping".to_owned()),
            service_faults: true,
            restart: true,
            out: None,
            command: ["app", "", "$x"].map(Into::into).to_vec(),
        };
        assert_eq!(
            repeat_command(&args, 7, &[("LEASEHOLD_TTL", "1m 5s".to_owned())]),
            r#"LEASEHOLD_TTL='1m 5s' leasehold chaos exec --replicas 5 --for 1.5s --seed 7 --agents --restart --service-faults --grants-within 60s --service db --service-ready ping --check "test -s 'a b'" -- app '' '$x'"#
        );
    }
}
