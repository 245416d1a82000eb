//! [`Departure`]: what an agent wants to become of its vote when it stops.

/// What an agent does about its membership when it is shut down. A stop looks the same for a restart and for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Departure {
    /// The agent leaves, because the settings or an operator say so.
    Leave,
    /// The agent leaves, because it is in memory, and never returns under its id.
    ForGood,
    /// The agent is in memory, and goes on as a learner. A member that is removed isn't told so, and would take long
    /// to find out.
    Standby,
    /// The agent is durable, and gives up its vote unless fewer voters than these would remain. Otherwise, stopping all
    /// agents in turn would leave all data with the last one.
    MayReturn { voters_min: usize },
}

impl Departure {
    /// The number in [`Request::StepDown`](crate::rpc::Request::StepDown).
    pub(super) fn to_wire(self) -> u64 {
        match self {
            Self::Leave | Self::ForGood => 0,
            Self::Standby => 1,
            Self::MayReturn { voters_min } => voters_min as u64,
        }
    }

    /// The meaning of that number depends on the storage of the member that has sent it.
    pub(super) fn from_wire(number: u64, is_in_memory: bool) -> Self {
        match (is_in_memory, number) {
            (true, 0) => Self::ForGood,
            (true, _) => Self::Standby,
            (false, _) => Self::MayReturn { voters_min: usize::try_from(number).unwrap_or(usize::MAX) },
        }
    }

    /// Whether the agent keeps its vote if the cluster has this many voters, and no learner can take the vote.
    pub(super) fn needs_successor(self, voters: usize) -> bool {
        match self {
            Self::Leave | Self::ForGood | Self::Standby => false,
            Self::MayReturn { voters_min } => voters <= voters_min,
        }
    }

    /// A leader gives its vote to a learner in two changes: it promotes the learner, and steps down when that one
    /// leads. The minimum must not stop it in between, where the cluster needs both of them.
    pub(super) fn allowing_for_successor(self, voters_before: usize, voters_now: usize) -> Self {
        match self {
            Self::MayReturn { voters_min } if voters_now.checked_sub(voters_before) == Some(1) => {
                Self::MayReturn { voters_min: voters_min.min(voters_before) }
            }
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Departure::*, *};

    #[test]
    fn departures_keep_the_numbers_of_format_5() {
        for (departure, is_in_memory, number) in [
            (ForGood, true, 0),
            (Standby, true, 1),
            (MayReturn { voters_min: 1 }, false, 1),
            (MayReturn { voters_min: 3 }, false, 3),
        ] {
            assert_eq!(departure.to_wire(), number);
            assert_eq!(Departure::from_wire(number, is_in_memory), departure);
        }
    }
}
