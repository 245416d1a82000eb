//! Frees the claims that a session or subagent has left behind, because its server may run for much longer.

use std::{cell::RefCell, collections::BTreeSet, path::PathBuf};

use futures_util::future::join_all;

use super::{HookArgs, input::Input, with_client, workspace::Workspace};
use crate::{
    commands::claims::{
        hook_request::HookRequest,
        overlaps::{Holder, Overlaps, distinct, read_holders},
        party::is_within,
        records::Records,
        target::{Extent, fold},
        text::{quote, shorten},
    },
    error::CliError,
};

pub(super) async fn free_claims(args: &HookArgs, input: &Input) -> Result<(), CliError> {
    let Some(caller) = input.caller() else {
        return Err(CliError::new("can't free any claims, because the hook's input has no session_id"));
    };
    let projects = Workspace::open(args, input).await.map(|workspace| workspace.projects).unwrap_or_default();
    let records: Vec<Records> = projects.iter().filter_map(|project| Records::open(project).ok()).collect();
    join_all(records.iter().map(|records| tell_servers(records, &caller))).await;
    revoke_claims(args, caller).await
}

/// A server can release one of several readers, ends waits, and needs no permission to revoke.
async fn tell_servers(records: &Records, caller: &str) {
    let (request, files) = (HookRequest::End { caller: caller.to_owned() }, records.files());
    let tell = async |socket: PathBuf| {
        // The other servers only have waits to end, and one that is suspended must not delay this hook.
        if files.iter().any(|file| file.socket == socket && is_within(&file.caller, caller)) {
            request.ask(&socket).await;
        } else {
            drop(request.send(&socket).await);
        }
    };
    join_all(records.sockets().into_iter().map(&tell)).await;
}

/// Revokes what is left: the claims of a server that was killed, is of an earlier release, or runs in another container.
async fn revoke_claims(args: &HookArgs, caller: String) -> Result<(), CliError> {
    let has_ended = |holder: &Holder| is_within(&holder.party.caller, &caller);
    let prefix = args.prefix.as_deref().unwrap_or_default();
    let revoked = RefCell::new(Vec::new());
    let free = with_client(args, async |client| {
        let mut left = read_holders(client, prefix).await?;
        left.retain(has_ended);
        let (mut tokens, mut files) = (BTreeSet::new(), BTreeSet::new());
        let file = |holder: &Holder| (holder.party.clone(), fold(&holder.extent.name));
        for holder in &left {
            if tokens.contains(&holder.info.token) {
                continue;
            }
            // A revocation hits all readers of a name. One name without another reader is enough to end a set, and the
            // server releases a file's other names by itself.
            let present = Overlaps::read(client, &[Extent::plain(&holder.extent.name)]).await?.holders;
            if present.iter().all(has_ended) {
                if !present.is_empty() {
                    client.revoke(&holder.extent.name, "its session or subagent has ended").await?;
                    let name = &holder.extent.name;
                    revoked.borrow_mut().push(quote(name.strip_prefix(prefix).unwrap_or(name)));
                }
                tokens.insert(holder.info.token);
                files.insert(file(holder));
            }
        }
        left.retain(|holder| !tokens.contains(&holder.info.token) && !files.contains(&file(holder)));
        Ok(left)
    });
    // The exit code 2 would make a subagent go on.
    let failure = |why: &str| {
        CliError::new(match revoked.take() {
            freed if freed.is_empty() => format!("can't free the claims of {caller}: {why}"),
            freed => format!(
                "has freed {}, but can't free the other claims of {caller}: {why}",
                shorten(freed, ", ")
            ),
        })
    };
    let left = free.await.map_err(|error| failure(&error.message()))?;
    if left.is_empty() {
        return Ok(());
    }
    let describe = |holder: &Holder| {
        let name = holder.extent.name.strip_prefix(prefix).unwrap_or(&holder.extent.name);
        format!(
            "{} with `caller` set to {:?}",
            quote(name),
            holder.party.caller.as_deref().unwrap_or_default()
        )
    };
    Err(failure(&format!(
        "other agents share some, and would lose theirs, too. They stay until their server ends, or until you let the \
         agent call `release` for {}",
        shorten(distinct(&left, prefix).into_iter().map(describe).collect(), ", ")
    )))
}
