//! `chaos`: tests under random faults.
//!
//! | file | contents |
//! | --- | --- |
//! | `exec_args.rs`, `exec/` | `chaos exec`, which tests a user's program in real processes |
//! | `harness/` | its hosts, network and faults |
//! | `isolation.rs` | the namespaces around them |
//! | `rights.rs` | the capabilities that these need, and the errors without them |
//! | `simulation.rs` | the other subcommands, which simulate clusters (feature `chaos`) |

#[cfg(target_os = "linux")]
mod exec;
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "other systems only show the help"))]
mod exec_args;
#[cfg(target_os = "linux")]
mod harness;
#[cfg(target_os = "linux")]
pub(crate) mod isolation;
#[cfg(target_os = "linux")]
mod rights;
#[cfg(feature = "chaos")]
mod simulation;

use clap::{Args, Subcommand};

#[cfg(target_os = "linux")]
use self::exec::exec;
use self::exec_args::ExecArgs;
use crate::error::CliError;

#[cfg(feature = "chaos")]
pub(crate) const HELP: &str = "\
`leasehold chaos exec --help` describes the test of your own program. The other
commands test leasehold itself:

Each seed runs a cluster in this process, with a simulated clock, network and
disks, and with faults that follow from the seed. Checkers verify the rules L1
to L10 of ARCHITECTURE.md. If a rule is broken, the command prints how to replay
the seed.

Exit codes: 0 if no rule was broken, 1 if one was, 2 for wrong settings.

Example:
  leasehold chaos run --seeds 0..1";
#[cfg(not(feature = "chaos"))]
pub(crate) const HELP: &str = "\
`leasehold chaos exec --help` has the details. A program that is built with the
feature chaos also has commands that simulate leasehold's own clusters.

Example:
  leasehold chaos exec --check ./verify.sh -- python app.py";

#[derive(Args)]
pub(crate) struct ChaosArgs {
    #[command(subcommand)]
    command: ChaosCommand,
}

#[derive(Subcommand)]
enum ChaosCommand {
    /// Run replicas of your program under partitions, pauses and kills
    #[command(after_help = exec_args::HELP)]
    Exec(ExecArgs),
    #[cfg(feature = "chaos")]
    #[command(flatten)]
    Simulation(simulation::SimulationCommand),
}

pub(crate) async fn chaos(args: ChaosArgs) -> Result<(), CliError> {
    match args.command {
        ChaosCommand::Exec(args) => exec(args).await,
        #[cfg(feature = "chaos")]
        ChaosCommand::Simulation(command) => simulation::simulate(&command),
    }
}

#[cfg(not(target_os = "linux"))]
async fn exec(_: ExecArgs) -> Result<(), CliError> {
    Err(CliError::with_exit_code(
        crate::error::UNAVAILABLE,
        "`chaos exec` needs Linux, because its hosts are network namespaces",
    )
    .help("run it in a virtual machine with Linux"))
}
