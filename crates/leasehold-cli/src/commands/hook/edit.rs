//! Checks an edit against the claims of other agents.

use std::{cell::LazyCell, collections::BTreeSet, path::PathBuf};

use super::{
    HookArgs,
    input::{Edit, EditedFile, Input},
    losses::take_losses,
    own_server, with_client,
    workspace::Workspace,
};
use crate::commands::claims::{
    file_list::FileList,
    overlaps::{Holder, Overlaps},
    party::is_named_by_hook,
    project::{NoTarget, Project},
    target::{Target, extents_of},
    text::{describe_claims, describe_demand, quote_all, shorten},
};

/// What the hook says about an edit that may go on.
pub(super) struct Remarks {
    /// The model must read this.
    pub(super) losses: Option<String>,
    pub(super) demand: Option<String>,
    /// Why the check is incomplete.
    pub(super) warning: Option<String>,
}

/// An error is the reason for a refusal.
pub(super) async fn check_edit(args: &HookArgs, input: &Input, edit: Edit) -> Result<Remarks, String> {
    let unchecked = |why: &str| {
        format!(
            "the edit is refused, because the claims of other agents can't be checked: {why}. Try again in a minute; if that \
             fails, too, tell the user."
        )
    };
    let mut workspace = Workspace::open(args, input).await.map_err(|error| unchecked(&error.message()))?;
    let (targets, warning) = match locate_all(&mut workspace, input, &edit.files).await {
        (_, Some(why)) if !edit.is_guess => return Err(unchecked(&why)),
        (targets, failure) => {
            (targets, failure.map(|why| format!("not all claims were checked: {why}")).or(edit.warning))
        }
    };
    let mut overlaps = Vec::new();
    if targets.iter().any(|targets| !targets.is_empty()) {
        let read = with_client(args, async |client| {
            for targets in &targets {
                overlaps.push(Overlaps::read(client, &extents_of(targets)).await?);
            }
            Ok(())
        });
        read.await.map_err(|error| unchecked(&error.message()))?;
    }

    let mut losses = Vec::new();
    for project in &workspace.projects {
        losses.extend(take_losses(args, input, project).await);
    }
    let losses = (!losses.is_empty()).then(|| shorten(losses, " "));
    let mut demand = None;
    for ((project, targets), overlaps) in workspace.projects.iter().zip(&targets).zip(&overlaps) {
        match judge(args, input, project, targets, overlaps) {
            Ok(found) => demand = demand.or(found),
            Err(refusal) => {
                return Err(losses.into_iter().fold(refusal, |refusal, loss| format!("{refusal} {loss}")));
            }
        }
    }
    Ok(Remarks { losses, demand, warning })
}

/// The targets in each project of the workspace, and why a file has none although it may need one.
async fn locate_all(
    workspace: &mut Workspace,
    input: &Input,
    files: &[EditedFile],
) -> (Vec<Vec<Target>>, Option<String>) {
    let (paths, mut failure) = find_paths(&workspace.start, input, files);
    for path in &paths {
        workspace.add_project_of(path).await;
    }
    let locate = |project: &Project| {
        let target = |path: &PathBuf| match project.locate(&path.to_string_lossy()) {
            Ok(target) => Some(target),
            // No agent of this project can claim it.
            Err(NoTarget::Outside) => None,
            Err(NoTarget::Root) => failure.replace(format!("{path:?} is the whole project")).and(None),
            Err(NoTarget::Invalid(why)) => failure.replace(format!("{path:?}: {why}")).and(None),
        };
        paths.iter().filter_map(target).collect()
    };
    (workspace.projects.iter().map(locate).collect(), failure)
}

/// The absolute paths that the tool may change, and why a file has none.
fn find_paths(project: &Project, input: &Input, files: &[EditedFile]) -> (BTreeSet<PathBuf>, Option<String>) {
    let directory = input.working_directory();
    let lists = [&*directory, project.root()].map(|folder| LazyCell::new(move || FileList::read(folder)));
    let (mut paths, mut failure) = (BTreeSet::new(), None);
    for file in files {
        match project.to_path(&file.path) {
            Ok(path) => {
                let exact = directory.join(&file.folder).join(&path);
                if file.is_searched && !path.starts_with('/') && !exact.exists() {
                    let found =
                        lists.iter().map(|list| list.ending_with(&path)).find(|found| !found.is_empty());
                    paths.extend(found.unwrap_or_default());
                }
                paths.insert(exact);
            }
            Err(why) => failure = Some(format!("{:?} {why}", file.path)),
        }
    }
    (paths, failure)
}

/// The reason for a refusal, or else the agents that wait for the editor.
fn judge(
    args: &HookArgs,
    input: &Input,
    project: &Project,
    targets: &[Target],
    overlaps: &Overlaps,
) -> Result<Option<String>, String> {
    let own_server = LazyCell::new(|| args.holder.clone().or_else(own_server::find));
    let is_of_own_server = |holder: &Holder| {
        let server = holder.note.server.as_deref().unwrap_or(holder.info.agent.as_str());
        own_server.as_deref() == Some(server)
    };
    let is_own = |holder: &&Holder| match &holder.party.caller {
        Some(_) => input.may_come_from(&holder.party.caller),
        None => is_of_own_server(holder),
    };
    let (own, others): (Vec<&Holder>, Vec<&Holder>) = overlaps.holders.iter().partition(is_own);
    if !others.is_empty() {
        let may_be_own = others.iter().any(|holder| match &holder.party.caller {
            Some(_) => {
                !is_named_by_hook(&holder.party.caller) && (own_server.is_none() || is_of_own_server(holder))
            }
            None => own_server.is_none(),
        });
        let remedy = input.caller().filter(|_| may_be_own).map(|caller| {
            format!(" If you have made that claim yourself, release it, and claim it again with `caller` set to {caller:?}.")
        });
        return Err(format!(
            "the edit is refused. {} Work on something else, or call the tool `wait` of leasehold. Don't change the file in \
             another way.{}",
            shorten(describe_claims(project, targets, others, None), " "),
            remedy.unwrap_or_default()
        ));
    }
    if own.iter().any(|holder| holder.info.revoked) {
        return Err(format!(
            "the edit is refused, because your claim on {} was revoked. To go on, claim it again, and then check what has \
             changed.",
            quote_all(targets)
        ));
    }
    let waiters =
        overlaps.waiters.iter().filter(|waiter| own.first().is_some_and(|own| own.party != waiter.party));
    Ok(describe_demand(
        waiters.filter_map(|waiter| Some((waiter, targets.iter().find(|own| own.overlaps(&waiter.extent))?))),
    ))
}
