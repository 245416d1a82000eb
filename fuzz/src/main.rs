//! The fuzzer for the target in the variable `FUZZ_TARGET`. All targets are in one program, so that the code which they
//! share is compiled once.

#![no_main]

mod memory_limits;

use std::sync::LazyLock;

static TARGET: LazyLock<String> =
    LazyLock::new(|| std::env::var("FUZZ_TARGET").expect("FUZZ_TARGET must name a target; use `.ci/fuzz`"));

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| memory_limits::run_within_limit(&TARGET, bytes));
