//! Where the panics of a run happen.
//!
//! Only the panic hook learns the location of a panic, and sees a panic that tokio or the workload catches. So the first run adds a hook
//! to the process. It calls the earlier hook, except while a failure is repeated to explain it.

use std::{
    cell::{Cell, RefCell},
    panic::{self, AssertUnwindSafe, PanicHookInfo},
    sync::Once,
    thread,
};

use super::{executor::on_executor_thread, unsimulated::Cause};
use crate::runtime::simulation;

thread_local! {
    /// The message and the location of the last panic in a simulation.
    static LAST: RefCell<Option<(String, String)>> = const { RefCell::new(None) };
    /// The first panic in a simulation with which tokio refused a call, with its location.
    static REFUSAL: RefCell<Option<(Cause, Option<String>)>> = const { RefCell::new(None) };
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Begins to observe the panics of a run on this thread.
pub(super) fn observe() {
    static HOOK: Once = Once::new();
    // A thread that panics can't change the hook.
    if !thread::panicking() {
        HOOK.call_once(|| {
            let earlier = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                if simulation::current().is_some() {
                    record(info);
                }
                if !on_executor_thread(|| IS_QUIET.get()) {
                    earlier(info);
                }
            }));
        });
    }
    LAST.set(None);
    REFUSAL.set(None);
}

fn record(info: &PanicHookInfo<'_>) {
    let Some(location) = info.location() else { return };
    let message = simulation::panic_message(info.payload()).to_owned();
    let place = format!("{}:{}", location.file(), location.line());
    // The async functions of tokio don't know their caller.
    let is_in_tokio = location.file().split(['/', '\\']).any(|folder| folder.starts_with("tokio-1."));

    on_executor_thread(move || {
        if let Some(cause) = Cause::of_panic(&message) {
            let refusal = (cause, (!is_in_tokio).then(|| place.clone()));
            let _ = REFUSAL.try_with(|first| first.replace(first.take().or(Some(refusal))));
        }
        let _ = LAST.try_with(|last| last.replace(Some((message, place))));
    });
}

/// Calls a function. Also returns the message of the last panic that was caught inside of it.
pub(super) fn watch<T>(call: impl FnOnce() -> T) -> (T, Option<String>) {
    LAST.set(None);
    let result = call();
    (result, LAST.with_borrow(|last| last.as_ref().map(|(message, _)| message.clone())))
}

/// The file and line of the panic that has just been caught. `None` if the program has replaced the hook.
pub(super) fn location_of(message: &str) -> Option<String> {
    LAST.take().filter(|(last, _)| last == message).map(|(_, location)| location)
}

/// The first call that tokio has refused in this run, with its location.
pub(super) fn take_refusal() -> Option<(Cause, Option<String>)> {
    REFUSAL.take()
}

/// Calls a function without printing its panics. `None` if it panics.
pub(super) fn quietly<T>(call: impl FnOnce() -> T) -> Option<T> {
    let before = IS_QUIET.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    IS_QUIET.set(before);
    result.ok()
}
