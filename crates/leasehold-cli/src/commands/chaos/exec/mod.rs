//! `chaos exec`: runs replicas of a user's program under the faults of a seed.
//!
//! | file | contents |
//! | --- | --- |
//! | `trial.rs`, `trial/` | the phases of a run, and its verdict |
//! | `launch.rs` | the commands on the hosts, and their variables |
//! | `capture.rs` | reads their output |
//! | `observer.rs` | learns holders and the leader from the agents |
//! | `record.rs`, `tenures.rs`, `names.rs` | what has happened |
//! | `report.rs`, `timeline.rs` | shows it in the terminal, and in an HTML file |

mod capture;
mod launch;
mod names;
mod observer;
mod record;
mod report;
mod tenures;
mod timeline;
mod trial;

use std::{fs::File, io::Write as _, path::Path};

use self::trial::Trial;
use super::{exec_args::ExecArgs, harness, isolation};
use crate::{
    error::{CliError, print_error},
    output,
    signals::Signals,
};

pub(super) async fn exec(args: ExecArgs) -> Result<(), CliError> {
    if !harness::is_isolated() {
        check_script_exists(&args)?;
        return Err(isolation::restart_isolated(launch::foreign_variables()));
    }
    let signals = Signals::listen(&isolation::ENDING_SIGNALS)?;
    let seed = args.seed.unwrap_or_else(random_seed);
    let mut trial = Trial::prepare(&args, seed, signals)?;
    let path = args.out.clone().unwrap_or_else(|| format!("chaos-{seed}.html").into());
    let cant_write = |error: std::io::Error| {
        CliError::usage(format!("can't write the timeline to {path:?}"))
            .because(error)
            .help("choose another file with --out")
    };
    let mut file = File::create(&path).map_err(cant_write)?;
    let repeat = report::repeat_command(&args, seed, &launch::passed_variables());
    print_error(&format!("running {repeat}"));

    let result = trial.run().await;
    let record = trial.finish();
    let verdict = result
        .as_ref()
        .map_or_else(|failure| failure.message.to_string(), |()| "the program has passed".to_owned());
    let mut lines = report::summary(&record, result.as_ref().err());
    let written = file.write_all(timeline::page(&record, &verdict, &lines, &repeat).as_bytes());
    match &written {
        Ok(()) => lines.push(format!("timeline: {}", path.display())),
        Err(_) if result.is_err() => lines.push(format!("the timeline could not be written to {path:?}")),
        Err(_) => {}
    }
    lines.push(format!("to repeat the schedule: {repeat}"));
    let printed = output::print_line(&lines.join("\n"));
    result.map_err(|failure| CliError::with_exit_code(failure.exit_code, failure.message))?;
    written.map_err(cant_write)?;
    printed.and_then(|()| output::print_line("the program has passed"))
}

/// A mistyped path would otherwise show only after all faults.
fn check_script_exists(args: &ExecArgs) -> Result<(), CliError> {
    let is_path =
        |word: &&str| word.contains('/') && word.chars().all(|c| c.is_alphanumeric() || "-_./".contains(c));
    let path = args.check.as_deref().and_then(|script| script.split_whitespace().next()).filter(is_path);
    path.map_or(Ok(()), |path| {
        rustix::fs::access(Path::new(path), rustix::fs::Access::EXEC_OK).map_err(|error| {
            CliError::usage(format!("--check can't run {path}"))
                .because(error.to_string())
                .help("name a file that is executable")
        })
    })
}

#[expect(clippy::disallowed_methods, reason = "the seed is printed, so the schedule can be repeated")]
fn random_seed() -> u64 {
    rand::random::<u64>() % 1_000_000
}
