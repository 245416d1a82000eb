//! The data directory with which a member starts in these tests.

use super::*;

pub(in crate::agent::tests) fn voters_abc() -> Voters {
    let members = map_of(
        "abc"
            .chars()
            .map(|host| (NodeId::from_bits(host.into()), Member { in_memory: false, ..member(host) })),
    );
    Voters { sets: vec![members.keys().copied().collect()], members }
}

/// The start of a member whose data directory has the voters `a`, `b` and `c`.
pub(in crate::agent::tests) fn opened(host: char, stored: Option<OwnCluster>) -> Event {
    let node = |host: char| NodeId::from_bits(host.into());
    let directory = Directory {
        node: node(host),
        has_cluster: true,
        has_started: true,
        has_log: true,
        has_others: true,
        voters: voters_abc(),
        ..Directory::default()
    };
    Event::Opened {
        directory: Some(directory),
        stored: stored.map(|cluster| StoredCluster { cluster, members: Vec::new() }),
    }
}
