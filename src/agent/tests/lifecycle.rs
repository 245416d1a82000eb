//! The transitions of a node's status, also where two of them meet.

use std::{cell::Cell, pin::pin};

use futures_util::FutureExt as _;

use crate::{
    agent::lifecycle::{Lifecycle, ShutdownCause},
    rpc::RequestError,
};

fn running() -> Lifecycle {
    let lifecycle = Lifecycle::new();
    lifecycle.transition_to_running();
    lifecycle
}

fn stopped(reason: &str) -> Result<(), RequestError> {
    Err(RequestError::Stopped(reason.into()))
}

/// Ends a leave without success. Returns whether the node went on.
fn resumes(lifecycle: &Lifecycle) -> bool {
    let has_resumed = Cell::new(false);
    lifecycle.transition_back_to_running(|| has_resumed.set(true));
    assert_eq!(lifecycle.check_acquiring().is_ok(), has_resumed.get());
    has_resumed.get()
}

#[test]
fn node_that_shuts_down_acquires_nothing_and_answers_until_it_has_a_reason() {
    let lifecycle = running();
    let (mut stop, mut down) = (pin!(lifecycle.wait_until_stopped()), pin!(lifecycle.wait_until_down()));
    assert!(lifecycle.transition_to_shutting_down(ShutdownCause::Requested));
    assert!(!lifecycle.transition_to_shutting_down(ShutdownCause::Requested), "only one caller runs it");
    assert_eq!(lifecycle.check_acquiring(), stopped("it is being shut down"));
    assert_eq!((lifecycle.check_serving(), stop.as_mut().now_or_never()), (Ok(()), None));
    lifecycle.refuse_requests("it was shut down");
    assert_eq!(stop.now_or_never().as_deref(), Some("it was shut down"));
    assert_eq!(down.as_mut().now_or_never(), None);
    lifecycle.transition_to_down();
    assert_eq!(down.now_or_never(), Some(()));
    assert!(!lifecycle.has_left() && !lifecycle.has_lost_cluster());
}

#[test]
fn first_stop_reason_stays() {
    let lifecycle = running();
    lifecycle.transition_to_failed("its storage failed");
    lifecycle.transition_to_shutting_down(ShutdownCause::Requested);
    lifecycle.refuse_requests("it was shut down");
    assert_eq!(lifecycle.check_serving(), stopped("its storage failed"));
}

#[test]
fn node_that_could_not_leave_goes_on_unless_something_else_has_ended_it() {
    let after = |meanwhile: fn(&Lifecycle)| {
        let lifecycle = running();
        lifecycle.transition_to_leaving();
        meanwhile(&lifecycle);
        assert!(lifecycle.is_closing());
        resumes(&lifecycle)
    };
    assert!(after(|_| {}));
    assert!(!after(|lifecycle| lifecycle.transition_to_failed("its storage failed")));
    assert!(!after(|lifecycle| assert!(lifecycle.transition_to_shutting_down(ShutdownCause::Requested))));
    assert!(!after(Lifecycle::transition_to_left), "another call has succeeded");
}

#[test]
fn node_remembers_that_it_has_left_before_or_during_its_shutdown() {
    for leaves_first in [true, false] {
        let lifecycle = running();
        lifecycle.transition_to_leaving();
        if leaves_first {
            lifecycle.transition_to_left();
        }
        assert!(lifecycle.transition_to_shutting_down(ShutdownCause::Requested));
        if !leaves_first {
            lifecycle.transition_to_left();
        }
        lifecycle.transition_to_down();
        assert!(lifecycle.has_left());
    }
}

#[test]
fn node_that_has_lost_its_cluster_refuses_requests_at_once() {
    let lifecycle = running();
    assert!(lifecycle.transition_to_shutting_down(ShutdownCause::ClusterLost));
    assert_eq!(lifecycle.check_serving(), stopped("its cluster was lost"));
    assert!(!lifecycle.transition_to_shutting_down(ShutdownCause::Requested));
    lifecycle.transition_to_down();
    assert!(lifecycle.has_lost_cluster());
}

#[test]
fn end_of_the_start_does_not_revive_a_failed_node() {
    let lifecycle = Lifecycle::new();
    lifecycle.transition_to_failed("its storage failed");
    lifecycle.transition_to_running();
    assert_eq!(lifecycle.check_acquiring(), stopped("its storage failed"));
}
