//! `migrate`: converts a data directory of format 3.

use std::path::PathBuf;

use clap::Args;
use leasehold::{errors::StorageError, upgrades::Migration};

use crate::{error::CliError, output};

pub(crate) const HELP: &str = "\
An agent refuses a data directory of format 3. Commit 5134bc2, which precedes
0.1.0, writes that format, and can't talk to any numbered release. So the whole
cluster stops, and clients need this release, too:

1. Stop the holders if you can, and then all agents. A killed agent is as good
   as one that has shut down.
2. Run this command for the directory that each agent used last. The old content
   is kept in DIR/before-migration, so the disk needs room for a second copy.
   If root runs this, the new files get the owner of the old ones.
3. Start the agents with this release and the same directories, in any order.
   The cluster serves as soon as a quorum runs, so the others can be migrated
   later. Then start the clients.
4. Check the cluster with `leasehold status` and `leasehold leases`.
5. Delete before-migration in each data directory.

Never migrate a backup or a copy: format 3 doesn't record which directory is the
original, and with an older state a lease can be granted twice with one token.
If only a backup is left, start that agent with an empty directory.

What is kept: leases with their tokens and metadata, lock delays, revocations,
the order of queues, ended lease ids, the cluster id, members, votes and log
entries. Tokens continue after the last one. A process of the old release can't
renew its lease or its place in a queue. Each blocks its name until one ttl
after the migrated cluster has elected a leader.

Fence files and certificates need no migration. An agent without a data
directory comes back as a new member, so a quorum must have directories.

Format 3 has no memory budget. A migrated cluster gets 6 GiB, which has room for
all that format 3 allows. `leasehold memory-budget 256` sets that of a new one.

Results and exit codes; a directory that is refused stays as it is:
  0  migrated
  0  nothing to do: the directory has a current format
  1  it is in use; stop the agents
  1  it is empty or doesn't exist; the path may be wrong
  1  it is damaged; the message names the file and the damage
If one directory is damaged, migrate the others, and start its agent with an
empty one. If a majority is damaged, migrate an intact directory, and see
`leasehold disaster-recovery --help`. After a crash, a power failure or a full
disk, the directory has its old or its new content; run the command again.

Going back is possible until the first agent has started with a migrated
directory. In each data directory, delete identity, log and snapshots, and move
the three from before-migration into their places. After that first start, the
old content lacks votes and grants, and could give out a token twice.

Example:
  leasehold migrate --data-dir a";

#[derive(Args)]
pub(crate) struct MigrateArgs {
    /// The data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
}

pub(crate) fn migrate(MigrateArgs { data_dir }: &MigrateArgs) -> Result<(), CliError> {
    match leasehold::upgrades::migrate(data_dir) {
        Ok(Migration::Migrated { old_content, .. }) => output::print_line(&format!(
            "migrated: an agent can start with {data_dir:?}\n\
             the old content is in {old_content:?}\n\
             Next: migrate the directories of the other agents, then start all agents"
        )),
        // Probably a wrong path or a volume that isn't mounted. A script must not go on to start a new member there.
        Ok(Migration::Empty) => Err(CliError::new(format!("can't migrate {data_dir:?}"))
            .because("it is empty or doesn't exist")
            .help("give the directory that the agent had as --data-dir")),
        Ok(_) => output::print_line(&format!("nothing to do: {data_dir:?} has a current format")),
        Err(StorageError::Locked { .. }) => Err(CliError::new(format!("can't migrate {data_dir:?}"))
            .because("it is in use by a running agent or another command")
            .help("stop all agents of the cluster first")),
        Err(error) => Err(CliError::new(error)),
    }
}
