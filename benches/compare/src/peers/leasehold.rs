//! leasehold with its default settings. Each worker embeds an agent.

use std::time::Duration;

use harness::{Result, load::Locks};
use leasehold::{Agent, Lease, members::MemberRole};

use super::{Client, Node, Role, Storage, System, locked_version};

/// An embedded agent.
pub(crate) struct Leasehold {
    agent: Agent,
    nodes: usize,
    confirms_release: bool,
}

impl Client for Leasehold {
    async fn connect(node: &Node) -> Result<Self> {
        let founders: Vec<String> = node.addresses.iter().map(|it| it.replication.to_string()).collect();
        let mut builder = Agent::builder(format!("agent-{}", node.at))
            .danger_plaintext()
            .listen(&founders[node.at])
            .founders(founders.clone())
            .start_within(Duration::from_secs(45));
        if node.storage == Storage::Synced {
            builder = builder.data_dir(node.data_dir());
        }
        Ok(Self {
            agent: builder.start().await?,
            nodes: founders.len(),
            confirms_release: node.system == System::Leasehold,
        })
    }

    async fn role(&self) -> Result<Role> {
        let status = self.agent.status();
        let voters = status.members.iter().filter(|member| member.voter).count();
        Ok(match status.role {
            _ if status.leader.is_none() || voters < self.nodes => Role::NotReady,
            MemberRole::Leader => Role::Leader,
            _ => Role::Follower,
        })
    }

    async fn version(&self) -> Result<String> {
        locked_version("leasehold")
    }
}

impl Locks for Leasehold {
    type Lock = Lease;

    async fn acquire(&self, name: &str) -> Result<Lease> {
        Ok(self.agent.acquire(name).await?)
    }

    async fn release(&self, lease: Lease) -> Result<()> {
        if self.confirms_release {
            lease.release().await?;
        }
        Ok(())
    }
}
