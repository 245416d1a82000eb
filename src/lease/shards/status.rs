//! [`Status`]: what a worker tells the others in the metadata of its presence.
//!
//! Its keys follow those of `metadata.rs`: `"rules":2,"joined":1234,"failed":"3,7-9","failing":true,"trial":7`. All but the first are
//! optional. A stored presence of release 0.1.1 has none of them, and gets the default.

use super::shard_set::{self, ShardSet};
use crate::types::{
    Token,
    limits::{ADDRESS_BYTES_MAX, METADATA_BYTES_MAX},
};

/// The version of the rules by which this release assigns shards.
const RULES: u32 = 2;

// Each byte of an address may need a backslash.
const _: () = assert!(shard_set::ENCODED_BYTES_MAX + 2 * ADDRESS_BYTES_MAX + 256 < METADATA_BYTES_MAX);

/// See the module's documentation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Status {
    /// The token of the worker's first presence. `None` in that one.
    pub(super) joined: Option<Token>,
    pub(super) failures: FailureReport,
}

/// The shards that a worker doesn't want, because they keep failing in its program.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FailureReport {
    pub(super) failed: ShardSet,
    /// All shards of the worker have failed, and others can work on them. So it wants no share.
    pub(super) is_failing: bool,
    /// The one shard that a failing worker tries again.
    pub(super) trial: Option<u32>,
}

impl Status {
    /// Appends its keys to the metadata of a worker.
    pub(super) fn encode(&self, worker: &str) -> String {
        let FailureReport { failed, is_failing, trial } = &self.failures;
        let keys = [
            self.joined.map(|token| format!(r#","joined":{}"#, token.get())),
            (!failed.is_empty()).then(|| format!(r#","failed":"{}""#, shard_set::encode(failed))),
            is_failing.then(|| r#","failing":true"#.to_owned()),
            trial.map(|shard| format!(r#","trial":{shard}"#)),
        ];
        let keys: String = keys.into_iter().flatten().collect();
        format!(r#"{},"rules":{RULES}{keys}}}"#, worker.strip_suffix('}').unwrap_or(worker))
    }

    /// `None` if the metadata has no status. `count` is its number of shards.
    pub(super) fn decode(metadata: &[u8], count: u32) -> Option<Self> {
        let text = std::str::from_utf8(metadata).ok()?;
        value(text, "rules")?.parse::<u32>().ok().filter(|rules| *rules >= RULES)?;
        let failed = value(text, "failed").and_then(|failed| shard_set::decode(failed, count));
        let failures = FailureReport {
            failed: failed.unwrap_or_default(),
            is_failing: value(text, "failing") == Some("true"),
            trial: value(text, "trial").and_then(|shard| shard.parse().ok()),
        };
        let joined = value(text, "joined").and_then(|token| token.parse().ok()).map(Token::new);
        Some(Self { joined, failures })
    }
}

/// The value of a key, without quotes. No address looks like a key, because its quotes are escaped.
fn value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!(r#","{key}":"#))?;
    match rest.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next(),
        None => rest.split([',', '}']).next(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spelling_never_changes() {
        let worker = r#"{"shards":16,"worker":"1","address":",\"rules\":2,\"failing\":true,"}"#;
        let failures = FailureReport { failed: [3, 7, 8, 9].into(), is_failing: true, trial: Some(7) };
        let all_keys = r#","rules":2,"joined":1234,"failed":"3,7-9","failing":true,"trial":7}"#;
        for (status, keys) in [
            (Status::default(), r#","rules":2}"#),
            (Status { joined: Some(Token::new(1234)), failures }, all_keys),
        ] {
            let text = status.encode(worker);
            assert_eq!(text, worker.replace('}', keys));
            assert_eq!(Status::decode(text.as_bytes(), 16), Some(status));
        }
        assert_eq!(Status::decode(worker.as_bytes(), 16), None);
    }
}
