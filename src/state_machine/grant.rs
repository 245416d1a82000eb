//! Grants a lease, and gives it its fencing token. Each grant of the cluster has a larger token than the last one (rule L2).

use super::{Event, LeaseLocation, LeaseRecord, LeaseTable, apply::ApplyContext, queue::Waiter};
use crate::types::{Name, NameSet, Token};

/// From this format version on, tokens also grow as doubles. Before it, each token is the next integer.
const DOUBLE_TOKENS_VERSION: u8 = 7;

impl LeaseTable {
    pub(super) fn has_next_token(&self) -> bool {
        self.next_token().is_some()
    }

    /// Grants a plain name with the next token. `None` if there is none. `any_of` are the names that the waiter has waited for.
    pub(super) fn grant(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        waiter: Waiter,
        from_queue: bool,
        any_of: Option<NameSet>,
    ) -> Option<Token> {
        let lease = self.new_lease(ctx, name, waiter, from_queue, any_of)?;
        let token = lease.token;
        self.index_program(|index| index.add_lease(&lease));
        self.by_ttl.insert(lease.ttl_ms, lease.lease_id);
        if lease.options.period_ms > 0 {
            self.running_jobs.insert(name.clone(), ());
        }
        self.locations.insert(lease.lease_id, LeaseLocation::Holder(name.clone(), token));
        self.enter_name(name).holders.insert(lease);
        Some(token)
    }

    /// `None` before the bootstrap, and after the largest token.
    pub(super) fn next_token(&self) -> Option<Token> {
        let last = self.last_token?;
        if self.version() < DOUBLE_TOKENS_VERSION {
            return last.get().checked_add(1).map(Token::new);
        }
        last.next()
    }

    /// Takes the next token, and reports the grant. The caller puts the lease into the table.
    pub(super) fn new_lease(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        waiter: Waiter,
        from_queue: bool,
        set: Option<NameSet>,
    ) -> Option<LeaseRecord> {
        let token = self.next_token()?;
        #[cfg(feature = "test-support")]
        let token = self.artificial_token(token);
        let lease = ctx.lease_of(waiter, token);
        self.last_token = Some(token);
        ctx.events.push(Event::Granted {
            name: name.clone(),
            lease_id: lease.lease_id,
            token,
            owner: lease.owner.as_ref().clone(),
            ttl_ms: lease.ttl_ms,
            from_queue,
            metadata: lease.metadata.to_bytes(),
            set,
        });
        Some(lease)
    }
}
