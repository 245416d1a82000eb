//! How many seeds, cases and rounds the tests try. The variable `TEST_EFFORT` chooses that at run time, so one build serves
//! all checks.

#![allow(dead_code, reason = "each test binary uses a part")]

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    /// The default.
    Quick,
    /// For `.ci/full deep`.
    Deep,
    /// For the other steps of `.ci/full`.
    Full,
}

pub(crate) fn effort() -> Effort {
    match std::env::var("TEST_EFFORT").as_deref() {
        Err(_) | Ok("quick") => Effort::Quick,
        Ok("deep") => Effort::Deep,
        Ok("full") => Effort::Full,
        Ok(other) => panic!("TEST_EFFORT is {other:?}; choose quick, deep or full"),
    }
}

/// The count for the chosen effort. `deep` gets a twentieth of `full`, and at least `quick`.
pub(crate) fn count(quick: u32, full: u32) -> u32 {
    match effort() {
        Effort::Quick => quick,
        Effort::Deep => quick.max(full.div_ceil(20)),
        Effort::Full => full,
    }
}
