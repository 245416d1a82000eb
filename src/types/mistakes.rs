//! The texts of errors that have two possible causes. Each text names the cause that applies.

use std::time::Duration;

use crate::types::{
    Diagnostic, Mode,
    limits::{LOCK_DELAY_MAX, PERIOD_MAX, REASON_BYTES_MAX},
    text,
};

/// A reason for a revocation is too long, or has a control character.
pub(crate) fn reason(bytes: u64) -> Diagnostic {
    if bytes > REASON_BYTES_MAX as u64 {
        text!["the reason has {bytes} bytes, the limit is {REASON_BYTES_MAX}"].help("shorten it")
    } else {
        text!["the reason has a control character, such as a line break or a tab"]
            .help("write it on one line")
    }
}

/// A lock delay is too long, or its lease is not exclusive.
pub(crate) fn lock_delay(span: Duration, mode: Mode) -> Diagnostic {
    if mode == Mode::Exclusive {
        let hours = LOCK_DELAY_MAX.as_secs() / (60 * 60);
        text!["a lock delay of {span:?} is too long"]
            .help(text!["it must be at most {LOCK_DELAY_MAX:?} ({hours} hours)"])
    } else {
        text!["a lock delay is not possible in mode {mode}"].help("leave it out, or use an exclusive lease")
    }
}

/// A period is out of range, or its lease is not exclusive.
pub(crate) fn period(period: Duration, mode: Mode) -> Diagnostic {
    if mode == Mode::Exclusive {
        let fault = if period.is_zero() { "short" } else { "long" };
        let days = PERIOD_MAX.as_secs() / (24 * 60 * 60);
        text!["a period of {period:?} is too {fault}"].help(text!["it must be between 1 ms and {days} days"])
    } else {
        text!["a period is not possible in mode {mode}"].help("leave it out, or use an exclusive lease")
    }
}
