//! `migrate`: converts a data directory of format 3.

use std::path::PathBuf;

use clap::Args;
use leasehold::{Migration, StorageError};

use crate::{error::CliError, output};

pub(crate) const HELP: &str = "\
An agent refuses a data directory of format 3. Stop all agents of the cluster,
run this for the directory of each, and start them with this program. Leases,
queues, tokens and members stay as they are. The old content is kept in
DIR/before-migration.

If the command is interrupted, the directory has its old or its new content; run
it again. A directory in a current format is not changed, and that is no error.

Example:
  leasehold migrate --data-dir a";

#[derive(Args)]
pub(crate) struct MigrateArgs {
    /// The data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
}

pub(crate) fn migrate(MigrateArgs { data_dir }: &MigrateArgs) -> Result<(), CliError> {
    match leasehold::migrate(data_dir) {
        Ok(Migration::Migrated { old_content, .. }) => output::print_line(&format!(
            "migrated: an agent can start with {data_dir:?}\n\
             the old content is in {old_content:?}\n\
             Next: migrate the directories of the other agents, then start all agents"
        )),
        // Probably a wrong path or a volume that isn't mounted. A script must not go on to start a new member there.
        Ok(Migration::Empty) => Err(CliError::new(format!(
            "can't migrate {data_dir:?}: it is empty or doesn't exist; give the directory that the agent had as --data-dir"
        ))),
        Ok(_) => output::print_line(&format!("nothing to do: {data_dir:?} has a current format")),
        Err(StorageError::Locked { .. }) => Err(CliError::new(format!(
            "can't migrate {data_dir:?}: it is in use by a running agent or another command; stop all agents of the cluster first"
        ))),
        Err(error) => Err(CliError::new(error)),
    }
}
