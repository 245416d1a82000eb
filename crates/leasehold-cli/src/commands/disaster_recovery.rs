//! `disaster-recovery`: makes a new cluster from one data directory, after a majority of the members is permanently
//! lost; and confirms that a copied directory may be used.

use std::{
    io::{self, BufRead as _, IsTerminal as _},
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand};
use leasehold::{
    Token,
    disaster_recovery::{self, Holders, Recovery, Survey},
    http,
    members::ClusterId,
};
use serde_json::{Value, json};

use crate::{
    error::CliError,
    output::{self, Table},
};

pub(crate) const HELP: &str = "\
Danger: use this only if a majority of the members is permanently lost,
including their disks.

It works on the data directory of a stopped agent: `survey` shows what the
directory contains, `recover` makes a new cluster from it.

If no directory is left, stop all holders of leases and all agents. Only then
start the agents with empty directories.

`accept-copy` is for data directories that were moved to other disks.

Example:
  leasehold disaster-recovery survey --data-dir a";

const SURVEY_HELP: &str = "\
This changes nothing. If several data directories are left, recover the one with
the largest last_term; among equal ones, the one with the largest last_index.

Fields of --json: cluster, generation, agent, node, term, last_term, last_index,
committed_index, last_token, leases, waiters, longest_ttl_ms, members (each with
agent, node, address, voter).

Example:
  leasehold disaster-recovery survey --data-dir a";

const ACCEPT_COPY_HELP: &str = "\
An agent refuses to start with a directory that was copied or moved to another
disk, unless a majority of the other members runs: then it joins as a new
member. So this is needed only if a majority was moved at once, or if the
cluster has one or two members.

On macOS, a file with another inode number counts as a copy. So keep data
directories on a file system with stable numbers, such as APFS.

Danger: the directory must have the newest state of the agent, and no agent may
use the original any more. With an older state, a lease can be granted twice
with the same token. For an older state, such as a backup, use `recover`.

Example:
  leasehold disaster-recovery accept-copy --data-dir a";

const RECOVER_HELP: &str = "\
The directory becomes a cluster of one agent, with the leases and queues that it
contains. Changes that only the lost members had are lost. Start the agent as
before, then the others. Within about 10 s, each keeps its old data aside, and
joins it. So does a running agent whose cluster has had no leader for some
seconds. A cluster that has a quorum never gives way to a recovery; while both
run, new agents join neither. Until the recovered agent has led once, it refuses
to start while the old cluster answers with a leader.

Dangers:
  - If the lost majority comes back, there are two clusters, and each may grant
    the same lease. Make sure that the old members never start again.
  - A process may still hold a lease that isn't in this directory. Either
    stop all such processes and give --holders-gone, or give --wait-out with the
    longest ttl (plus lock delay) in use.
New tokens are larger than all earlier ones, so storage that checks tokens is
safe in both cases.

The command shows the directory's content and asks for the cluster id. Scripts
give --yes and --cluster instead. If the command is interrupted, the directory
has either the old or the new content. After a recovery, it contains both.

Fields of --json: recovered (the old cluster id), cluster, generation,
tokens_above, address, old_content (the path of the old content).

Exit codes: 0 when the cluster is recovered, 2 when a required answer is missing
(nothing has changed), 1 for other errors.

Example:
  leasehold disaster-recovery recover --data-dir a --wait-out 10s";

#[derive(Args)]
pub(crate) struct DisasterRecoveryArgs {
    #[command(subcommand)]
    command: RecoveryCommand,
}

#[derive(Subcommand)]
enum RecoveryCommand {
    /// Show the content of a stopped agent's data directory
    #[command(after_help = SURVEY_HELP)]
    Survey(SurveyArgs),
    /// Make a stopped agent's data directory a cluster of its own
    #[command(after_help = RECOVER_HELP)]
    Recover(RecoverArgs),
    /// Confirm that an agent may use a data directory that was copied or moved
    #[command(after_help = ACCEPT_COPY_HELP)]
    AcceptCopy(AcceptCopyArgs),
}

#[derive(Args)]
struct AcceptCopyArgs {
    /// The data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
}

#[derive(Args)]
struct SurveyArgs {
    /// The data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct RecoverArgs {
    #[command(flatten)]
    survey: SurveyArgs,
    /// Confirm that no process holds a lease of the old cluster any more
    #[arg(long, conflicts_with = "wait_out")]
    holders_gone: bool,
    /// First wait for old leases to expire: give the longest ttl (plus lock delay) in use
    #[arg(long, value_parser = leasehold::environment::values::parse_duration, value_name = "DURATION")]
    wait_out: Option<Duration>,
    /// Don't ask for confirmation; needs --cluster
    #[arg(long, requires = "cluster")]
    yes: bool,
    /// The id of the cluster to recover
    #[arg(long, value_name = "ID")]
    cluster: Option<ClusterId>,
    /// The address at which others reach the agent [default: as before]
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Make new tokens larger than this one, if the machine's clock may be wrong
    #[arg(long, value_name = "TOKEN")]
    tokens_above: Option<u64>,
}

pub(crate) async fn disaster_recovery(args: DisasterRecoveryArgs) -> Result<(), CliError> {
    match args.command {
        RecoveryCommand::Survey(args) => {
            let survey = disaster_recovery::survey(&args.data_dir).await?;
            if args.json {
                output::print_line(&survey_json(&survey).to_string())
            } else {
                print_survey(&survey)
            }
        }
        RecoveryCommand::Recover(args) => recover(args).await,
        RecoveryCommand::AcceptCopy(args) => {
            disaster_recovery::accept_copy(&args.data_dir).await?;
            output::print_line(&format!("accepted: an agent can start with {:?}", args.data_dir))
        }
    }
}

async fn recover(args: RecoverArgs) -> Result<(), CliError> {
    let SurveyArgs { data_dir, json } = args.survey;
    let survey = disaster_recovery::survey(&data_dir).await?;
    if !json {
        print_survey(&survey)?;
    }
    let holders = match (args.holders_gone, args.wait_out) {
        (true, _) => Holders::Gone,
        (false, Some(duration)) => Holders::WaitOut(duration),
        (false, None) => {
            return Err(CliError::usage("nothing has changed")
                .because("old leases may still be held")
                .help("add --holders-gone or --wait-out (see --help)"));
        }
    };
    if !args.yes && !is_confirmed(&survey)? {
        return Err(CliError::new("nothing has changed: the cluster id was not confirmed"));
    }
    if let (Holders::WaitOut(duration), false) = (holders, json) {
        output::print_line(&format!(
            "waiting {duration:?} for old leases to expire; nothing has changed yet"
        ))?;
    }
    let mut recovery = Recovery::new(args.cluster.unwrap_or(survey.cluster), holders);
    if let Some(address) = args.advertise {
        recovery = recovery.advertise(address);
    }
    if let Some(token) = args.tokens_above {
        recovery = recovery.tokens_above(Token::new(token));
    }
    let recovered = disaster_recovery::recover(&data_dir, recovery).await?;
    let (cluster, generation) = (recovered.cluster, recovered.cluster.generation());
    if json {
        let answer = json!({
            "recovered": survey.cluster.to_string(),
            "cluster": cluster.to_string(),
            "generation": generation,
            "tokens_above": recovered.tokens_above.to_string(),
            "address": recovered.address,
            "old_content": recovered.old_content.display().to_string(),
        });
        return output::print_line(&answer.to_string());
    }
    output::print_line(&format!(
        "recovered: the cluster is now {cluster}, generation {generation}\n\
         new tokens are larger than {}\n\
         the old content is in {:?}\n\
         Next: start agent {} as before, then the others, which keep their old data aside and join it; if they don't find it, add {} to their lists",
        recovered.tokens_above, recovered.old_content, survey.agent, recovered.address
    ))
}

/// Asks at the terminal for the cluster's id.
fn is_confirmed(survey: &Survey) -> Result<bool, CliError> {
    let cluster = survey.cluster.to_string();
    if !io::stdin().is_terminal() {
        return Err(CliError::usage("nothing has changed")
            .because("there is no terminal to ask for confirmation")
            .help(format!("to confirm, add --yes --cluster {cluster}")));
    }
    output::print_line(&format!(
        "If a majority of these members can be started again, start them instead. If they come back\n\
         after the recovery, there will be two clusters.\n\
         To recover, type the cluster id ({cluster}):"
    ))?;
    let mut typed = String::new();
    io::stdin().lock().read_line(&mut typed).map_err(|error| {
        CliError::new(format!("nothing has changed: can't read from the terminal: {error}"))
    })?;
    Ok(typed.trim() == cluster)
}

fn print_survey(survey: &Survey) -> Result<(), CliError> {
    output::print_line(&format!(
        "cluster {}, generation {}\n\
         agent {}, node {}\n\
         last log entry: index {}, term {}; committed at least up to index {}; latest known term {}\n\
         {} leases, {} waiters, longest ttl {:?}, last token {}",
        survey.cluster,
        survey.cluster.generation(),
        survey.agent,
        survey.node,
        survey.last_index,
        survey.last_term,
        survey.committed_index,
        survey.term,
        survey.leases,
        survey.waiters,
        survey.longest_ttl,
        survey.last_token
    ))?;
    let mut table = Table::new(&["MEMBER", "ADDRESS", "ROLE", "NODE"]);
    for member in &survey.members {
        let role = if member.voter { "voter" } else { "learner" };
        table.add_row([
            member.agent.clone(),
            member.address.clone(),
            role.to_owned(),
            member.node.to_string(),
        ]);
    }
    table.print()
}

fn survey_json(survey: &Survey) -> Value {
    let members = survey.members.iter().map(|member| {
        json!({
            "agent": member.agent,
            "node": member.node.to_string(),
            "address": member.address,
            "voter": member.voter,
        })
    });
    json!({
        "cluster": survey.cluster.to_string(),
        "generation": survey.cluster.generation(),
        "agent": survey.agent.to_string(),
        "node": survey.node.to_string(),
        "term": survey.term,
        "last_term": survey.last_term,
        "last_index": survey.last_index,
        "committed_index": survey.committed_index,
        "last_token": survey.last_token.to_string(),
        "leases": survey.leases,
        "waiters": survey.waiters,
        "longest_ttl_ms": http::json::milliseconds(survey.longest_ttl),
        "members": members.collect::<Value>(),
    })
}
