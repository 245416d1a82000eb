//! The names of the release before 0.1.0, commit 5134bc2, so that its programs compile. The documentation hides them.
//!
//! Rust has no alias for a field, or for a variant with named fields. `src/migration/renames.md` lists those, and the
//! names that mean something else in 0.1.0.

use crate::{
    agent::{
        AgentBuilder,
        disaster_recovery::{Holders, Recovery},
    },
    config::ConfigFault,
    expiry::holder::LossReason,
    lease::{LeaseRequest, Watch},
    rpc::MemberRole,
    state_machine::EndReason,
    types::ClusterId,
};

/// `lib.rs` re-exports these.
pub(crate) mod root {
    #[doc(hidden)]
    pub use crate::{
        agent::{AgentBuilder as Builder, disaster_recovery as danger},
        state_machine::{EndReason as EndKind, LockDelayInfo as ClosureInfo, NewHolder as Heir},
    };
}

/// The module `limits` re-exports these.
pub(super) mod limits {
    #[doc(hidden)]
    pub use crate::types::limits::{
        ACQUIRES_IN_FLIGHT_MAX as ACQUISITIONS_UNDER_WAY_MAX,
        ACQUIRES_WITHOUT_TASK_MAX as ACQUISITIONS_WITHOUT_TASK_MAX,
        APPENDS_IN_FLIGHT_MAX as APPENDS_UNDER_WAY_MAX, IN_FLIGHT_UNIT_BYTES as FLIGHT_UNIT_BYTES,
        MESSAGE_BYTES_MAX as SNAPSHOT_CHUNK_BYTES, PEER_ADDRESSES_MAX as LINKS_MAX,
        PROPOSALS_IN_FLIGHT_MAX as PROPOSALS_UNDER_WAY_MAX, RECOVERY_INDEX_GAP as FORCED_INDEX_STEP,
        RECOVERY_TOKEN_GAP as FORCED_TOKEN_STEP, REQUEST_BYTES_MAX as QUESTION_BYTES_MAX,
        REQUEST_TIMEOUT_MAX as ASK_MAX, WATCH_LEASES_MAX as WATCH_PRESENT_MAX,
    };

    /// The maximum number of commands in a log entry of format 3.
    #[deprecated(note = "it limits nothing in the current format")]
    pub const BATCH_MAX: usize = 512;
    /// The maximum size of a record in the log of format 3, in bytes.
    #[deprecated(note = "it limits nothing: the log has its own files")]
    pub const RECORD_BYTES_MAX: usize = 4 * 1024;
    /// The maximum size of the writes between two syncs of the log of format 3, in bytes.
    #[deprecated(note = "it limits nothing: the log has its own files")]
    pub const UNSYNCED_BYTES_MAX: usize = 64 * 1024;
    /// The maximum number of entries that are removed at once from the log of format 3.
    #[deprecated(note = "it limits nothing: the log has its own files")]
    pub const PURGE_KEYS_MAX: usize = 64;
}

/// The name of the quota that has this name or alias.
pub(crate) fn quota(name: &str) -> &str {
    match name {
        "answer_bytes" => "response_bytes",
        "answer_bytes_per_peer" => "response_bytes_per_peer",
        name => name,
    }
}

/// Aliases for variants without fields. They work in patterns, too.
macro_rules! variants {
    ($type:ty: $($old:ident => $new:ident),+ $(,)?) => {
        #[doc(hidden)]
        #[allow(non_upper_case_globals, reason = "they stand for variants")]
        impl $type {
            $(#[deprecated = concat!("use `", stringify!($new), "`")]
            pub const $old: Self = Self::$new;)+
        }
    };
}

/// Aliases for methods, and for the constructors of variants with unnamed fields. `self` stands in square brackets.
macro_rules! functions {
    ($type:ty: $(fn $old:ident $([$receiver:ident: $receiver_type:ty])? ($($name:ident: $argument:ty),*) $(-> $result:ty)? = $new:ident;)+) => {
        #[doc(hidden)]
        #[allow(non_snake_case, reason = "some stand for variants")]
        impl $type {
            $(#[deprecated = concat!("use `", stringify!($new), "`")]
            pub fn $old($($receiver: $receiver_type,)? $($name: $argument),*) $(-> $result)? {
                Self::$new($($receiver,)? $($name),*)
            })+
        }
    };
}

variants!(ConfigFault: NoListen => NoListenAddress, ObserverFounds => LearnerAmongFounders);
variants!(EndReason: GivenUp => Cancelled);
variants!(LossReason: ExpiredInContact => RenewalRejected);
variants!(MemberRole: Observer => Learner);

functions!(AgentBuilder: fn observer[self: Self](learner_only: bool) -> Self = learner_only;);
functions!(Recovery: fn of(cluster: ClusterId, holders: Holders) -> Self = new;);
functions!(Watch: fn with_present[self: Self]() -> Self = with_current_leases;);

impl LeaseRequest {
    #[doc(hidden)]
    #[deprecated(note = "every request waits behind the leases of its own agent or client")]
    pub fn queue_behind_own(self) -> Self {
        self
    }
}

/// The module `chaos` re-exports these.
#[cfg(feature = "chaos")]
pub(crate) mod chaos {
    #[doc(hidden)]
    pub use crate::chaos::{
        ApplyLog as Logbook, CheckedRun as Trial, ClientTask as Job, ClientTaskEnded as JobEnded,
        DiskLatency as DiskPace, DropCause as Loss, Failpoint as Point, FailpointEffect as PointEffect,
        FailpointRule as PointFaults, Fault as Trouble, FaultPlan as Faults, InjectedBug as Flaw,
        LinkConditions as Weather, MessageKind as Leg, ProxyRule as Line, SPARE_AGENTS as SPARES,
        ScheduledFault as Episode, Summary as Tally, TRACE_EVENTS_MAX as EVENTS_KEPT_MAX, Target as Whom,
        TraceEvent as Event, run_seeds as seeds, timeline as picture,
    };
}

/// The module `chaos::check` re-exports these.
#[cfg(feature = "chaos")]
pub(crate) mod chaos_check {
    #[doc(hidden)]
    pub use crate::chaos::check::{
        COVERAGE_GOALS as SITUATIONS, Goal as Reached, reached_goals as situations,
    };
}

/// The module `chaos::history` re-exports these.
#[cfg(feature = "chaos")]
pub(crate) mod chaos_history {
    #[doc(hidden)]
    pub use crate::chaos::history::{
        AppliedEntry as Applied, CallRequest as Asked, CallResponse as Answered, DiskOpened as Opening,
        FailpointHit as PointHit, FaultRecord as Disturbance, FencedWrite as Write,
        LeaderRecord as Leadership, LeaveAttempt as Departure, LoggedChange as Changed,
        LoggedEntry as Committed, LoggedMembership as Membership, MembershipRecovery as Settling,
        ProcessRun as Life, Tenure as Belief, WatchRecord as Watcher, WatchSession as Stint,
    };
}

#[cfg(feature = "chaos")]
mod chaos_methods {
    use std::{io, path::Path, sync::Arc, time::Duration};

    use crate::{
        agent::{Agent, AgentBuilder},
        chaos::{
            ApplyLog, ClientTask, DiskFault, DiskLatency, DropCause, Failpoint, FailpointEffect,
            FailpointRule, Fault, FaultPlan, FaultProxy, History, InjectedBug, LinkConditions, MessageKind,
            NemesisOp, ProxyRule, ScheduledFault, Sim, SimBuilder, SimErrorKind, Summary, Target, TraceEvent,
            history::{CallResponse, Tenure},
        },
        expiry::holder::LossReason,
        lease::Lease,
        types::{Mode, Name, Token},
    };

    variants!(DiskFault: Heal => Repair);
    variants!(DropCause: Chance => Loss, Nobody => NoReceiver);
    variants!(Fault: Ring => MajoritiesRing);
    variants!(MessageKind: Copy => Duplicate, Answer => Response);
    variants!(Failpoint:
        BeforePromise => BeforeIdentity,
        AfterPromise => AfterIdentity,
        BeforePieceRequest => BeforeSnapshotRequest,
        AfterPieceRequest => AfterSnapshotRequest,
        BeforePieceAnswer => BeforeSnapshotAnswer,
    );
    variants!(InjectedBug:
        NoSync => WritesNotSynced,
        LeaderRestore => LeaderKeepsTermOnRestart,
        AnswerBeforeQuorum => ReleaseAnsweredBeforeCommit,
        ConfirmAlone => LeaderConfirmsAlone,
        DeadlineFromReceipt => HolderCountsFromAnswer,
        OldDeadlines => StaleDeadlines,
        ExpiryWithoutTerm => ExpiryInAnyTerm,
        EndedForgotten => EndedIdsForgotten,
        SnapshotWithoutEnded => SnapshotWithoutEndedIds,
        LastComeFirstServed => LastInFirstOut,
        WatchWithGap => WatchSkipsEntry,
        PermitsIdle => FreePermitsWithheld,
        HolderWithoutTimer => NoHolderTimer,
        OldIdOnEmptyDisk => EmptyDiskKeepsNodeId,
    );

    functions!(CallResponse:
        fn Nothing(error: String) -> Self = Failed;
        fn HandedOver(token: Option<Token>) -> Self = Transferred;
    );
    functions!(DiskFault:
        fn Fail(share: f64) -> Self = FailSome;
        fn Lie(is_on: bool) -> Self = IgnoreSyncs;
        fn Flip(share: f64) -> Self = CorruptUnsynced;
        fn Rot(is_on: bool) -> Self = Corrupt;
    );
    functions!(FailpointEffect: fn Stall(delay: Duration) -> Self = Delay;);
    functions!(Fault:
        fn Deafen(target: Target) -> Self = DropIncoming;
        fn Mute(target: Target) -> Self = DropOutgoing;
        fn Split(agents: Vec<usize>) -> Self = Partition;
        fn Weather(conditions: LinkConditions) -> Self = BadLinks;
        fn WeatherAround(target: Target, conditions: LinkConditions) -> Self = BadLinksOf;
        fn ClockForth(target: Target, by: Duration) -> Self = ClockForward;
        fn FaultPoints(rule: FailpointRule) -> Self = Failpoints;
    );
    functions!(SimErrorKind: fn NotFounded(detail: String) -> Self = NotBootstrapped;);
    functions!(TraceEvent: fn Fault(text: String) -> Self = Nemesis;);

    functions!(ApplyLog: fn keep[self: Self](builder: AgentBuilder) -> AgentBuilder = record;);
    functions!(Failpoint:
        fn name[self: Self]() -> &'static str = text;
        fn is_of_founding[self: Self]() -> bool = is_of_bootstrap;
    );
    functions!(Fault: fn whom[self: &Self]() -> Option<Target> = target;);
    functions!(FaultPlan:
        fn beyond_the_drift_bound() -> Self = swarm_beyond_drift_bound;
        fn these(faults: impl IntoIterator<Item = ScheduledFault>) -> Self = scheduled;
        fn keep_the_drift_bound[self: &Self]() -> bool = keeps_drift_bound;
    );
    functions!(History:
        fn happened_by[self: &mut Self](index: u64, at: Duration) = applied_by;
        fn is_bounded_at[self: &Self](tenure: &Tenure, at: Duration) -> bool = had_sound_clock;
        fn of_logbooks(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> io::Result<Self> = from_apply_logs;
        fn missing[self: &Self]() -> Option<u64> = missing_entry;
    );
    functions!(LinkConditions: fn rough() -> Self = bad;);
    functions!(ProxyRule: fn cut() -> Self = block;);
    functions!(Sim:
        fn tell_founders[self: &Self](agent: usize, founders: impl IntoIterator<Item = usize>) = set_founders;
        fn believes[self: &Self](agent: usize, lease: &Arc<Lease>, mode: Mode) -> usize = record_tenure;
        fn told[self: &Self](tenure: usize, reason: LossReason) = record_loss;
        fn gives_up[self: &Self](tenure: usize) = record_release;
        fn lives[self: &Self](agent: usize) -> u32 = starts;
        fn fault[self: &Self](operation: NemesisOp) = nemesis;
        fn random_span[self: &Self](min: Duration, max: Duration) -> Duration = random_duration;
    );
    functions!(SimBuilder:
        fn weather[self: Self](conditions: LinkConditions) -> Self = link_conditions;
        fn disk[self: Self](latency: DiskLatency) -> Self = disk_latency;
        fn timer_slack[self: Self](delay: Duration) -> Self = timer_delay_max;
        fn span[self: Self](duration: Duration) -> Self = fault_time;
        fn flaw[self: Self](bug: InjectedBug) -> Self = inject_bug;
        fn unfounded[self: Self]() -> Self = start_no_agents;
    );
    functions!(Summary:
        fn join[self: &mut Self](other: &Self) = merge;
        fn never_reached[self: &Self]() -> Vec<&'static str> = missed_goals;
    );
    functions!(Tenure:
        fn seen(agent: usize, name: Name, token: Token, mode: Mode, span: (Duration, Duration)) -> Self = observed;
        fn is_at[self: &Self](at: Duration) -> bool = is_held_at;
        fn beginnings[self: &Self]() -> impl Iterator<Item = Duration> + '_ = starts;
    );

    #[doc(hidden)]
    impl FaultProxy {
        #[deprecated(note = "use `add_agent`")]
        pub async fn before(&self, agent: &str, address: &str) -> io::Result<String> {
            self.add_agent(agent, address).await
        }
    }

    #[doc(hidden)]
    impl Sim {
        #[deprecated(note = "use `ready`")]
        pub async fn up(&self, agent: usize) -> Agent {
            self.ready(agent).await
        }

        #[deprecated(note = "use `healed`")]
        pub async fn mended(&self) {
            self.healed().await;
        }

        #[deprecated(note = "use `spawn_on`")]
        pub fn on<F: Future + 'static>(&self, agent: usize, task: F) -> ClientTask<F::Output> {
            self.spawn_on(agent, task)
        }

        #[deprecated(note = "use `respawn_on`")]
        pub fn in_each_life<F, Fut>(&self, agent: usize, task: F)
        where
            F: Fn(Agent) -> Fut + 'static,
            Fut: Future<Output = ()> + 'static,
        {
            self.respawn_on(agent, task);
        }
    }
}
