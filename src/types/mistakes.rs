//! The texts of errors that have two possible causes. Each text names the cause that applies.

use std::time::Duration;

use crate::types::{
    Mode,
    limits::{LOCK_DELAY_MAX, PERIOD_MAX, REASON_BYTES_MAX},
};

/// A reason for a revocation is too long, or has a control character.
pub(crate) fn reason(bytes: u64) -> String {
    if bytes > REASON_BYTES_MAX as u64 {
        format!("the reason has {bytes} bytes, the limit is {REASON_BYTES_MAX}; shorten it")
    } else {
        "the reason has a control character, such as a line break or a tab; write it on one line".to_owned()
    }
}

/// A lock delay is too long, or its lease is not exclusive.
pub(crate) fn lock_delay(span: Duration, mode: Mode) -> String {
    if mode == Mode::Exclusive {
        let hours = LOCK_DELAY_MAX.as_secs() / (60 * 60);
        format!("a lock delay of {span:?} is too long; it must be at most {LOCK_DELAY_MAX:?} ({hours} hours)")
    } else {
        format!("a lock delay is not possible in mode {mode}; leave it out, or use an exclusive lease")
    }
}

/// A period is out of range, or its lease is not exclusive.
pub(crate) fn period(period: Duration, mode: Mode) -> String {
    if mode == Mode::Exclusive {
        let fault = if period.is_zero() { "short" } else { "long" };
        let days = PERIOD_MAX.as_secs() / (24 * 60 * 60);
        format!("a period of {period:?} is too {fault}; it must be between 1 ms and {days} days")
    } else {
        format!("a period is not possible in mode {mode}; leave it out, or use an exclusive lease")
    }
}
