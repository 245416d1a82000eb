//! The new command of the [artificial format version](crate::codec::artificial_version), which only tests use.

use crate::{
    agent::Agent,
    codec::artificial_version::ARTIFICIAL_VERSION,
    runtime::clock,
    state_machine::{Command, Entry},
};

impl Agent {
    /// Makes the next grant skip this many tokens. Only the leader can do that.
    pub(crate) async fn skip_tokens(&self, count: u64) -> Result<(), String> {
        let node = self.current_node().ok_or("the agent is still starting")?;
        if node.lessor().cluster_version() < ARTIFICIAL_VERSION {
            return Err("not all members know this command".to_owned());
        }
        let entry = Entry { wall_unix_ms: clock::wall_unix_ms(), command: Command::SkipTokens { count } };
        node.consensus().propose(entry).await.map(drop).map_err(|error| error.to_string())
    }
}
