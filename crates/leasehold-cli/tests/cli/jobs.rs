//! `jobs` and `status`: an operator finds a bad job without knowing its name, and retires it.

use crate::harness::{Cluster, LONG_TTL, json_lines};

fn run_job(cluster: &Cluster, name: &str, exit_code: i32) {
    let script = format!("exit {exit_code}");
    let flags =
        ["run", name, "--as", "web1", "--cron", "@yearly", "--retry-failed", "--", "sh", "-c", &script];
    cluster.output(&flags).assert(exit_code, &[]);
}

/// The lines that a successful command prints.
fn lines(cluster: &Cluster, args: &[&str]) -> Vec<String> {
    let output = cluster.output(args);
    output.assert(0, &[]);
    output.stdout.lines().map(str::to_owned).collect()
}

fn lines_of_status(cluster: &Cluster) -> Vec<String> {
    lines(cluster, &["status"]).into_iter().filter(|line| line.contains("job")).collect()
}

#[test]
fn list_and_status_mark_the_failed_job_until_it_has_succeeded() {
    let cluster = Cluster::start_one(LONG_TTL);
    assert!(lines(&cluster, &["jobs"])[0].contains("from its first run on"));
    run_job(&cluster, "backup", 0);
    run_job(&cluster, "billing/invoices", 3);
    let report = cluster.run("report", "web2", &["--cron", "@yearly"]);
    report.wait_started();

    let table = lines(&cluster, &["jobs"]);
    let cells = |line: &String| {
        Vec::from_iter(line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).map(str::to_owned))
    };
    let [header, backup, invoices, running] = &Vec::from_iter(table.iter().map(cells))[..] else {
        panic!("{table:#?}")
    };
    assert_eq!(*header, ["NAME", "LAST SLOT", "RESULT", "ON", "NEXT SLOT"]);
    assert_eq!([&backup[0], &backup[2], &backup[3]], ["backup", "ok", "web1"]);
    assert!(backup[1].ends_with("-01-01T00:00:00Z") && backup[4] > backup[1], "{backup:?}");
    assert_eq!(invoices[2], "! failed (exit code 3)");
    assert!(running[2].starts_with("running for "), "{running:?}");

    let job = &json_lines(&cluster.output(&["jobs", "billing/", "--json"]).stdout)[..];
    assert!(matches!(job, [job] if job["failed"] == true && job["overdue"] == false), "{job:?}");
    assert_eq!(job[0]["last_run"], cluster.holder("billing/invoices")["last_run"]);

    assert_eq!(
        lines_of_status(&cluster),
        [r#"! 1 of 3 jobs: "billing/invoices" has failed; see `leasehold jobs`"#]
    );
    run_job(&cluster, "billing/invoices", 0);
    assert_eq!(lines_of_status(&cluster), [""; 0]);
}

#[test]
fn status_names_many_bad_jobs_in_one_short_line() {
    let cluster = Cluster::start_one(LONG_TTL);
    (0..7).for_each(|number| run_job(&cluster, &format!("import-{number}"), 1));
    let status = lines_of_status(&cluster);
    assert!(
        matches!(&status[..], [line] if line.contains(r#""import-4" has failed, and 2 more;"#)),
        "{status:?}"
    );
}

#[test]
fn retired_job_is_hidden_until_its_next_run_and_its_slot_stays_spent() {
    let cluster = Cluster::start_one(LONG_TTL);
    run_job(&cluster, "old", 3);
    assert!(lines(&cluster, &["jobs", "--retire", "old"])[0].contains("is retired"));
    assert_eq!(lines(&cluster, &["jobs", "--json"]), [""; 0]);
    assert_eq!(lines_of_status(&cluster), [""; 0]);
    cluster.output(&["run", "old", "--cron", "@yearly", "--", "true"]).assert(79, &["has failed"]);

    let next_run = cluster.run("old", "web2", &["--cron", "@yearly", "--retry-failed"]);
    next_run.wait_started();
    assert_eq!(lines(&cluster, &["jobs", "--json"]).len(), 1);

    cluster.output(&["jobs", "--retire", "old"]).assert(1, &["has been running"]);
    cluster.output(&["jobs", "--retire", "typo"]).assert(1, &["knows no run"]);
    cluster.output(&["jobs", "--retire", ""]).assert(2, &[]);
}
