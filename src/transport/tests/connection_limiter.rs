//! Tests of the counting in `tcp/connection_limiter.rs`.

use futures_util::FutureExt as _;

use super::*;
use crate::types::Rights;

fn caller(role: Role, name: &str) -> Caller {
    Caller {
        cluster: None,
        node: None,
        role,
        rights: Rights::of_role(role),
        agent: AgentName::new(name).unwrap(),
        class: ConnectionClass::Request,
        version: 1,
        remote: String::new(),
    }
}

fn quotas() -> Quotas {
    Quotas {
        connections: 4,
        connections_per_peer: 2,
        handshakes: 3,
        handshakes_per_host: 2,
        ..Quotas::default()
    }
}

#[test]
fn one_host_cannot_use_all_handshakes() {
    let limiter = ConnectionLimiter::new(quotas());
    let [one, two] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
    let handshakes: Vec<_> = (0..2).map(|_| limiter.admit_handshake(one, Room::Plenty).unwrap()).collect();
    assert!(limiter.admit_handshake(one, Room::Plenty).is_none());
    let other = limiter.admit_handshake(two, Room::Plenty).unwrap();
    assert!(limiter.admit_handshake(two, Room::Plenty).is_none(), "all are in use");
    drop(handshakes);
    assert!(limiter.admit_handshake(two, Room::Plenty).is_some());
    drop(other);
    assert!(limiter.lock().handshakes.is_empty());
}

#[test]
fn handshake_of_a_flooding_host_is_evicted_for_another_host() {
    let is_evicted = |handshake: &HandshakeSlot| handshake.evicted().now_or_never().is_some();
    let limiter = ConnectionLimiter::new(Quotas { handshakes: 4, handshakes_per_host: 3, ..quotas() });
    let [one, two, three] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
    let flood: Vec<_> = (0..3).map(|_| limiter.admit_handshake(one, Room::Plenty).unwrap()).collect();
    let other = limiter.admit_handshake(two, Room::Plenty).unwrap();
    let member = limiter.admit_handshake(three, Room::Plenty).unwrap();
    assert_eq!(flood.iter().map(is_evicted).collect::<Vec<_>>(), [true, false, false]);
    assert!(!is_evicted(&other) && !is_evicted(&member));
    // Now the flooding host has two of four. It would have fewer than the next host after another eviction.
    assert!(
        limiter.admit_handshake(two, Room::Plenty).is_none()
            && limiter.admit_handshake(one, Room::Plenty).is_none()
    );
    drop((flood, other, member));
    assert!(limiter.lock().handshakes.is_empty());
}

#[test]
fn only_a_few_refusals_are_logged_in_an_interval() {
    let limiter = ConnectionLimiter::new(quotas());
    let refuse = |ms: u64, reason: &str| {
        limiter.count_refusal(Moment::from_nanos(ms * 1_000_000), IpAddr::from([10, 0, 0, 1]), reason)
    };
    assert!((0..REFUSALS_LOGGED_MAX).all(|n| refuse(5_000 + u64::from(n), &n.to_string()) == Some(0)));
    let not_logged =
        [(5_500, "a"), (5_999, "b"), (6_000, "c"), (6_500, "d")].map(|(ms, why)| refuse(ms, why));
    assert_eq!(not_logged, [None, None, Some(2), Some(0)]);
    // The same host and reason are logged once a minute.
    let not_logged =
        [(8_000, "d"), (66_000, "d"), (66_500, "d"), (67_000, "d")].map(|(ms, why)| refuse(ms, why));
    assert_eq!(not_logged, [None, None, Some(2), None]);
}

#[test]
fn addresses_of_one_ipv6_network_are_one_host() {
    let [one, two, other] = ["2001:db8::1", "2001:db8::ffff:2", "2001:db8:0:1::1"]
        .map(|address| network_of(Origin::Ip(address.parse().unwrap())));
    assert!(one == two && one != other);
    let [ipv4, mapped] =
        ["10.0.0.1", "::ffff:10.0.0.1"].map(|address| network_of(Origin::Ip(address.parse().unwrap())));
    assert_eq!(ipv4, mapped);
}

#[test]
fn connections_are_limited_per_peer_and_some_are_reserved_for_members() {
    let limiter = ConnectionLimiter::new(quotas());
    let flooder = caller(Role::Client, "flooder");
    let slots: Vec<_> = (0..2).map(|_| limiter.admit_connection(&flooder, Room::Plenty).unwrap()).collect();
    let refused = limiter.admit_connection(&flooder, Room::Plenty).map(drop).unwrap_err();
    assert!(refused.contains("connections_per_peer") && refused.contains("flooder"), "{refused}");
    let other = limiter.admit_connection(&caller(Role::Client, "other"), Room::Plenty).unwrap();
    let refused =
        limiter.admit_connection(&caller(Role::Client, "third"), Room::Plenty).map(drop).unwrap_err();
    assert!(refused.contains("`connections` is 4"), "{refused}");
    let member = limiter.admit_connection(&caller(Role::Member, "member"), Room::Plenty).unwrap();
    assert!(member.frame_bytes_max().is_none());
    assert!(limiter.admit_connection(&caller(Role::Member, "another"), Room::Plenty).is_err());
    drop((slots, other, member));
    let state = limiter.lock();
    assert!(state.connections == 0 && state.peers.is_empty());
}

#[test]
fn responses_that_are_not_read_are_limited_in_bytes() {
    let quotas = Quotas { response_bytes: 16 << 20, response_bytes_per_peer: 12 << 20, ..Quotas::default() };
    let limiter = ConnectionLimiter::new(quotas);
    let [one, two] = ["one", "two"]
        .map(|name| limiter.admit_connection(&caller(Role::Client, name), Room::Plenty).unwrap());
    let _unread = one.admit_response(8 << 20).unwrap();
    assert!(one.admit_response(8 << 20).is_err());
    assert!(two.admit_response(8 << 20).is_err(), "the rest of the quota of all clients is smaller");
    assert!(two.admit_response(4 << 20).is_ok());
}

#[test]
fn last_open_files_are_for_members_and_for_one_handshake_of_each_host() {
    let limiter = ConnectionLimiter::new(quotas());
    let [one, two] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
    assert!(limiter.admit_handshake(one, Room::Exhausted).is_none());
    let _first = limiter.admit_handshake(one, Room::Reserve).unwrap();
    assert!(limiter.admit_handshake(one, Room::LastReserve).is_none());
    assert!(limiter.admit_handshake(two, Room::LastReserve).is_some());
    let refused =
        limiter.admit_connection(&caller(Role::Client, "late"), Room::Reserve).map(drop).unwrap_err();
    assert!(refused.contains("open files"), "{refused}");
    assert!(limiter.admit_connection(&caller(Role::Member, "member"), Room::LastReserve).is_ok());
}

#[tokio::test(start_paused = true)]
async fn spare_connections_are_few_and_short_and_take_nothing_from_members() {
    let limiter = ConnectionLimiter::new(quotas());
    let admit = |caller: &Caller| limiter.admit_connection(caller, Room::Plenty);
    let clients = ["one", "two", "three"].map(|name| admit(&caller(Role::Client, name)).unwrap());
    let operator = Caller { class: ConnectionClass::OF_SHORT_LIVED_CLIENT, ..caller(Role::Client, "one") };
    let spare: Vec<_> = (0..open_files::spare_connections_max()).map(|_| admit(&operator).unwrap()).collect();
    assert!(admit(&operator).is_err());
    assert!(admit(&caller(Role::Member, "member")).is_ok());
    let ends = async |slot: &ConnectionSlot| {
        runtime::timeout(SPARE_CONNECTION_TIME * 2, slot.time_is_over()).await.is_ok()
    };
    assert!(ends(&spare[0]).await && !ends(&clients[0]).await);
    drop(spare);
    assert!(admit(&operator).is_ok() && admit(&caller(Role::Client, "four")).is_err());
}

#[test]
fn default_quotas_admit_fifty_thousand_clients() {
    let limiter = ConnectionLimiter::new(Quotas::default());
    let admit = |number| {
        let slot = limiter.admit_connection(&caller(Role::Client, &format!("client-{number}")), Room::Plenty);
        slot.unwrap()
    };
    let _clients: Vec<_> = (0..50_000).map(admit).collect();
    assert_eq!(limiter.lock().connections, 50_000);
}
