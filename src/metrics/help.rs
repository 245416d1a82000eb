//! The descriptions of the metrics, which an exporter for Prometheus prints as `# HELP` lines.

const COUNTERS: &[(&str, &str)] = &[
    ("leasehold_clock_anomalies_total", "How often the leader was stalled, or its clock went back."),
    ("leasehold_ended_total", "The leases of this process that have ended."),
    ("leasehold_expired_total", "The leases and waiters that this agent has let expire as the leader."),
    (
        "leasehold_late_renewals_total",
        "The leases that were renewed with less than a third of their ttl left.",
    ),
    ("leasehold_overload_total", "The requests that an overloaded agent has refused."),
    ("leasehold_renewals_total", "The renewals of the leases and waiters of this process."),
];

const GAUGES: &[(&str, &str)] = &[
    ("leasehold_behind", "The committed log entries that the agent has not applied yet."),
    ("leasehold_certificate_expiry_timestamp_seconds", "When the agent's certificate chain expires."),
    ("leasehold_cut_link", "1 while the agent reaches the target only through another agent."),
    ("leasehold_disk_free_bytes", "The free space on the disk of the data directory."),
    ("leasehold_disk_used_bytes", "The size of the data directory."),
    (
        "leasehold_expected_failure_tolerance",
        "The failure tolerance with all expected voters; 0 without a quorum.",
    ),
    ("leasehold_failure_tolerance", "How many more voters can fail at once; 0 without a quorum."),
    ("leasehold_held", "The leases in this process, including lost ones that are not dropped yet."),
    ("leasehold_leader", "1 while the agent is the leader, even if it has lost its quorum."),
    ("leasehold_leases", "The leases of the cluster."),
    ("leasehold_longest_wait_seconds", "The longest present wait for a name with this prefix."),
    ("leasehold_members", "The members of the cluster."),
    ("leasehold_memory_budget_bytes", "The limit of the memory of all leases."),
    ("leasehold_memory_used_bytes", "The memory of all leases."),
    ("leasehold_queue_waiters", "The waiters for names with this prefix."),
    ("leasehold_ready", "1 if the agent has a quorum, and has caught up."),
    (
        "leasehold_shortest_remaining_seconds",
        "The time until the first lease expires without a renewal; only at the leader.",
    ),
    ("leasehold_silent_members", "The members that the leader doesn't hear; 0 at other agents."),
    ("leasehold_slow_seconds", "The delay of a slow disk, link or lookup; 0 when it has recovered."),
    ("leasehold_term", "The Raft term, which every election increases."),
    ("leasehold_waiters", "The waiters of the cluster."),
];

const HISTOGRAMS: &[(&str, &str)] = &[
    ("leasehold_acquire_seconds", "The time from the call of an acquire to its result."),
    ("leasehold_commit_seconds", "The time from the proposal of a change to its result, at the leader."),
    ("leasehold_disk_write_seconds", "The time until a log entry was durable on this agent's disk."),
    ("leasehold_snapshot_seconds", "The time to write a snapshot."),
];

/// Gives all descriptions to the installed recorder. A repetition changes nothing.
pub(super) fn describe_all() {
    for &(name, help) in COUNTERS {
        ::metrics::describe_counter!(name, help);
    }
    for &(name, help) in GAUGES {
        ::metrics::describe_gauge!(name, help);
    }
    for &(name, help) in HISTOGRAMS {
        ::metrics::describe_histogram!(name, help);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn exactly_the_recorded_metrics_have_a_description() {
        let literals = include_str!("../metrics.rs").split('"');
        let recorded: BTreeSet<&str> = literals.filter(|text| text.starts_with("leasehold_")).collect();
        let described = COUNTERS.iter().chain(GAUGES).chain(HISTOGRAMS).map(|(name, _)| *name);
        assert_eq!(recorded, described.collect());
    }
}
