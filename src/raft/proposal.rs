//! [`Proposal`]: the commands in one log entry.
//!
//! Each command has its own time, its own outcome and its own [index](super::replica), as if it were alone. The leader encodes the
//! commands after the first one once. The log and the messages to followers copy those bytes, and a follower decodes them once.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{
    codec::{self, OLDEST_FORMAT_VERSION, Since},
    state_machine::{BATCHES_VERSION, Entry},
    types::limits::ENTRY_BYTES_MAX,
};

/// Room for the difference of an acquire with a short name.
const USUAL_COMMAND_BYTES: usize = 48;

/// The payload of a log entry. Shared, because the log, replication and the state machine each hold it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Proposal(Arc<Commands>);

/// With one command, it has the encoding of that command, which every release reads.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Commands {
    first: Entry,
    #[serde(with = "Since::<BATCHES_VERSION>")]
    encoded_others: Bytes,
    #[serde(skip)]
    others: Vec<Entry>,
}

#[derive(Serialize, Deserialize)]
struct Others(#[serde(with = "codec::delta")] Vec<Entry>);

impl Proposal {
    /// With other commands, their [sizes](Entry::bytes_max) and that of the first must add up to at most [`ENTRY_BYTES_MAX`].
    /// `version` is that of the cluster.
    pub(super) fn new(first: Entry, others: Vec<Entry>, version: u8) -> Self {
        let (others, mut encoded) = (Others(others), Vec::new());
        if !others.0.is_empty() {
            encoded.reserve(others.0.len() * USUAL_COMMAND_BYTES);
            codec::encode_at_least_in(version, &others, &mut encoded);
        }
        Self(Arc::new(Commands { first, encoded_others: encoded.into(), others: others.0 }))
    }

    /// In the order in which they are applied.
    pub(super) fn commands(&self) -> impl Iterator<Item = &Entry> {
        std::iter::once(&self.0.first).chain(&self.0.others)
    }

    /// The number of commands after the first.
    pub(super) fn other_commands(&self) -> u64 {
        self.0.others.len() as u64
    }

    /// The size of the parts that can be large: the other commands, or a set of names.
    pub(super) fn large_bytes(&self) -> usize {
        self.0.encoded_others.len() + self.0.first.set_bytes()
    }
}

impl From<Entry> for Proposal {
    fn from(only: Entry) -> Self {
        Self::new(only, Vec::new(), OLDEST_FORMAT_VERSION)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Keeps lease ids and names out of openraft's log output.
        f.write_str("proposal")
    }
}

impl Serialize for Proposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

/// It decodes all commands, so that no unreadable one gets into the log.
impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut commands = Commands::deserialize(deserializer)?;
        match commands.encoded_others.len() {
            0 => {}
            1..=ENTRY_BYTES_MAX => {
                Others(commands.others) =
                    codec::decode(&commands.encoded_others).map_err(D::Error::custom)?;
            }
            bytes => return Err(D::Error::custom(format!("its commands have {bytes} bytes"))),
        }
        Ok(Self(Arc::new(commands)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        codec::artificial_version::enter_program,
        state_machine::{Acquire, Command},
        testing::golden,
        types::LeaseId,
    };

    fn acquire(number: u64) -> Entry {
        Entry { wall_unix_ms: number, command: Command::Acquire(Acquire::sample("x", number.into(), "a")) }
    }

    #[test]
    fn one_command_is_encoded_as_in_every_release() {
        assert_eq!(codec::encode(&Proposal::from(acquire(1))), codec::encode(&acquire(1)));
    }

    #[test]
    fn several_commands_match_their_golden_file() {
        let proposal = Proposal::new(acquire(1), vec![acquire(2), acquire(3)], OLDEST_FORMAT_VERSION);
        assert_eq!(codec::encode(&proposal)[0], BATCHES_VERSION);
        golden::check("raft/several_commands", &proposal);
    }

    #[test]
    fn differences_of_format_8_are_short_and_match_their_golden_file() {
        let entry = |command| Entry { wall_unix_ms: 1_700_000_000_000, command };
        // Lease ids are random, so nearly all of them are long.
        let acquire = |name, id: u128| entry(Command::Acquire(Acquire::sample(name, !id, "a")));
        let release =
            |id: u128| entry(Command::Release { lease_id: LeaseId::from_bits(!id), exit_code: Some(0) });
        let others = vec![acquire("x", 2), acquire("y", 3), acquire("z", 4), release(2), release(3)];
        let [whole, short] = [7, 8].map(|version| Proposal::new(acquire("w", 1), others.clone(), version));

        assert!(short.large_bytes() < whole.large_bytes() * 3 / 4);
        let golden = golden::check("raft/commands_with_differences", &short);
        golden::check_decoder::<Proposal>(&[golden]);

        let _older_program = enter_program(7);
        assert!(codec::decode::<Proposal>(&codec::encode(&whole)).unwrap().commands().skip(1).eq(&others));
    }

    #[test]
    fn unreadable_or_too_many_other_commands_are_refused() {
        let too_many = codec::encode(&vec![acquire(2); 1_000]);
        for encoded_others in [vec![1, 9], too_many] {
            let commands =
                Commands { first: acquire(1), encoded_others: encoded_others.into(), others: Vec::new() };
            assert!(codec::decode::<Proposal>(&codec::encode(&commands)).is_err());
        }
    }
}
