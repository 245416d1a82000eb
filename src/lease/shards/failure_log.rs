//! The log messages about shards that fail: one for each change of a worker's report, and not for each shard.

use super::{
    group::Group,
    shard_set::{ShardSet, describe},
    status::FailureReport,
    view::OwnView,
};
use crate::{runtime::LogLimit, types::Moment};

pub(super) fn log_change(
    group: &Group,
    old: &FailureReport,
    new: &FailureReport,
    others: &OwnView<'_>,
    limits: &mut [LogLimit; 2],
    now: Moment,
) {
    let group = group.name();
    let (everywhere, here): (ShardSet, ShardSet) =
        new.failed.difference(&old.failed).partition(|shard| others.fails_at_all_others(**shard));
    let kinds = [
        (
            here,
            "shards keep failing in this program, or were taken from it; the worker offers them to the others, and tries them again after growing pauses",
        ),
        (
            everywhere,
            "shards keep failing at every worker; they have no owner, and are tried again after growing pauses",
        ),
    ];

    // Thousands of shards may fail one after the other.
    for ((shards, text), limit) in kinds.into_iter().zip(limits) {
        if shards.is_empty() {
            continue;
        }
        match limit.admit(now) {
            Some(not_logged) => tracing::warn!(%group, shards = describe(&shards), not_logged, "{text}"),
            None => tracing::info!(%group, shards = describe(&shards), "{text}"),
        }
    }

    match (old.is_failing, new.is_failing) {
        (false, true) => tracing::warn!(
            %group,
            "all shards of this worker keep failing; the others have its share until a shard works here again"
        ),
        (true, true) if old.trial.is_some() && new.trial.is_none() => {
            tracing::warn!(%group, shard = old.trial, "a shard has failed again; the others keep this worker's share");
        }
        (true, false) => tracing::info!(%group, "a worker that was failing asks for its share again"),
        _ => {}
    }
}
