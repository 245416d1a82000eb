//! Finds the disks, links and lookups that are slow, for the status and for the log.

use std::time::Duration;

use super::context::NodeContext;
use crate::{raft::DiskDelay, rpc::Slowdown, runtime::Stopwatch};

/// A write or a round trip is slow if it takes this many heartbeats. So the timing says what is normal.
const SLOW_WRITE_HEARTBEATS: u32 = 3;
const SLOW_ROUND_TRIP_HEARTBEATS: u32 = 1;
const SLOW_LOOKUP: Duration = Duration::from_secs(1);
/// A slowdown is logged when it has lasted this long.
const LOGGED_AFTER: Duration = Duration::from_secs(2);
/// Its end is logged when it has not been seen for this long. A disk is only measured while it is written to.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);

/// What this node finds slow now.
pub(super) fn find(context: &NodeContext) -> Vec<Slowdown> {
    let NodeContext { settings, live, node_id, consensus, transport, .. } = context;
    let (agent, heartbeat) = (|| settings.name.as_str().to_owned(), settings.timing.heartbeat);
    let disk = |agent, disk: DiskDelay| {
        let is_slow = disk.expected() >= heartbeat * SLOW_WRITE_HEARTBEATS;
        let delay = if disk.hangs() { disk.stalled_for } else { disk.expected() };
        is_slow.then_some(Slowdown::Disk { agent, delay, hangs: disk.hangs() })
    };
    let link = |peer, delay| {
        (delay >= heartbeat * SLOW_ROUND_TRIP_HEARTBEATS).then(|| Slowdown::Link {
            agent: agent(),
            peer,
            delay,
        })
    };
    let name_of = |node| consensus.agent_of(node).unwrap_or_else(|| node.to_string());
    let mut found = Vec::from_iter(disk(agent(), consensus.disk_delay()));
    let leadership = consensus.leadership();
    if leadership.is_leader {
        for (node, delay) in consensus.peer_delays() {
            if delay.disk.expected().max(delay.round_trip) >= heartbeat {
                found.extend(
                    disk(name_of(node), delay.disk).into_iter().chain(link(name_of(node), delay.round_trip)),
                );
            }
        }
    } else if let Some(leader) =
        leadership.leader.filter(|leader| leader != node_id && consensus.has_quorum())
    {
        found.extend(link(name_of(leader), consensus.round_trip()));
    }
    // Behind a NAT, an agent may have found its own address only through a relay. It never needs that link.
    let relayed = settings.backends.routes.relayed().into_iter();
    for (peer, relay) in relayed.filter(|(peer, _)| *peer != live.address.get()) {
        let members = consensus.membership().members;
        let name_at = |address: String| {
            let member = members.values().find(|seat| seat.member.addr == address);
            member.map_or(address, |seat| seat.member.agent.clone())
        };
        found.push(Slowdown::CutLink { agent: agent(), peer: name_at(peer), relay: name_at(relay) });
    }
    let lookup = transport.slowest_lookup().filter(|(_, delay)| *delay >= SLOW_LOOKUP);
    found.extend(lookup.map(|(name, delay)| Slowdown::Lookup { agent: agent(), name, delay }));
    found
}

/// Logs one line when a part becomes slow, one if a slow disk begins to hang, and one when the part has recovered.
#[derive(Default)]
pub(super) struct SlowdownLog(Vec<Known>);

struct Known {
    /// As it was logged.
    slowdown: Slowdown,
    is_logged: bool,
    first_seen: Stopwatch,
    last_seen: Stopwatch,
}

fn hangs(slowdown: &Slowdown) -> bool {
    matches!(slowdown, Slowdown::Disk { hangs: true, .. })
}

impl SlowdownLog {
    pub(super) fn update(&mut self, found: Vec<Slowdown>) {
        let now = Stopwatch::start();
        self.0.retain(|known| {
            let is_over = !found.iter().any(|it| it.is_same_part(&known.slowdown))
                && (!known.is_logged || known.last_seen.elapsed() >= FORGOTTEN_AFTER);
            if is_over && known.is_logged {
                let (agent, target) = (known.slowdown.agent(), known.slowdown.target());
                tracing::info!(part = known.slowdown.kind(), agent, target, "a part is no longer slow");
            }
            !is_over
        });
        for slowdown in found {
            let Some(known) = self.0.iter_mut().find(|known| known.slowdown.is_same_part(&slowdown)) else {
                self.0.push(Known { slowdown, is_logged: false, first_seen: now, last_seen: now });
                continue;
            };
            known.last_seen = now;
            let is_worse = hangs(&slowdown) && !hangs(&known.slowdown);
            if is_worse || !known.is_logged && known.first_seen.elapsed() >= LOGGED_AFTER {
                tracing::warn!("{slowdown}");
                (known.slowdown, known.is_logged) = (slowdown, true);
            }
        }
    }
}
