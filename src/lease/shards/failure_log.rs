//! The log messages about shards that fail: one for each change of a worker's report, and not for each shard.

use super::{
    group::Group,
    shard_set::{ShardSet, describe},
    status::FailureReport,
    view::OwnView,
};

pub(super) fn log_change(group: &Group, old: &FailureReport, new: &FailureReport, others: &OwnView<'_>) {
    let group = group.name();
    let (everywhere, here): (ShardSet, ShardSet) =
        new.failed.difference(&old.failed).partition(|shard| others.fails_at_all_others(**shard));
    if !here.is_empty() {
        tracing::warn!(
            %group,
            shards = describe(&here),
            "shards keep failing in this program; the worker offers them to the others, and tries them again after growing pauses"
        );
    }
    if !everywhere.is_empty() {
        tracing::warn!(
            %group,
            shards = describe(&everywhere),
            "shards keep failing at every worker; they have no owner, and are tried again after growing pauses"
        );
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
