//! The new rules of the [artificial format version](crate::codec::artificial_version), which only tests use.

use super::{LeaseTable, Outcome};
use crate::{codec::artificial_version::ARTIFICIAL_VERSION, types::Token};

impl LeaseTable {
    /// Each grant takes every second token.
    pub(super) fn artificial_token(&self, token: Token) -> Token {
        let next = token.next().filter(|_| self.version() >= ARTIFICIAL_VERSION);
        next.unwrap_or(token)
    }

    /// The next grant skips this many tokens.
    pub(super) fn skip_tokens(&mut self, count: u64) -> Outcome {
        self.last_token = self.last_token.map(|token| Token::new(token.get().saturating_add(count)));
        Outcome::Bootstrapped
    }
}
