//! The gauges of scheduled jobs, for `/metrics`.
//!
//! They are written as text, past the program's exporter. A gauge there can't be removed, so each retired job would stay for ever.

use std::fmt::Write as _;

use crate::state_machine::JobInfo;

/// The number of jobs that have gauges of their own.
const JOBS_MAX: usize = 200;

/// The gauges in the text format of Prometheus.
pub(super) fn render(jobs: &[JobInfo]) -> String {
    let mut text = header("leasehold_jobs", "The scheduled jobs, also those without gauges of their own.");
    let _ = writeln!(text, "leasehold_jobs {}", jobs.len());

    // The limit must not hide a job that needs an alert.
    let (bad, good): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| job.needs_attention());
    let shown: Vec<&JobInfo> = bad.into_iter().chain(good).take(JOBS_MAX).collect();

    let mut add_gauge = |gauge: &str, help: &str, value: fn(&JobInfo) -> bool| {
        text += &header(gauge, help);
        for job in &shown {
            // No name has a line break.
            let label = job.name.as_str().replace('\\', r"\\").replace('"', r#"\""#);
            let _ = writeln!(text, "{gauge}{{name=\"{label}\"}} {}", u8::from(value(job)));
        }
    };
    add_gauge("leasehold_job_failed", "1 if the job's last finished run has failed.", |job| job.has_failed);
    add_gauge("leasehold_job_overdue", "1 if the job's next run is a minute late.", |job| job.is_overdue);
    text
}

fn header(gauge: &str, help: &str) -> String {
    format!("# HELP {gauge} {help}\n# TYPE {gauge} gauge\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        state_machine::{RunInfo, time_of},
        types::{AgentName, Name, NodeId, Token},
    };

    fn job(name: &str) -> JobInfo {
        let last_run = RunInfo {
            agent: AgentName::new("a").unwrap(),
            node: NodeId::from_bits(1),
            token: Token::new(1),
            started: time_of(0),
            duration: None,
            exit_code: None,
            period: Duration::ZERO,
            next: time_of(0),
            slot: None,
        };
        JobInfo { name: Name::new(name).unwrap(), last_run, has_failed: false, is_overdue: false }
    }

    #[test]
    fn limit_keeps_the_bad_jobs_and_a_name_stays_a_label() {
        let mut jobs: Vec<JobInfo> = (0..1_000).map(|number| job(&format!("good-{number}"))).collect();
        jobs.push(JobInfo { has_failed: true, ..job(r#"x\"} 0"#) });
        jobs.push(JobInfo { is_overdue: true, ..job("y") });

        let text = render(&jobs);
        let raised: Vec<&str> =
            text.lines().filter(|line| !line.starts_with('#') && !line.ends_with(" 0")).collect();
        assert_eq!(
            raised,
            [
                "leasehold_jobs 1002",
                r#"leasehold_job_failed{name="x\\\"} 0"} 1"#,
                r#"leasehold_job_overdue{name="y"} 1"#
            ]
        );
        assert_eq!(text.matches("{name=").count(), 2 * JOBS_MAX);
    }
}
