//! The command line of leasehold, over the public interface of the library alone.
//!
//! | file | content |
//! | --- | --- |
//! | `args.rs`, `args/`, `help.rs` | the flags, and the help of the program |
//! | `variables.rs`, `config_file.rs` | the environment variables and the file that can set flags |
//! | `commands/` | one module for each command, or for a few that belong together, with their help |
//! | `input/` | files, paths, lists and names as people write them |
//! | `connect.rs`, `credentials.rs` | connecting to a cluster; secrets, tickets and certificates |
//! | `permissions.rs` | which leases the callers of an agent may use |
//! | `http.rs` | the port of `agent --http`, with its metrics |
//! | `service_manager.rs` | tells systemd when an agent has started |
//! | `outages.rs` | reports when the cluster can't serve |
//! | `output.rs`, `error.rs` | what is printed, and with which exit code the program ends |
//! | `standard_error.rs`, `log.rs` | messages that never wait for their reader; the log of an agent |
//! | `runtime.rs`, `signals.rs` | timers and signals |

// Only tests may panic. All other code returns an error that says what to do.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod args;
mod commands;
mod config_file;
mod connect;
mod credentials;
mod error;
mod help;
mod http;
mod input;
mod local_variable;
mod log;
mod open_files;
mod outages;
mod output;
mod permissions;
mod runtime;
mod service_manager;
mod signals;
mod standard_error;
mod variables;

use std::{ffi::OsString, process::ExitCode};

use clap::Parser as _;
use tokio::runtime::Builder;

use crate::{
    args::{Command, GuardArgs},
    commands::{host_agent, local_server, run::guard},
    error::CliError,
};

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    #[cfg(target_os = "linux")]
    if args.get(1).is_some_and(|arg| commands::chaos::isolation::is_command(arg)) {
        let isolated = commands::chaos::isolation::run(&args[1..]);
        return block_on(&mut Builder::new_current_thread(), isolated).unwrap_or_else(CliError::print);
    }
    let mut is_long_running = true;
    let result = if args.get(1).is_some_and(|arg| arg == guard::COMMAND) {
        let args = GuardArgs::parse_from(args.into_iter().skip(1));
        block_on(&mut Builder::new_current_thread(), guard::guard(args)).map(|()| ExitCode::SUCCESS)
    } else if args.get(1).is_some_and(|arg| arg == leasehold::local::SERVER_COMMAND) {
        local_server::detach();
        let server = local_server::local_server(&args[2..]);
        block_on(&mut agent_runtime(), server).map(|()| ExitCode::SUCCESS).map_err(CliError::for_log)
    } else if args.get(1).is_some_and(|arg| arg == leasehold::local::HOST_AGENT_COMMAND) {
        host_agent::check_no_arguments(&args[2..]).and_then(|()| {
            local_server::detach();
            block_on(&mut agent_runtime(), host_agent::host_agent())
                .map(|()| ExitCode::SUCCESS)
                .map_err(CliError::for_log)
        })
    } else {
        let command = config_file::parse(args).map(|cli| cli.command);
        is_long_running = command.as_ref().is_ok_and(Command::is_long_running);
        // An operator may give a very busy agent more workers, with tokio's own variable.
        let has_one_worker =
            matches!(command, Ok(Command::Agent(_))) && std::env::var_os("TOKIO_WORKER_THREADS").is_none();
        let mut runtime = if has_one_worker { agent_runtime() } else { Builder::new_multi_thread() };
        command.and_then(|command| block_on(&mut runtime, commands::execute(command)))
    };
    let exit_code = result.unwrap_or_else(CliError::print);
    // The message of a query is a part of its answer, and a pager may read it much later.
    if is_long_running {
        standard_error::flush();
    } else {
        standard_error::flush_without_limit();
    }
    exit_code
}

/// Tasks that overflow a worker's queue go to tokio's global one, which a busy worker otherwise hardly serves. When thousands of
/// clients come at once, a renewal or a heartbeat would wait there until the crowd is over.
const GLOBAL_QUEUE_INTERVAL: u32 = 2;

/// One worker, as an embedded agent has. A second one would wake at each heartbeat, and find no work.
fn agent_runtime() -> Builder {
    let mut runtime = Builder::new_multi_thread();
    runtime.worker_threads(1);
    runtime
}

fn block_on<T>(
    runtime: &mut Builder,
    future: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let runtime = runtime
        .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
        .enable_all()
        .build()
        .map_err(|error| CliError::new(format!("can't start the async runtime: {error}")))?;
    let result = runtime.block_on(future);
    // Don't wait for blocked threads, such as one in a slow DNS lookup.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use std::{
        future::poll_fn,
        sync::atomic::{AtomicUsize, Ordering},
        task::Poll,
    };

    use tokio::task::JoinSet;

    use super::*;

    #[test]
    fn crowd_of_tasks_gets_half_of_a_busy_worker() {
        const CROWD: usize = 5_000;
        static BUSY_POLLS: AtomicUsize = AtomicUsize::new(0);

        let on_worker = async {
            // These never let the worker's own queue run empty.
            let mut busy = JoinSet::new();
            for _ in 0..100 {
                busy.spawn(poll_fn(|cx| {
                    BUSY_POLLS.fetch_add(1, Ordering::Relaxed);
                    cx.waker().wake_by_ref();
                    Poll::<()>::Pending
                }));
            }

            let crowd = JoinSet::from_iter((0..CROWD).map(|_| async { BUSY_POLLS.load(Ordering::Relaxed) }));
            crowd.join_all().await.into_iter().max()
        };
        let result =
            block_on(&mut agent_runtime(), async { Ok(JoinSet::from_iter([on_worker]).join_all().await) });

        let polls_before_the_last = result.ok().and_then(|outputs| outputs[0]).unwrap();
        assert!(polls_before_the_last < 2 * CROWD, "{polls_before_the_last}");
    }
}
