//! The tools `holder` and `list`, the resources, and what every answer adds.

use std::{collections::BTreeSet, time::Duration};

use leasehold::{
    Client, Token,
    http::json,
    leases::{HolderInfo, Name},
};
use serde_json::Value;

use super::session::{Answer, Session};
use crate::{
    commands::claims::{
        overlaps::{Holder, Overlaps, distinct, read_holders, read_waiters},
        party::{Caller, Party},
        project::Project,
        target::{Extent, Target},
        text::{
            describe_claims, describe_demand, describe_holder, describe_party, quote, quote_all,
            quote_extent, shorten,
        },
    },
    error::describe_error,
    runtime::timeout,
};

/// How many claims a list has.
const LIST_MAX: usize = 200;
/// How long an answer waits for news about the caller's claims.
const NEWS_TIMEOUT: Duration = Duration::from_secs(3);

impl Session {
    pub(super) async fn holder(&self, caller: &Caller, name: String) -> Answer {
        let targets = self.resolve(vec![name]).await?;
        let target = &targets[0];
        let client = self.client().await?;
        let own = Party::new(client.node(), caller);
        // Another checkout may have a folder of this name.
        let as_folder =
            |extent: &Extent| Extent { is_subtree: extent.is_subtree || !target.exists, ..extent.clone() };
        let extents: Vec<Extent> = target.extents.iter().map(as_folder).collect();
        let overlaps = Overlaps::read(client, &extents).await.map_err(describe_error)?;
        let mut sentences = describe_claims(&self.project, &targets, &overlaps.holders, Some(&own));
        sentences.extend(self.describe_lock_delays(&overlaps));
        sentences.extend(self.describe_unusable(&own, &overlaps.holders));
        let mut text = match (sentences.is_empty(), overlaps.waiters.is_empty()) {
            (true, true) => format!("{} is free.", quote(&target.path)),
            (true, false) => {
                format!("{} is kept for an agent that also waits for something else.", quote(&target.path))
            }
            (false, _) => shorten(sentences, " "),
        };
        if !overlaps.waiters.is_empty() {
            let waiters =
                overlaps.waiters.iter().map(|waiter| describe_party(&waiter.info.agent, &waiter.party, None));
            text.push_str(&format!(" Waiting for it: {}.", shorten(waiters.collect(), ", ")));
        }
        Ok(text)
    }

    pub(super) fn describe_lock_delays(&self, overlaps: &Overlaps) -> Vec<String> {
        let mut sentences = Vec::new();
        for (name, delay) in &overlaps.lock_delays {
            let name = quote(self.project.strip_prefix(name.as_str()));
            sentences.push(format!(
                "{name} is reserved for {}, which has disappeared, for {:?}.",
                delay.agent, delay.delay
            ));
        }
        sentences
    }

    pub(super) async fn list(&self, caller: &Caller, start: String) -> Answer {
        let holders = self.holders_from(start.clone()).await?;
        let own = Party::new(self.client().await?.node(), caller);
        let claims = distinct(&holders, self.project.prefix());
        if claims.is_empty() {
            return Ok(match &*start {
                "" => "There are no claims.".to_owned(),
                start => format!("There are no claims that begin with {start:?}."),
            });
        }
        let describe = |holder: &&Holder| {
            format!(
                "{}: {}",
                quote_extent(&self.project, &holder.extent),
                describe_holder(holder, Some(&own))
            )
        };
        let mut lines: Vec<String> = claims.iter().take(LIST_MAX).map(describe).collect();
        if claims.len() > LIST_MAX {
            lines.push("… and more. To see them, list only names with a certain start.".to_owned());
        }
        lines.extend(self.describe_unusable(&own, &holders));
        Ok(lines.join("\n"))
    }

    /// Warns of leases of the caller that are no claims: lost ones, and grants that no call has returned.
    fn describe_unusable(&self, own: &Party, holders: &[Holder]) -> Option<String> {
        let tokens: BTreeSet<Token> = self
            .state()
            .claims_of(&own.caller)
            .flat_map(|claim| &claim.leases)
            .map(|lease| lease.token())
            .collect();
        let unusable =
            holders.iter().filter(|holder| holder.party == *own && !tokens.contains(&holder.info.token));
        let names: Vec<String> = unusable.map(|holder| quote_extent(&self.project, &holder.extent)).collect();
        (!names.is_empty()).then(|| {
            format!("Don't change {} before `claim` or `wait` says that it is yours.", shorten(names, ", "))
        })
    }

    /// The leases whose names begin with some spelling of this.
    async fn holders_from(&self, start: String) -> Result<Vec<Holder>, String> {
        let slash = if start.ends_with(['/', '\\', '*']) { "/" } else { "" };
        let resolve = move |project: &Project| match &*start {
            "" => Ok(None),
            start => project.resolve_below_root(start),
        };
        let prefixes: Vec<String> = match self.in_project(resolve).await? {
            Some(target) => {
                let slash = if target.is_folder() { slash } else { "" };
                target.extents.iter().map(|extent| format!("{}{slash}", extent.name)).collect()
            }
            None => vec![self.project.prefix().to_owned()],
        };
        let client = self.client().await?;
        let mut holders = Vec::new();
        for prefix in &prefixes {
            holders.extend(read_holders(client, prefix).await.map_err(describe_error)?);
        }
        // In a subfolder, a relative path is claimed under two names. The shorter one means both here.
        let all: BTreeSet<(Party, String)> =
            holders.iter().map(|row| (row.party.clone(), row.extent.name.clone())).collect();
        holders.retain(|row| {
            self.project
                .shorten(&row.extent.name)
                .is_none_or(|short| !all.contains(&(row.party.clone(), short)))
        });
        Ok(holders)
    }

    /// The claims of all agents, in the form of `leasehold leases --json`.
    pub(super) async fn list_json(&self) -> Result<Value, String> {
        let holders = self.holders_from(String::new()).await?;
        let claims = distinct(&holders, self.project.prefix());
        let mut listed = Vec::new();
        for holder in claims.iter().take(LIST_MAX) {
            let name = Name::new(self.project.strip_prefix(&holder.extent.name)).map_err(describe_error)?;
            let mut claim = json::lease(&name, &with_purpose(holder));
            claim["caller"] = holder.party.caller.clone().into();
            listed.push(claim);
        }
        Ok(serde_json::json!({ "claims": listed, "complete": claims.len() <= LIST_MAX }))
    }

    /// The state of a file or folder, in the form of `leasehold holder --json`.
    pub(super) async fn holder_json(&self, target: &Target) -> Result<Value, String> {
        let client = self.client().await?;
        let mut report = client.inspect(&target.key.name).await.map_err(describe_error)?;
        let overlaps = Overlaps::read(client, &target.extents).await.map_err(describe_error)?;
        let holders = distinct(&overlaps.holders, self.project.prefix());
        let mut waiters = distinct(&overlaps.waiters, self.project.prefix());
        waiters.sort_by_key(|waiter| (waiter.info.queued_at, waiter.info.position));
        report.name = Name::new(target.path.trim_end_matches('/')).map_err(describe_error)?;
        report.holders = holders.iter().map(|holder| with_purpose(holder)).collect();
        report.waiters = waiters.iter().map(|waiter| waiter.info.clone()).collect();
        report.holder_count = report.holder_count.max(holders.len() as u64);
        report.waiter_count = report.waiter_count.max(waiters.len() as u64);
        report.lock_delay = overlaps.lock_delays.into_iter().next().map(|(_, delay)| delay);
        let mut state = json::name(&report);
        state["caller"] = holders.first().and_then(|holder| holder.party.caller.clone()).into();
        Ok(state)
    }

    /// What the caller should know beside the answer: whose turn has come, and who waits for its claims. If the cluster is slow,
    /// the next answer says it.
    pub(super) async fn news(&self, caller: &Caller, includes_deadlock: bool) -> Vec<String> {
        let (mut news, held, has_place) = {
            let state = self.state();
            let granted = state.places_of(caller).filter(|place| place.has_result()).map(|place| {
                format!(
                    "Your wait for {} is over. Call `wait` again now, with the same arguments: it is not yours before that.",
                    quote_all(&place.request.targets)
                )
            });
            let held: Vec<Target> = state.claims_of(caller).flat_map(|claim| claim.targets.clone()).collect();
            (granted.collect::<Vec<_>>(), held, state.places_of(caller).next().is_some())
        };
        if !held.is_empty()
            && let Ok(client) = self.client().await
        {
            let read = async {
                news.extend(self.read_demand(client, caller, &held).await);
                if has_place && includes_deadlock {
                    news.extend(self.find_deadlock(client, caller).await);
                }
            };
            timeout(NEWS_TIMEOUT, read).await;
        }
        news
    }

    async fn read_demand(&self, client: &Client, caller: &Caller, held: &[Target]) -> Option<String> {
        let own = Party::new(client.node(), caller);
        let waiters = read_waiters(client, self.project.prefix()).await.ok()?;
        let others = waiters.iter().filter(|waiter| waiter.party != own);
        describe_demand(
            others.filter_map(|waiter| Some((waiter, held.iter().find(|own| own.overlaps(&waiter.extent))?))),
        )
    }
}

/// The lease, with nothing but the purpose in its metadata.
fn with_purpose(holder: &Holder) -> HolderInfo {
    let mut info = holder.info.clone();
    info.metadata = holder.note.purpose.clone().into();
    info
}
