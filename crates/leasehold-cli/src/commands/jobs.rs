//! `jobs`: lists the scheduled jobs, and retires one.

use clap::Args;
use leasehold::{
    http::json,
    leases::{JobInfo, Name},
};
use serde_json::json;

use crate::{
    args::QueryArgs,
    connect::connect,
    error::CliError,
    output::{self, Table},
    runtime,
};

pub(crate) const HELP: &str = "\
The cluster knows a job from its first run on, so a job that has never run in
this cluster is not listed. Times are in UTC. A line with `!` needs attention:
  failed   the last finished run had this exit code, or none, as when its host
           died or lost the lease. `leasehold history NAME` says how it ended;
           the job's own log is on the host in the column ON
  overdue  the slot of the last run has been over for a minute. That run hangs,
           the job is paused, or no process starts it
The exit code is 0 all the same.

Retire a job that you have removed, or whose new schedule begins later. That
hides it here, in `status`, on the dashboard and in the metrics, until its next
run. It stops no job, and lets no slot run again. It needs the permission to
revoke the name.

Fields of --json, for each job: name, failed, overdue, last_run (as in
`holder`). With --retire: name, retired.

Example:
  leasehold jobs --connect app:7100";

#[derive(Args)]
pub(crate) struct JobsArgs {
    /// List only names that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
    /// Hide this job until its next run
    #[arg(long, value_name = "NAME", conflicts_with = "prefix")]
    pub(crate) retire: Option<String>,
    #[command(flatten)]
    query: QueryArgs,
}

pub(crate) async fn jobs(args: JobsArgs) -> Result<(), CliError> {
    if let Some(name) = &args.retire {
        return retire(name, &args.query).await;
    }

    let client = connect(&args.query.connect, None).await?;
    let jobs = client.jobs(&args.prefix).await?;
    client.close().await;

    if args.query.json {
        return output::print_json_lines(jobs.iter().map(json::job));
    }
    if jobs.is_empty() {
        let which = if args.prefix.is_empty() { "" } else { " with such a name" };
        return output::print_line(&format!(
            "no job{which} is listed; the cluster knows a job from its first run on"
        ));
    }
    let mut table = Table::new(&["NAME", "LAST SLOT", "RESULT", "ON", "NEXT SLOT"]);
    jobs.iter().for_each(|job| table.add_row(row(job)));
    table.print()
}

async fn retire(name: &str, query: &QueryArgs) -> Result<(), CliError> {
    let name = Name::new(name).map_err(CliError::usage)?;
    let client = connect(&query.connect, None).await?;
    client.retire_job(name.as_str()).await?;
    client.close().await;

    if query.json {
        return output::print_json_lines([json!({ "name": name.as_str(), "retired": true })]);
    }
    output::print_line(&format!("{name:?} is retired until its next run"))
}

fn row(job: &JobInfo) -> [String; 5] {
    let run = &job.last_run;
    let next = output::format_time(run.next);
    [
        job.name.to_string(),
        output::format_time(run.slot.map_or(run.started, |slot| slot.start())).to_string(),
        describe_result(job),
        run.agent.to_string(),
        if job.is_overdue { format!("! overdue since {next}") } else { next.to_string() },
    ]
}

fn describe_result(job: &JobInfo) -> String {
    let run = &job.last_run;
    if run.duration.is_none() {
        // The clocks of this machine and of the leader can differ.
        let span = output::format_span((runtime::wall_clock() - run.started).to_std().unwrap_or_default());
        return if job.has_failed {
            format!("! failed, running again for {span}")
        } else {
            format!("running for {span}")
        };
    }
    match run.exit_code {
        Some(0) => "ok".to_owned(),
        Some(code) => format!("! failed (exit code {code})"),
        None => "! failed (no exit code)".to_owned(),
    }
}
