//! Explains why a request gets no permit although some are free: a holder or an earlier waiter has another total.

use super::{ReadError, lease::has_free_permits};
use crate::{
    state_machine::{HolderInfo, NameReport, WaiterInfo},
    types::{Diagnostic, Mode, text, user},
};

/// The cause and the remedy, if a request for a permit has another total than this holder.
#[must_use]
pub fn other_total(requested: Mode, holder: &HolderInfo) -> Option<Diagnostic> {
    let (ours, theirs) = different_totals(requested, holder.mode)?;
    Some(
        text!["permits with different totals exclude each other"]
            .because(text!["the holders have a total of {theirs}, and this request of {ours}"])
            .help("give all of them the same number of permits"),
    )
}

/// As [`other_total`], and also if the first waiter has another total, and so holds the free permits back.
///
/// The report of a long queue is large, so it is awaited only if it can show that.
pub async fn find_other_total(
    requested: Mode,
    holder: &HolderInfo,
    report: impl Future<Output = Result<NameReport, ReadError>>,
) -> Option<Diagnostic> {
    let has_only_waiters_in_the_way =
        requested == holder.mode && holder.waiters > 0 && has_free_permits(holder);
    if !has_only_waiters_in_the_way {
        return other_total(requested, holder);
    }

    let report = report.await.ok()?;
    other_total_of_waiter(requested, report.waiters.first()?)
}

fn other_total_of_waiter(requested: Mode, waiter: &WaiterInfo) -> Option<Diagnostic> {
    let (ours, theirs) = different_totals(requested, waiter.mode)?;
    let agent = user(&waiter.agent);
    Some(
        text!["permits with different totals exclude each other"]
            .because(text!["the earlier waiter {agent} has a total of {theirs}, and this request of {ours}"])
            .help("finish or undo the change of the total, because that waiter needs all holders to end"),
    )
}

fn different_totals(ours: Mode, theirs: Mode) -> Option<(u32, u32)> {
    match (ours, theirs) {
        (Mode::Permits { of: ours }, Mode::Permits { of: theirs }) if ours != theirs => Some((ours, theirs)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permits_have_different_totals() {
        let permits = |of| Mode::Permits { of };
        for (ours, theirs, expected) in [
            (permits(2), permits(3), Some((2, 3))),
            (permits(2), permits(2), None),
            (permits(2), Mode::Shared, None),
            (Mode::Exclusive, permits(2), None),
        ] {
            assert_eq!(different_totals(ours, theirs), expected, "{ours}, {theirs}");
        }
    }
}
