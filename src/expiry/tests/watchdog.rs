use super::*;
use crate::{
    expiry::holder::{HolderExpiry, LossReason},
    types::{Drift, Moment, limits::TTL_MAX},
};

fn at(ms: u64) -> Moment {
    Moment::ZERO + Duration::from_millis(ms)
}

fn watched(ttl: Duration, ppm: u32) -> HolderExpiry {
    HolderExpiry::new(Moment::ZERO, ttl, Drift::from_ppm(ppm).unwrap()).with_watchdog()
}

#[test]
fn renewal_loss_and_kill_are_shares_of_the_ttl() {
    // The ttl and the drift; then the renewal, the loss, the kill and the earliest other holder.
    let table = [
        (3_000, 0, [700, 2_100, 2_550, 3_000]),
        (30_000, 10_000, [7_000, 20_790, 25_245, 29_700]),
        (60_000, 500_000, [14_000, 21_000, 25_500, 30_000]),
    ];
    for (ttl, ppm, expected) in table {
        let expiry = watched(Duration::from_millis(ttl), ppm);
        let renewal = expiry.next_renewal().unwrap();
        assert_eq!([renewal, expiry.deadline(), expiry.kill_time(), expiry.held_until()], expected.map(at));
    }
}

#[test]
fn kill_has_both_margins_whatever_ntp_does() {
    let margin = Duration::from_millis(100);
    for ttl in [WATCHDOG_TTL_MIN, Duration::from_secs(10), TTL_MAX] {
        for timer_speed in [0.9, 1.0, 1.1] {
            let expiry = watched(ttl, 10_000);
            let kill = Moment::ZERO + expiry.kill_time().since(Moment::ZERO).div_f64(timer_speed);
            assert!(expiry.deadline() + margin < kill, "{ttl:?} {timer_speed}");
            assert!(kill + margin < expiry.held_until(), "{ttl:?} {timer_speed}");
        }
    }
}

#[test]
fn only_a_renewal_before_the_loss_postpones_the_kill() {
    // An earlier end, the time of the answer to a renewal from 2 s, and the kill.
    let table = [(None, 6_999, 10_500), (None, 7_000, 8_500), (Some(LossReason::AgentStopped), 2_001, 8_500)];
    for (end, answered, kill) in table {
        let mut expiry = watched(Duration::from_secs(10), 0);
        if let Some(reason) = end {
            expiry.end(reason);
        }
        let _ = expiry.handle_renewal(at(2_000), at(answered));
        assert_eq!(expiry.kill_time(), at(kill));
    }
}
