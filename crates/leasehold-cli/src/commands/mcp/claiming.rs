//! The tools `claim` and `wait`, up to the point where a call has to wait.

use std::time::Duration;

use leasehold::{Client, errors::AcquireError};

use super::{
    exchange::ExchangeError,
    place::Place,
    request::{Request, is_taken},
    revocations::renew,
    session::{Answer, Session, TRY_AGAIN},
    state::{Claim, TARGETS_MAX},
    waiting::Call,
};
use crate::{
    commands::claims::{
        overlaps::Overlaps,
        party::{Caller, Party, is_named_by_hook},
        target::{Target, extents_of},
        text::{describe_claims, describe_missing, describe_party, quote, quote_all, quote_extent, shorten},
    },
    error::describe_error,
    runtime::{self, Either, select2},
};

/// The longest purpose, in bytes.
const PURPOSE_MAX: usize = 1_000;
/// How often a claim is tried again if no other agent is in its way any more, and after which pause.
const RETRIES_MAX: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
pub(super) const CANCELLED: &str = "The call was cancelled, so nothing was claimed.";

/// What a caller asks for.
pub(super) struct Wish {
    pub(super) caller: Caller,
    pub(super) names: Vec<String>,
    pub(super) is_any: bool,
    pub(super) is_shared: bool,
    pub(super) purpose: String,
}

impl Session {
    /// Claims the names if they are free, or waits for them.
    pub(super) async fn claim(&self, wish: Wish, call: &Call) -> Answer {
        if wish.purpose.len() > PURPOSE_MAX {
            return Err(format!("The purpose is too long. Use a few words, at most {PURPOSE_MAX} bytes."));
        }
        let targets = self.resolve(wish.names).await?;
        if let Some(folder) = targets.iter().find(|target| wish.is_any && target.is_folder()) {
            let folder = quote(&folder.path);
            return Err(format!(
                "{folder} is a folder, and `any_of` takes none. Claim one folder at a time."
            ));
        }
        let client = self.client().await?;
        let mut request = self.request(&wish.caller, &wish.purpose, targets, wish.is_shared);
        request.is_any = wish.is_any;

        let is_confirmed = self.confirm_claims_of(&wish.caller).await;
        let changes = self.changes.lock().await;
        let already_claimed = self.remove_own_targets(&mut request)?;
        if already_claimed.is_some() && !is_confirmed {
            return Err(format!(
                "The cluster doesn't answer, so it is unknown whether you still have your claim. Don't rely on it. {TRY_AGAIN}"
            ));
        }
        let answer = if request.targets.is_empty() {
            None
        } else {
            let places = self.state().take_places(&wish.caller, &request.targets);
            let place = places.into_iter().find(|place| place.request.is_same(&request));
            self.release_ended(&wish.caller, &request.targets).await;
            let extended = self.extend_own_claims(client, &request).await;
            drop(changes);
            Some(match extended {
                Some(answer) => answer?,
                None if call.wait.is_zero() => self.claim_now(client, request, place, call).await?,
                None => self.wait(client, request, place, call).await?,
            })
        };
        match (answer, already_claimed) {
            (Some(answer), Some(claimed)) if !wish.is_any => Ok(format!("{answer} {claimed}")),
            (Some(answer), _) => Ok(answer),
            // Without a name, this may be another task of the same session.
            (None, claimed) if wish.caller.is_none() => Err(claimed.unwrap_or_default()),
            (None, claimed) => Ok(claimed.unwrap_or_default()),
        }
    }

    /// Removes the targets that the caller has already, and says which.
    pub(super) fn remove_own_targets(&self, request: &mut Request) -> Result<Option<String>, String> {
        let state = self.state();
        let caller = &request.note.caller;
        let (mut sentences, mut missing, mut has_other_purpose) = (Vec::new(), Vec::new(), false);
        for target in &request.targets {
            let name = quote(&target.path);
            let mut own =
                state.claims_of(caller).flat_map(|claim| claim.targets.iter().map(move |own| (claim, own)));
            match own.find(|(_, own)| own.includes(target)) {
                Some((claim, _)) if claim.is_shared && !request.is_shared => {
                    return Err(format!(
                        "You have claimed {name} only for reading. To change it, release it, and claim it without `shared`."
                    ));
                }
                Some((claim, own)) => {
                    has_other_purpose |= claim.purpose != request.note.purpose;
                    let folder = if own.key == target.key {
                        String::new()
                    } else {
                        format!(" with {}", quote(&own.path))
                    };
                    sentences
                        .push(format!("You have already claimed {name}{folder} for {:?}.", claim.purpose));
                }
                None => missing.push(target.clone()),
            }
        }
        let held: usize = state.held.iter().map(|claim| claim.targets.len()).sum();
        if !missing.is_empty() && held + missing.len() > TARGETS_MAX {
            return Err(format!(
                "This server has {held} claims, and can't take more. Release some, or claim folders."
            ));
        }
        // Some coding agents give all subagents the name of their session.
        let may_be_subagent =
            |name: &str| is_named_by_hook(caller) && !name.contains('/') && has_other_purpose;
        let advice = match caller {
            Some(name) if !may_be_subagent(name) => "Go on.",
            _ => {
                "If you did that for this task, go on. If it was another task of yours, such as a subagent, leave it alone \
                 until that task has released it. Tasks that pass `caller` are told apart."
            }
        };
        request.targets = missing;
        Ok((!sentences.is_empty()).then(|| format!("{} {advice}", shorten(sentences, " "))))
    }

    /// The cluster may still have a lost claim. Its caller knows of the loss with this answer, so it needn't expire first.
    async fn release_ended(&self, caller: &Caller, targets: &[Target]) {
        let ended = self.state().take_ended(caller, targets);
        let mut is_reachable = true;
        for claim in ended {
            for lease in &claim.leases {
                is_reachable = is_reachable && lease.release_lost().await.is_ok();
            }
            if !is_reachable {
                self.state().add_ended(claim);
            }
        }
    }

    /// Claims a folder around the caller's own claims, which it would otherwise wait for. `None` if there are none.
    async fn extend_own_claims(&self, client: &Client, request: &Request) -> Option<Answer> {
        if request.is_any {
            return None;
        }
        let is_in_the_way = |claim: &Claim| {
            claim.overlaps(&request.note.caller, &request.targets) && !(claim.is_shared && request.is_shared)
        };
        let old = self.state().take_claims(is_in_the_way);
        if old.is_empty() {
            return None;
        }
        let (wanted, own) =
            (quote_all(&request.targets), quote_all(old.iter().flat_map(|claim| &claim.targets)));
        if old.iter().any(|claim| claim.is_shared != request.is_shared) {
            self.state().held.extend(old);
            return Some(Err(format!(
                "{wanted} overlaps your claim on {own}, and only one of them is shared. Release {own} first."
            )));
        }
        let mut union = request.clone();
        let is_outside = |own: &&Target| !request.targets.iter().any(|target| target.includes(own));
        union.targets.extend(old.iter().flat_map(|claim| &claim.targets).filter(is_outside).cloned());
        Some(match self.exchange(client, old, &union).await {
            Ok(claim) => Ok(format!("{} It replaces your claim on {own}.", self.accept(claim))),
            Err(ExchangeError::Taken(obstacles)) => Err(format!(
                "{obstacles} You still have {own}. To wait for {wanted}, release {own} first; or claim single files."
            )),
            Err(ExchangeError::Failed(error)) => Err(describe_failure(&error, request)),
            Err(ExchangeError::Other(text)) => Err(text),
        })
    }

    async fn claim_now(
        &self,
        client: &Client,
        request: Request,
        place: Option<Place>,
        call: &Call,
    ) -> Answer {
        if let Some(mut place) = place {
            match place.result.try_recv() {
                Ok(Ok(claim)) => {
                    if let Some(answer) = self.accept_grant(claim, call).await {
                        return answer;
                    }
                }
                Ok(Err(_)) => {}
                Err(_) => return Err(self.keep_waiting(client, place).await),
            }
        }
        let mut retries = 0;
        loop {
            let error = match select2(request.acquire(client, false), call.cancelled.cancelled()).await {
                Either::First(Ok(claim)) if !call.cancelled.is_cancelled() => return Ok(self.accept(claim)),
                Either::First(Err(error)) if is_taken(&error) => error,
                Either::First(Err(error)) => return Err(describe_failure(&error, &request)),
                // The model doesn't read this answer. A lease that was granted at this moment is released.
                _ => return Err(CANCELLED.to_owned()),
            };
            // Another call of the caller may have been faster.
            if let Some(claimed) = self.remove_own_targets(&mut request.clone())?.filter(|_| !request.is_any)
            {
                return Err(claimed);
            }
            let obstacles = match Overlaps::read(client, &extents_of(&request.targets)).await {
                Ok(overlaps) => self.describe_obstacles(client, &request, &overlaps),
                Err(_) => Some(format!("{}.", describe_error(&error))),
            };
            if obstacles.is_some() || retries == RETRIES_MAX {
                let obstacles = obstacles.unwrap_or_else(|| format!("{}.", describe_error(&error)));
                let nothing = if request.targets.len() > 1 { " Nothing was claimed." } else { "" };
                return Err(format!("{obstacles}{nothing} Work on something else, or call `wait`."));
            }
            retries += 1;
            runtime::sleep(RETRY_PAUSE).await;
        }
    }

    /// Accepts what a place has got, unless it was lost or revoked since then.
    pub(super) async fn accept_grant(&self, claim: Claim, call: &Call) -> Option<Answer> {
        let is_confirmed = renew(&claim.leases).await;
        if claim.check().is_err() {
            // The caller was never told that it has this claim, so the loss needs no notice.
            let _ = self.end_claim(claim).await;
            return None;
        }
        Some(if call.cancelled.is_cancelled() {
            Err(CANCELLED.to_owned())
        } else if is_confirmed {
            Ok(self.accept(claim))
        } else {
            Err(format!(
                "The cluster doesn't answer. You don't have {}. {TRY_AGAIN}",
                quote_all(&claim.targets)
            ))
        })
    }

    /// Records a granted claim, and returns the answer.
    pub(super) fn accept(&self, claim: Claim) -> String {
        let (verb, pronoun) = if claim.targets.len() == 1 { ("is", "it") } else { ("are", "them") };
        let limit = if claim.is_shared { " to read: no agent may change it" } else { "" };
        let names = quote_all(&claim.targets);
        let granted = format!("{names} {verb} yours{limit}. Release {pronoun} as soon as you have finished.");
        let remark = describe_missing(&claim.targets);
        self.state().held.push(claim);
        remark.map_or_else(|| granted.clone(), |remark| format!("{granted} {remark}"))
    }

    /// The other agents that a request has to wait for. `None` if there are none.
    pub(super) fn describe_obstacles(
        &self,
        client: &Client,
        request: &Request,
        overlaps: &Overlaps,
    ) -> Option<String> {
        let own = Party::new(client.node(), &request.note.caller);
        let conflicts = |party: &Party, is_shared: bool| *party != own && !(is_shared && request.is_shared);
        let holders = overlaps.holders.iter().filter(|holder| conflicts(&holder.party, holder.is_shared));
        let mut sentences = describe_claims(&self.project, &request.targets, holders, Some(&own));
        sentences.extend(self.describe_lock_delays(overlaps));
        if sentences.is_empty() {
            let own_place = overlaps.waiters.iter().rposition(|waiter| waiter.party == own);
            let earlier = &overlaps.waiters[..own_place.unwrap_or(overlaps.waiters.len())];
            for waiter in earlier.iter().filter(|waiter| conflicts(&waiter.party, waiter.is_shared)) {
                let party = describe_party(&waiter.info.agent, &waiter.party, None);
                sentences.push(format!(
                    "{party} waits for {}, and comes first.",
                    quote_extent(&self.project, &waiter.extent)
                ));
            }
        }
        (!sentences.is_empty()).then(|| shorten(sentences, " "))
    }
}

pub(super) fn describe_failure(error: &AcquireError, request: &Request) -> String {
    let names = quote_all(&request.targets);
    match error {
        error if error.is_retryable() => {
            format!("{}. You don't have {names}. {TRY_AGAIN}", describe_error(error))
        }
        AcquireError::Refused { .. }
            if request.targets.len() > 1 || request.targets.iter().any(Target::is_folder) =>
        {
            format!(
                "{}. You don't have {names}. Claim one file at a time, and tell the user.",
                describe_error(error)
            )
        }
        error => describe_error(error),
    }
}
