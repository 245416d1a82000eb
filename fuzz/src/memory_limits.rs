//! How much memory a fuzz target may allocate. The fuzzer and `tests/fuzz_corpora.rs` both check it.

/// Runs a target, and panics if it had allocated too much at any time.
pub(crate) fn run_within_limit(target: &str, bytes: &[u8]) {
    let peak = allocation_counter::measure(|| leasehold::testing::fuzz(target, bytes)).bytes_max;

    let length = bytes.len() as u64;
    let limit = memory_max(target, length);
    assert!(peak <= limit, "{peak} bytes were allocated for an input of {length}, and the limit is {limit}");
}

/// The number of bytes that a target may allocate for an input of this length.
fn memory_max(target: &str, length: u64) -> u64 {
    match target {
        // The buffer of a connection has a fixed size, and its timer needs a runtime.
        "frames" => 512 * 1024 + 8 * length,
        "handshake" => 64 * 1024 + 8 * length,
        // This target generates a log, writes it, and reads it twice. A record may contain many entries of length 0.
        "records" => 8 * 1024 * 1024,
        // This target is no decoder: it keeps a table, its model and their history.
        "table" => u64::MAX,
        // A short range can name all 16,384 shards of a group.
        "texts" => 512 * 1024 + 1_024 * length,
        // A small element takes up to 200 bytes in memory. The first element of a map allocates a whole tree node.
        _ => 64 * 1024 + 1_024 * length,
    }
}
