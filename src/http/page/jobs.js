// Shows the scheduled jobs, first those that have failed or are overdue.

function resultCell({ failed, overdue, last_run: run }) {
  if (run.duration_ms === null) {
    const text = `running for ${span(Date.now() - Date.parse(run.started))}`;
    return failed ? cell("Result", `${text}, after a failure`, "bad") : cell("Result", text, overdue ? "bad" : "");
  }
  if (!failed) return cell("Result", "ok", "good");
  return cell("Result", `failed (${run.exit_code === null ? "no exit code" : `exit code ${run.exit_code}`})`, "bad");
}

function jobRow(job) {
  const row = keyed(job.name, make("tr")), run = job.last_run, next = localTimes(run.next);
  row.append(cell("Name", shown(job.name)), cell("Last slot", localTimes(run.slot ?? run.started), "short"),
    resultCell(job), cell("On", shown(run.agent)),
    job.overdue ? cell("Next slot", `overdue since ${next}`, "bad") : cell("Next slot", next, "short"));
  return row;
}

function showJobs(jobs) {
  const isBad = job => job.failed || job.overdue;
  $("jobs-section").hidden = !jobs.length;
  showTable("jobs", jobs.toSorted((a, b) => isBad(b) - isBad(a)), jobRow);
}
