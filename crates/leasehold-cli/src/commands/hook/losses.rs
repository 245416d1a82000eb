//! Finds the claims that the editor has lost, and doesn't know it.

use super::{HookArgs, input::Input, own_server};
use crate::commands::claims::{
    hook_request::HookRequest,
    party::{has_given_name, is_named_by_hook},
    project::Project,
    records::{Origin, Record, RecordFile, Records, has_ended},
};

/// Describes each loss once.
pub(super) async fn take_losses(args: &HookArgs, input: &Input, project: &Project) -> Vec<String> {
    // Without the directory there are no records, and the server has warned of that.
    let files = Records::open(project).map(|records| records.files()).unwrap_or_default();
    let mut losses = Vec::new();
    for file in files {
        let is_own = input.may_come_from(&file.caller);
        if !is_own && is_named_by_hook(&file.caller) {
            continue;
        }
        if has_ended(&file.socket).await {
            let record = file.read().filter(|old| is_own || is_own_server(args, &old.origin));
            losses.extend(record.and_then(|record| take_record(&file, record)));
        } else if let Some(caller) = file.caller.filter(|_| is_own) {
            losses.extend(HookRequest::TakeLosses { caller }.ask(&file.socket).await.unwrap_or_default());
        }
    }
    losses
}

fn is_own_server(args: &HookArgs, origin: &Origin) -> bool {
    origin.name == args.holder
        && (origin.name.is_some() || origin.starter.is_some_and(own_server::is_ancestor))
}

fn take_record(file: &RecordFile, record: Record) -> Option<String> {
    let loss = record.describe_loss();
    let is_editor = is_named_by_hook(&file.caller) && !has_given_name(&file.caller);
    // The editor may be another caller. Then the record stays for the next call of its own one.
    let is_taken = match is_editor {
        true => file.remove(),
        false => !record.is_told_at_edit && file.write(&Record { is_told_at_edit: true, ..record }).is_ok(),
    };
    is_taken.then_some(loss)
}
