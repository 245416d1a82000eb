//! A certificate expires with the first intermediate certificate that it needs.

use leasehold::{errors::TlsFault, security::Tls};

use crate::{cluster::fixture::Cluster, tls::certificates::Authority};

const DAY: u64 = 24 * 60 * 60;

fn now() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// The chain of the member `a`, with these expiries.
fn chain(own: u64, intermediates: &[u64]) -> Tls {
    let root = Authority::new();
    let intermediate = root.intermediate(intermediates);
    let issued = intermediate.issue_until("member", "a", own);
    Tls::from_pem(root.pem, issued.cert + &intermediate.pem, issued.key)
}

#[test]
fn earliest_date_counts_unless_another_certificate_can_replace_that_one() {
    let past = now() - DAY;
    let [soon, later, last] = [5, 100, 365].map(|days| past + days * DAY);
    for (own, intermediates, expected) in [
        (last, &[soon][..], soon),
        (soon, &[last], soon),
        (last, &[soon, later], later),
        (later, &[past, last], later),
    ] {
        let expires = chain(own, intermediates).certificate().unwrap().expires;
        assert_eq!(expires.timestamp().unsigned_abs(), expected, "{own}, {intermediates:?}");
    }
}

#[test]
fn error_advises_to_replace_the_certificate_that_has_expired() {
    let [past, future] = [now() - DAY, now() + DAY];
    for (own, intermediate) in [(future, past), (past, future)] {
        let error = chain(own, &[intermediate]).certificate().unwrap_err();
        assert!(matches!(error.faults[..], [TlsFault::Expired { .. }]), "{error}");
        assert_eq!(error.to_string().contains("certs issue"), own == past, "{error}");
        assert_eq!(error.to_string().contains("; get a new intermediate"), intermediate == past, "{error}");
    }
}

#[tokio::test]
async fn client_sees_when_the_chain_of_an_agent_expires() {
    let soon = now() + 5 * DAY;
    let tls = chain(soon + 360 * DAY, &[soon]);
    let cluster =
        Cluster::new_durable(1).named(&["a"]).start_with(|_, builder| builder.tls(tls.clone())).await;
    let client = cluster.client("a").tls(tls).connect().await.unwrap();

    let address = &client.status().await.unwrap().members[0].address;
    assert_eq!(client.certificate_of(address).unwrap().expires.timestamp().unsigned_abs(), soon);
    client.close().await;
    cluster.stop().await;
}
