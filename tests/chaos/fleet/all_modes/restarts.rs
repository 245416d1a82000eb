//! Rule L12 under random crashes, stops, restarts and partitions, while an operator repeats `init`.
//!
//! No disk is lost, and DNS lists every machine. So the rule has no exception here.

use std::time::Duration;

use leasehold::chaos::NemesisOp;

use super::{Source, site::Site};
use crate::{MS, S, fleet::harness::TTL_MAX};

const AGENTS: usize = 5;

pub(super) async fn run(site: &Site<'_>) {
    let all = Vec::from_iter(0..AGENTS);
    for agent in all.iter().copied() {
        site.configure(agent, |builder| builder.ttl_max(TTL_MAX).default_dead_after().forget_after(300 * S));
    }

    site.form(&all).await;
    site.keep_listed(all.clone());
    if site.source == Source::DnsWithInit {
        site.repeat_init();
    }

    for _ in 0..12 {
        let some = Vec::from_iter(all.iter().copied().filter(|_| site.random_below(3) == 0));
        let others = Vec::from_iter(all.iter().copied().filter(|agent| !some.contains(agent)));
        match site.random_below(7) {
            0 => some.iter().for_each(|agent| site.apply(NemesisOp::PowerLoss(*agent))),
            1 => site.stop(some.into_iter().filter(|agent| site.has_process(*agent))),
            2 => site.partition(&some, &others),
            3 => site.apply(NemesisOp::HealAll),
            4 => restart(site, 0..3).await,
            _ => restart(site, some).await,
        }
        site.sleep(site.pick(&[Duration::ZERO, 200 * MS, 2 * S, 2 * TTL_MAX])).await;
    }

    site.apply(NemesisOp::HealAll);
    site.stopped().await;
    site.start(all.iter().copied().filter(|agent| !site.has_process(*agent)));
    site.settled_within(60 * S).await;
}

async fn restart(site: &Site<'_>, agents: impl IntoIterator<Item = usize>) {
    site.stopped().await;
    site.start(agents);
}
