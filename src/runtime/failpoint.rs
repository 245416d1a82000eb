//! Failpoints: named places where a simulation can end the process, cut its power, or delay the task.
//!
//! A crash at a random time seldom falls between a write and its answer, because no time passes there. A failpoint
//! makes it fall there. Nearly all failpoints are in the simulated disk and network, in `chaos/environment/`. Product
//! code has one where neither is involved. Only a build with the feature `chaos` contains it.

#[cfg(feature = "chaos")]
pub use self::hook::Failpoint;
#[cfg(feature = "chaos")]
pub(crate) use self::hook::{Hook, Wait, ends_at, hook, reach, reached};

/// Reaches a failpoint. For async code.
macro_rules! failpoint {
    ($failpoint:ident) => {
        #[cfg(feature = "chaos")]
        $crate::runtime::failpoint::reach($crate::runtime::failpoint::Failpoint::$failpoint).await;
    };
}
pub(crate) use failpoint;

#[cfg(feature = "chaos")]
mod hook {
    use std::{cell::RefCell, fmt, future::Future, pin::Pin, rc::Rc};

    macro_rules! failpoints {
        ($($failpoint:ident $text:literal,)*) => {
            /// A place where a simulated process can end.
            #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
            #[non_exhaustive]
            pub enum Failpoint {
                $(#[doc = concat!("The process is at this place ", $text, ".")] $failpoint,)*
            }

            impl Failpoint {
                /// All failpoints.
                pub const ALL: [Self; [$($text),*].len()] = [$(Self::$failpoint),*];

                /// The place in words.
                #[must_use]
                pub fn text(self) -> &'static str {
                    match self {
                        $(Self::$failpoint => $text,)*
                    }
                }
            }
        };
    }

    failpoints! {
        // Storage.
        BeforeAppend "before it appends entries to its log",
        AfterAppend "after appended entries are durable",
        BeforeVote "before it saves its vote",
        AfterVote "after its vote is durable",
        BeforeCommitMark "before it saves the commit index",
        AfterCommitMark "after it saved the commit index",
        BeforeTruncation "before it truncates its log",
        AfterTruncation "after it truncated its log",
        BeforePurge "before it purges its log",
        AfterPurge "after it purged its log",
        BeforeSnapshot "before it saves a snapshot",
        AfterSnapshot "after a snapshot is durable",
        BeforeIdentity "before it saves its identity",
        AfterIdentity "after its identity is durable",
        BeforeSync "between a write and its sync",
        AfterSync "after a sync",
        // Network.
        BeforeAppendRequest "before it sends entries or a heartbeat",
        AfterAppendRequest "after entries or a heartbeat were answered",
        BeforeAppendAnswer "before it answers entries or a heartbeat",
        BeforeVoteRequest "before it asks for a vote",
        AfterVoteRequest "after its request for a vote was answered",
        BeforeVoteAnswer "before it answers a request for its vote",
        BeforePreVoteRequest "before it asks for a pre-vote",
        AfterPreVoteRequest "after its request for a pre-vote was answered",
        BeforePreVoteAnswer "before it answers a request for its pre-vote",
        BeforeSnapshotRequest "before it sends a chunk of a snapshot",
        AfterSnapshotRequest "after a chunk of a snapshot was answered",
        BeforeSnapshotAnswer "before it answers a chunk of a snapshot",
        BeforeTransferRequest "before it transfers leadership",
        AfterTransferRequest "after a transfer of leadership was answered",
        BeforeTransferAnswer "before it answers a transfer of leadership",
        BeforeRequest "before it sends a request to another agent",
        AfterRequest "after another agent answered a request",
        BeforeRequestAnswer "before it answers a request",
        BeforeRenewal "before it sends renewals to the leader",
        AfterRenewal "after renewals were answered",
        BeforeRenewalAnswer "before it answers renewals",
        BeforeFoundingRequest "before it asks another founder",
        AfterFoundingRequest "after another founder answered",
        BeforeFoundingAnswer "before it answers another founder",
        BeforeSend "before it sends a message",
        AfterSend "while its request is on the way",
        AfterAnswer "while its answer is on the way",
        // State machine.
        BeforeApply "before it applies an entry",
        AfterApply "after it applied an entry",
        AfterInstall "after it installed a snapshot",
    }

    impl Failpoint {
        /// Whether agents reach it while they form a cluster, and seldom later.
        #[must_use]
        pub fn is_of_bootstrap(self) -> bool {
            matches!(
                self,
                Self::BeforeIdentity
                    | Self::AfterIdentity
                    | Self::BeforeFoundingRequest
                    | Self::AfterFoundingRequest
                    | Self::BeforeFoundingAnswer
            )
        }

        /// Whether a task can be delayed there. Code that is not async can't wait ([`ends_at`]). Replication requests
        /// must not wait either, because the transport promises to send them in the order in which they were made.
        pub(crate) fn can_delay(self) -> bool {
            !matches!(
                self,
                Self::AfterAppend
                    | Self::BeforeIdentity
                    | Self::AfterIdentity
                    | Self::BeforeAppendRequest
                    | Self::BeforeSend
                    | Self::AfterApply
                    | Self::AfterInstall
            )
        }
    }

    impl fmt::Display for Failpoint {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.text())
        }
    }

    /// A delay of the task, or a wait without end where its process ends.
    pub(crate) type Wait = Pin<Box<dyn Future<Output = ()> + Send>>;

    /// Decides what happens at the failpoints of a thread.
    pub(crate) trait Hook {
        /// The present task reached a failpoint. Returns what it has to wait for, if anything.
        fn reached(&self, failpoint: Failpoint) -> Option<Wait>;
    }

    thread_local! {
        static HOOK: RefCell<Option<Rc<dyn Hook>>> = const { RefCell::new(None) };
    }

    /// Asks the hook of this thread.
    pub(crate) fn reached(failpoint: Failpoint) -> Option<Wait> {
        // There is no hook any more while the thread shuts down.
        HOOK.try_with(|hook| hook.borrow().clone()).ok().flatten()?.reached(failpoint)
    }

    /// Reaches a failpoint. Does not return where the process ends.
    pub(crate) async fn reach(failpoint: Failpoint) {
        if let Some(wait) = reached(failpoint) {
            wait.await;
        }
    }

    /// Reaches a failpoint in code that can't wait. Returns whether the process ends there: then the caller must not do
    /// anything that outlives the process.
    pub(crate) fn ends_at(failpoint: Failpoint) -> bool {
        reached(failpoint).is_some()
    }

    /// Installs a hook on this thread until the guard is dropped.
    pub(crate) fn hook(hook: Rc<dyn Hook>) -> HookGuard {
        HookGuard { before: HOOK.with(|present| present.borrow_mut().replace(hook)) }
    }

    /// See [`hook`].
    pub(crate) struct HookGuard {
        before: Option<Rc<dyn Hook>>,
    }

    impl Drop for HookGuard {
        fn drop(&mut self) {
            let before = self.before.take();
            // The old hook is dropped after the borrow ended, because its destructor may reach failpoints.
            let old = HOOK.try_with(|present| std::mem::replace(&mut *present.borrow_mut(), before));
            drop(old);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::runtime::injected_bug::injected;

    /// In every build.
    #[tokio::test]
    async fn without_a_simulation_nothing_happens() {
        failpoint!(BeforeApply);
        let value = 1;
        injected!(LeaseRead => let value = 2);
        injected!(LeaseRead => panic!("this bug is not injected"));
        assert_eq!(value, 1);
    }

    #[cfg(not(feature = "chaos"))]
    #[test]
    fn without_the_feature_nothing_is_compiled() {
        let nothing: () = {
            failpoint!(NoSuchFailpoint);
            injected!(NoSuchBug => no_such_function());
        };
        assert_eq!(size_of_val(&nothing), 0);
    }

    #[cfg(feature = "chaos")]
    #[test]
    fn each_failpoint_has_its_own_text() {
        use super::Failpoint;
        let texts: std::collections::BTreeSet<_> =
            Failpoint::ALL.iter().map(|failpoint| failpoint.text()).collect();
        assert_eq!(texts.len(), Failpoint::ALL.len());
    }
}
