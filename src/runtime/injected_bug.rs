//! Bugs that a simulation injects, to prove that it would find them.
//!
//! Each bug is one line that starts with `injected!`, next to the correct code. A few are in the simulation itself.
//! Only a build with the feature `chaos` contains these lines.

#[cfg(feature = "chaos")]
pub use self::switch::InjectedBug;
#[cfg(feature = "chaos")]
pub(crate) use self::switch::{inject, is_injected};

/// Runs an expression, or changes the value of a variable, while this bug is injected.
macro_rules! injected {
    ($bug:ident => let $name:ident = $wrong:expr) => {
        #[cfg(feature = "chaos")]
        let $name =
            if $crate::runtime::injected_bug::is_injected($crate::runtime::injected_bug::InjectedBug::$bug) {
                $wrong
            } else {
                $name
            };
    };
    ($bug:ident => $wrong:expr) => {
        #[cfg(feature = "chaos")]
        if $crate::runtime::injected_bug::is_injected($crate::runtime::injected_bug::InjectedBug::$bug) {
            $wrong;
        }
    };
}
pub(crate) use injected;

#[cfg(feature = "chaos")]
mod switch {
    use std::cell::Cell;

    macro_rules! bugs {
        ($(#[doc = $doc:literal] $bug:ident,)*) => {
            /// A plausible bug.
            #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
            #[non_exhaustive]
            pub enum InjectedBug {
                $(#[doc = $doc] $bug,)*
            }

            impl InjectedBug {
                /// All bugs. Later releases have more.
                pub const KNOWN: &[Self] = &[$(Self::$bug),*];
            }
        };
    }

    bugs! {
        /// The disk acknowledges writes that it has not synced.
        WritesNotSynced,
        /// A leader that restarts continues in its old term.
        LeaderKeepsTermOnRestart,
        /// A leader confirms its leadership by openraft's leader lease, instead of asking a quorum.
        LeaseRead,
        /// A release is reported as done before it is committed.
        ReleaseAnsweredBeforeCommit,
        /// A leader confirms its leadership without asking anyone.
        LeaderConfirmsAlone,
        /// A leader takes the term in a follower's renewal for a confirmation, although the two are no quorum.
        AnyFollowerConfirms,
        /// The vote is not written to disk.
        VoteNotSaved,
        /// A holder counts its ttl from the answer to a renewal, instead of from before the request.
        HolderCountsFromAnswer,
        /// Neither holder nor leader allows for clock drift.
        NoDriftMargin,
        /// A new leader starts with deadlines that are two seconds old.
        StaleDeadlines,
        /// An expiry is proposed until some leader takes it, and applied in any term.
        ExpiryInAnyTerm,
        /// A lease can be renewed after its expiry was proposed.
        RenewalAfterExpiry,
        /// The ids of ended leases are not remembered.
        EndedIdsForgotten,
        /// Snapshots lack the last token.
        SnapshotWithoutToken,
        /// Snapshots lack the queues.
        SnapshotWithoutWaiters,
        /// Snapshots lack the ids of ended leases.
        SnapshotWithoutEndedIds,
        /// Snapshots lack the last runs of scheduled jobs.
        SnapshotWithoutRuns,
        /// A waiter counts its ttl from when it learns of the grant, without a renewal.
        NoConfirmingRenewal,
        /// Applying an entry reads the wall clock.
        WallClockInApply,
        /// A leader that was stalled does not extend its deadlines.
        NoStallCompensation,
        /// A revocation ends the lease at once.
        RevokeEndsAtOnce,
        /// The last waiter is granted the name first.
        LastInFirstOut,
        /// A watch that continues at another agent skips an entry.
        WatchSkipsEntry,
        /// A name is closed for half of its lock delay.
        LockDelayHalved,
        /// A transferred lease goes to the last waiter instead of the chosen one.
        WrongHeir,
        /// Free permits are not granted while others are held.
        FreePermitsWithheld,
        /// A holder without a connection does not notice the end of its lease by itself.
        NoHolderTimer,
        /// An agent with an empty disk takes its old node id again.
        EmptyDiskKeepsNodeId,
        /// A new cluster in memory doesn't wait for the leases of an earlier one.
        NewClusterGrantsAtOnce,
        /// Log entries are sent in messages of any size, also over a slow link.
        AppendsOfAnySize,
        /// An agent uses its data directory without asking other members about it.
        DirectoryNotChecked,
        /// Members don't compare the start numbers of data directories.
        StartNumbersIgnored,
        /// The request that ends the leases of an agent's last start names the agent, not the leases. It arrives late.
        LateExpiryOfLastStart,
        /// NTP changes the speed of the clock for leases.
        ClockFollowsNtp,
        /// An agent in memory doesn't notice that a majority of its cluster has ended.
        LostClusterNotNoticed,
        /// A restarted agent in memory is ready before it has its vote again.
        ReadyWithoutVote,
        /// A restarted agent waits for the ttl of the leases of its last start.
        LastStartNotExpired,
        /// Members ignore the new address that another member announces.
        NewAddressIgnored,
        /// A new member may have the name of a running member.
        DuplicateNameAccepted,
        /// Leases are granted beyond the memory budget.
        MemoryBudgetIgnored,
        /// A new or recovered cluster grants the slots that began before it.
        SlotHorizonIgnored,
        /// Agents with discovery form a cluster with those that answer, when they have waited for 5 s.
        FormsAfterTimeout,
        /// Agents with discovery form a cluster although one listed agent is silent.
        FormsWithoutListedAgent,
        /// A cluster that forms by itself doesn't wait for the leases of an earlier one.
        FleetSkipsWait,
        /// Leases may be longer than a new cluster waits.
        TtlMaxNotEnforced,
        /// An agent with discovery keeps its vote when it is shut down.
        StopsWithoutLeaving,
        /// A new cluster ignores what it is told about the leases of an older one.
        OlderLeasesIgnored,
        /// A cluster goes on when it meets a newer one.
        OlderClusterGoesOn,
        /// A name is granted although a subtree above it is held.
        ForgottenAncestor,
        /// A subtree is granted although a name below it is held.
        ForgottenDescendant,
        /// A set is granted when its first name is free.
        PartialGrant,
        /// Later requests overtake a waiting set.
        SetOvertaken,
        /// A request stays behind a set that waits for it.
        NoPassing,
        /// A shard goes to its next owner before the last one has stopped working on it.
        ShardGivenAwayEarly,
        /// A late answer to a renewal counts for the renewal that was sent after it.
        LateAnswerCountsForNewerRenewal,
        /// An agent that relays a renewal confirms it by itself.
        RelayConfirmsRenewal,
        /// A leader whose quorum answers slowly takes it for lost, and expires no lease.
        ExpiriesPauseOnSlowLinks,
        /// A host counts as gone when one answer of the name service lacks it.
        ForgetsAfterOneAnswer,
        /// A majority of the expected agents forms a cluster, although nobody has replaced the voters of the last one.
        FormsWithoutEvidence,
        /// Every agent at a listed address counts as one of the same fleet.
        JoinsStranger,
        /// An agent works on all requests as they arrive.
        EverythingAdmitted,
        /// A leader that hears of a later one only in a probe stops its work, but openraft goes on leading.
        ProbeHiddenFromRaft,
        /// Hints count as a complete list.
        HintsCountAsComplete,
        /// The leader applies the last of several commands in a log entry twice.
        CommandAppliedTwice,
        /// The commands in a log entry get each other's outcomes.
        AnswersSwapped,
        /// A revocation or a stop releases a lease whose watchdog is armed.
        ReleasedUnderWatchdog,
        /// A watchdog kills after the whole ttl, by a timer that NTP can slow down.
        WatchdogWithoutMargin,
        /// A waiter gets a whole new ttl with its grant, even if it is dead.
        GrantRestartsDeadline,
        /// A waiter loses half a ttl with its grant.
        GrantShortensDeadline,
        /// A revocation or a stop releases a lease that the program still has.
        ReleasedUnderWork,
        /// Agents get votes although a list with `expect` lacks them.
        UnlistedAgentsVote,
        /// `init` forms a cluster although listed agents are silent.
        InitIgnoresSilence,
        /// The larger tokens win, also those of a trial.
        TrialReplacesCluster,
        /// The only voter of a cluster reopens although listed agents are silent.
        OnlyVoterIgnoresSilence,
        /// Agents in memory get votes beside agents with data directories.
        StorageMixes,
        /// Agents in memory that durable voters have kept out form a cluster when those stop.
        DurableVotersForgotten,
        /// An executor takes a will for ended although its process lives.
        LivingWillExecuted,
        /// An executor ends the leases of the node that has written a will, instead of the lease ids in it.
        WillNamesNode,
        /// A client that starts before its cluster gives up the search after its first attempt.
        ClientLooksOnce,
        /// A run that stops at its recall counts as a success.
        InterruptedRunSucceeds,
    }

    thread_local! {
        static INJECTED: Cell<Option<InjectedBug>> = const { Cell::new(None) };
    }

    /// Whether the simulation on this thread injects this bug.
    pub(crate) fn is_injected(bug: InjectedBug) -> bool {
        // There is no value any more while the thread shuts down.
        INJECTED.try_with(Cell::get).ok().flatten() == Some(bug)
    }

    /// Injects a bug into everything on this thread, until the guard is dropped.
    pub(crate) fn inject(bug: Option<InjectedBug>) -> InjectionGuard {
        InjectionGuard { before: INJECTED.with(|injected| injected.replace(bug)) }
    }

    /// See [`inject`].
    pub(crate) struct InjectionGuard {
        before: Option<InjectedBug>,
    }

    impl Drop for InjectionGuard {
        fn drop(&mut self) {
            let _ = INJECTED.try_with(|injected| injected.set(self.before));
        }
    }
}
