//! The tools `release` and `hand_over`.

use std::sync::Arc;

use leasehold::{Lease, errors::TransferError};

use super::{
    exchange::ExchangeError,
    session::{Answer, Session},
    state::Claim,
};
use crate::{
    commands::claims::{
        overlaps::{Overlaps, Waiter},
        party::{Caller, Party},
        target::Target,
        text::{describe_loss, describe_party, quote, quote_all},
    },
    error::describe_error,
};

/// Whether a release of `named` means this target. The disk may have changed since the claim.
fn means(named: &Target, own: &Target) -> bool {
    named.key.includes(&own.key) || named.key.name == own.key.name || named.written == own.written
}

impl Session {
    pub(super) async fn release(&self, caller: &Caller, names: Vec<String>) -> Answer {
        let targets = self.resolve(names).await?;
        let _changes = self.changes.lock().await;
        self.release_targets(caller, &targets).await
    }

    async fn release_targets(&self, caller: &Caller, targets: &[Target]) -> Answer {
        let is_named = |own: &Target| targets.iter().any(|named| means(named, own));
        let claims =
            self.state().take_claims(|claim| claim.caller == *caller && claim.targets.iter().any(is_named));
        let places = self.state().take_places(caller, targets);
        let mut answers: Vec<Answer> = Vec::new();
        let unknown: Vec<&Target> = targets
            .iter()
            .filter(|named| !claims.iter().flat_map(|claim| &claim.targets).any(|own| means(named, own)))
            .filter(|named| !places.iter().any(|place| named.overlaps_any(&place.request.targets)))
            .collect();
        if !unknown.is_empty() {
            answers.push(Err(self.describe_no_claim(caller, &unknown, "so nothing was released for it")));
        }
        for place in places {
            answers.push(Ok(format!("You have left the queue for {}.", quote_all(&place.request.targets))));
        }
        for claim in claims {
            let (named, rest): (Vec<Target>, Vec<Target>) = claim.targets.iter().cloned().partition(is_named);
            let released =
                if rest.is_empty() { self.end_claim(claim).await } else { self.shrink(claim, rest).await };
            let verb = if named.len() == 1 { "is" } else { "are" };
            answers.push(released.map(|()| format!("{} {verb} released.", quote_all(&named))));
        }
        let has_failed = answers.iter().any(Result::is_err);
        let texts: Vec<String> =
            answers.into_iter().map(|answer| answer.unwrap_or_else(|text| text)).collect();
        if has_failed { Err(texts.join(" ")) } else { Ok(texts.join(" ")) }
    }

    /// Releases all leases of a claim. The first one goes last, so that its next holder finds the others free.
    pub(super) async fn end_claim(&self, mut claim: Claim) -> Result<(), String> {
        let held = claim.check().map_err(|lost| describe_loss(&claim.targets, &claim.purpose, &lost.reason));
        while let Some(lease) = claim.leases.last() {
            if let Err(error) = lease.release_lost().await {
                // This releases the others in the background.
                claim.leases.retain(|lease| lease.check().is_err());
                let ended = format!(
                    "{}. Your claim on {} has ended anyway.",
                    describe_error(error),
                    quote_all(&claim.targets)
                );
                self.state().add_ended(claim);
                return held.and(Err(ended));
            }
            claim.leases.pop();
        }
        held
    }

    /// Releases all of a claim but `rest`.
    async fn shrink(&self, claim: Claim, rest: Vec<Target>) -> Result<(), String> {
        let (all, others) = (quote_all(&claim.targets), quote_all(&rest));
        let request = self.request(&claim.caller, &claim.purpose, rest, claim.is_shared);
        match self.exchange(self.client().await?, vec![claim], &request).await {
            Ok(rest) => {
                self.state().held.push(rest);
                Ok(())
            }
            Err(ExchangeError::Taken(obstacles)) => Err(format!(
                "You still have {all}. They are one claim, and releasing a part would cost you {others}: {obstacles} \
                 When you have finished, release all of them in one call, with `names`."
            )),
            Err(ExchangeError::Failed(error)) => {
                Err(format!("{}. You still have {all}.", describe_error(error)))
            }
            Err(ExchangeError::Other(text)) => Err(text),
        }
    }

    /// Says that the caller has none of these targets, and what it may have meant.
    fn describe_no_claim(&self, caller: &Caller, targets: &[&Target], consequence: &str) -> String {
        let state = self.state();
        let mut held = state.held.iter().flat_map(|claim| claim.targets.iter().map(move |own| (claim, own)));
        let hint = match held.find(|(_, own)| targets.iter().any(|target| own.includes(target))) {
            Some((claim, own)) if claim.caller == *caller => {
                format!(" It is a part of your claim on {}, which can only end as a whole.", quote(&own.path))
            }
            Some((Claim { caller: Some(other), .. }, _)) => {
                format!(
                    " The caller {other:?} has it. Pass that as `caller` only if it is you, or if it has ended."
                )
            }
            Some(_) => " It was claimed without `caller`.".to_owned(),
            None => String::new(),
        };
        format!("You have no claim on {}, {consequence}.{hint}", quote_all(targets.iter().copied()))
    }

    /// Gives the claim to an agent that waits for it: to this one, or to the first.
    pub(super) async fn hand_over(&self, caller: &Caller, name: String, to: Option<String>) -> Answer {
        let named = self.resolve(vec![name.clone()]).await?.remove(0);
        let _changes = self.changes.lock().await;
        let is_named = |own: &Target| own.key.name == named.key.name || own.written == named.written;
        let target = self
            .state()
            .claims_of(caller)
            .flat_map(|claim| &claim.targets)
            .find(|own| is_named(own))
            .cloned();
        let no_claim = || self.describe_no_claim(caller, &[&named], "so you can't hand it over");
        let target = target.ok_or_else(no_claim)?;
        let client = self.client().await?;
        let own = Party::new(client.node(), caller);
        let mut waiters = Overlaps::read(client, &target.extents).await.map_err(describe_error)?.waiters;
        waiters.retain(|waiter| waiter.party != own);
        let label = |waiter: &Waiter| describe_party(&waiter.info.agent, &waiter.party, None);
        let is_chosen = |waiter: &&Waiter| {
            to.as_deref().is_none_or(|to| {
                waiter.info.agent.as_str() == to
                    || waiter.party.caller.as_deref() == Some(to)
                    || label(waiter) == to
            })
        };
        let Some(chosen) = waiters.iter().find(is_chosen) else {
            return Err(self.describe_no_waiter(caller, name, to).await);
        };

        let claims =
            self.state().take_claims(|claim| claim.caller == *caller && claim.targets.iter().any(is_named));
        let claim = claims.into_iter().next().ok_or_else(no_claim)?;
        // The cluster transfers only a plain lease, to the first waiter with a given name.
        let same_name =
            |waiter: &&Waiter| waiter.info.agent == chosen.info.agent && waiter.extent == chosen.extent;
        let can_transfer = chosen.info.set.is_none()
            && waiters.iter().find(same_name).is_some_and(|first| first.party == chosen.party);
        let is_awaited = |lease: &Arc<Lease>| {
            lease.names().len() == 1
                && lease.subtrees().is_empty()
                && lease.name().as_str() == chosen.extent.name
        };
        if let Some(at) = claim.leases.iter().position(is_awaited).filter(|_| can_transfer) {
            return match self.transfer(claim, at, chosen).await? {
                true => Ok(format!("{} belongs to {} now.", quote(&target.path), label(chosen))),
                false => Err(self.describe_no_waiter(caller, name, to).await),
            };
        }
        self.state().held.push(claim);
        if waiters[0].party != chosen.party {
            return Err(format!(
                "{} has waited longer than {}, and this claim can only go to the first in the queue. Call `release`, or keep it.",
                label(&waiters[0]),
                label(chosen)
            ));
        }
        let released = self.release_targets(caller, &[target]).await?;
        Ok(format!("{released} {} is first in the queue for it.", label(chosen)))
    }

    /// Transfers one lease of the claim, and releases the others. `false` if the waiter has gone: then the claim stays.
    async fn transfer(&self, mut claim: Claim, at: usize, to: &Waiter) -> Result<bool, String> {
        match claim.leases.remove(at).transfer_shared(to.info.agent.clone()).await {
            Ok(_) => {
                let done = format!("{} is handed over to {}", quote(&to.extent.name), to.info.agent);
                self.end_claim(claim).await.map(|()| true).map_err(|failure| {
                    format!("{done}, and you have no claim on it any more. The rest of the claim: {failure}")
                })
            }
            Err(TransferError::NoSuchWaiter { lease, .. }) => {
                claim.leases.insert(at, lease.into());
                self.state().held.push(claim);
                Ok(false)
            }
            Err(TransferError::Lost(lost)) => {
                Err(describe_loss(&claim.targets, &claim.purpose, &lost.reason))
            }
            Err(error) => Err(describe_error(error)),
        }
    }

    async fn describe_no_waiter(&self, caller: &Caller, name: String, to: Option<String>) -> String {
        let waits = to.map_or("No agent waits for it.".to_owned(), |to| format!("{to} doesn't wait for it."));
        let state = self.holder(caller, name).await.unwrap_or_else(|error| error);
        format!("{waits} {state} Hand it over when the other agent has called `wait`, or call `release`.")
    }
}
