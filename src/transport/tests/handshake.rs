use proptest::prelude::*;

use super::*;
use crate::codec::FORMAT_VERSION;

fn identity() -> LocalIdentity {
    LocalIdentity {
        cluster_name: None,
        cluster: Some(ClusterId::from_bits(0x0a)),
        node: Some(NodeId::from_bits(0x0b)),
        role: Role::Member,
        agent: AgentName::new("a").unwrap(),
        version: FORMAT_VERSION,
    }
}

fn split(bytes: &[u8]) -> (HandshakeHeader, &[u8]) {
    let (header, body) = HandshakeHeader::split(bytes).unwrap();
    assert_eq!(header.body_bytes, body.len());
    (header, body)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn messages_have_the_documented_bytes() {
    let fields = "0100 1000 0a000000000000000000000000000000 0200 0800 0b00000000000000";
    let golden = |text: &str| text.replace(' ', "");
    assert_eq!(
        hex(&encode_hello(&identity(), ConnectionClass::Bulk)),
        golden(&format!(
            "6c65617365686c64 01 0700 {FORMAT_VERSION:02x}00 2f000000 {fields} 0300 0100 00 0400 0100 61 0500 0100 02"
        ))
    );
    assert_eq!(
        hex(&encode_welcome(&identity(), 1)),
        golden(&format!("6c65617365686c64 02 0100 0100 25000000 {fields} 0400 0100 61"))
    );
    let rejection = HandshakeRejection { code: RejectionCode::Cluster, text: "no".to_owned() };
    assert_eq!(
        hex(&rejection.encode()),
        golden(&format!("6c65617365686c64 03 0700 {FORMAT_VERSION:02x}00 04000000 0200 6e6f"))
    );
}

#[test]
fn hello_and_welcome_identify_both_sides() {
    let bytes = encode_hello(&identity(), ConnectionClass::Request);
    let (header, body) = split(&bytes);
    let caller = check_hello(&identity(), &header, body, "there").unwrap();
    assert_eq!(
        (caller.node, caller.class, caller.role),
        (identity().node, ConnectionClass::Request, Role::Member)
    );
    assert_eq!((caller.agent.as_str(), caller.remote.as_str()), ("a", "there"));
    let bytes = encode_welcome(&identity(), caller.version);
    let (header, body) = split(&bytes);
    let host = check_reply(&identity(), &header, body).unwrap();
    assert_eq!(
        (host.node, host.cluster, host.version),
        (identity().node, identity().cluster, FORMAT_VERSION)
    );
}

#[test]
fn hello_is_rejected_when_no_version_is_common() {
    let bytes = encode_message(HELLO, &(70..=90), &[0xff; 5]);
    let (header, body) = split(&bytes);
    let rejection = check_hello(&identity(), &header, body, "").unwrap_err();
    assert_eq!(rejection.code, RejectionCode::Version);
    let own = format!("7 to {FORMAT_VERSION}");
    assert!(rejection.text.contains(&own) && rejection.text.contains("70 to 90"), "{rejection}");
    let bytes = HandshakeRejection { code: RejectionCode::Other(77), text: "too\nold".to_owned() }.encode();
    let (header, body) = split(&bytes);
    let error = check_reply(&identity(), &header, body).unwrap_err();
    assert_eq!(error, NotSentReason::Rejected { code: RejectionCode::Other(77), text: "too old".to_owned() });
}

#[test]
fn last_release_is_accepted_and_older_formats_are_refused_in_both_directions() {
    for version in 1..=7 {
        let bytes = encode_hello(&identity(), ConnectionClass::Request);
        let bytes = encode_message(HELLO, &(1..=version.into()), split(&bytes).1);
        let (header, body) = split(&bytes);
        let called = check_hello(&identity(), &header, body, "").map(|it| it.version).map_err(|it| it.code);
        assert_eq!(called, if version == 7 { Ok(7) } else { Err(RejectionCode::Version) });

        let bytes = encode_welcome(&identity(), version);
        let (header, body) = split(&bytes);
        assert_eq!(check_reply(&identity(), &header, body).is_ok(), version == 7);
    }
}

#[test]
fn common_version_is_the_largest_that_both_speak() {
    assert_eq!(common_version(&(1..=4), &(4..=5)), Some(4));
    assert_eq!(common_version(&(1..=5), &(1..=4)), Some(4));
    assert_eq!(common_version(&(1..=4), &(1..=1)), Some(1));
    assert_eq!(common_version(&(1..=1), &(2..=5)), None);
    assert_eq!(common_version(&(2..=5), &(1..=1)), None);
    #[expect(clippy::reversed_empty_ranges, reason = "a peer may send it")]
    let reversed = 5..=1;
    assert_eq!(common_version(&(1..=3), &reversed), None);
}

#[test]
fn both_sides_reject_another_cluster_and_name_both() {
    let theirs = LocalIdentity { cluster: Some(ClusterId::from_bits(0xdead)), ..identity() };
    let bytes = encode_hello(&theirs, ConnectionClass::Control);
    let (header, body) = split(&bytes);
    let rejection = check_hello(&identity(), &header, body, "").unwrap_err();
    assert_eq!(rejection.code, RejectionCode::Cluster);
    for id in [0xdead, 0x0a] {
        assert!(rejection.text.contains(&ClusterId::from_bits(id).to_string()), "{rejection}");
    }
    let bytes = encode_welcome(&theirs, FORMAT_VERSION);
    let (header, body) = split(&bytes);
    let error = check_reply(&identity(), &header, body).unwrap_err();
    assert!(matches!(error, NotSentReason::WrongCluster { .. }), "{error}");
    // Without a cluster id, as before the cluster is founded, a peer is accepted.
    let without_cluster = LocalIdentity { cluster: None, ..identity() };
    assert!(check_reply(&without_cluster, &header, body).is_ok());
    let bytes = encode_hello(&without_cluster, ConnectionClass::Control);
    let (header, body) = split(&bytes);
    assert!(check_hello(&identity(), &header, body, "").is_ok());
}

/// If two copies of a data directory are both recovered by force, they are two clusters.
#[test]
fn two_recoveries_of_one_cluster_reject_each_other() {
    let founded = ClusterId::from_random(0x0a);
    let [one, two] =
        [1, 2].map(|drawn| LocalIdentity { cluster: founded.next_generation(drawn), ..identity() });
    let bytes = encode_hello(&one, ConnectionClass::Control);
    let (header, body) = split(&bytes);
    let rejection = check_hello(&two, &header, body, "").unwrap_err();
    assert_eq!(rejection.code, RejectionCode::Cluster);
    let (one, two) = (one.cluster.unwrap(), two.cluster.unwrap());
    assert!(one.has_same_origin(two) && one.generation() == 1 && two.generation() == 1);
    assert!(!one.is_earlier_generation(two) && !two.is_earlier_generation(one));
    assert!(founded.is_earlier_generation(one) && one.is_earlier_generation(two.next_generation(1).unwrap()));
}

#[test]
fn both_sides_reject_an_older_generation_and_name_it() {
    let founded = ClusterId::from_random(0x0a);
    let old = LocalIdentity { cluster: Some(founded), agent: AgentName::new("old").unwrap(), ..identity() };
    let new = LocalIdentity { cluster: founded.next_generation(7), ..identity() };
    let errors = |caller: &LocalIdentity, callee: &LocalIdentity| {
        let bytes = encode_hello(caller, ConnectionClass::Control);
        let (header, body) = split(&bytes);
        let rejection = check_hello(callee, &header, body, "").unwrap_err();
        // The callee's rejection as the caller decodes it, and the caller's own check of a welcome.
        let bytes = rejection.encode();
        let (header, body) = split(&bytes);
        let read = check_reply(caller, &header, body).unwrap_err();
        let bytes = encode_welcome(callee, FORMAT_VERSION);
        let (header, body) = split(&bytes);
        let own = check_reply(caller, &header, body).unwrap_err();
        let is_outdated = caller.cluster < callee.cluster;
        assert_eq!(
            (read.is_outdated_generation(), own.is_outdated_generation()),
            (is_outdated, is_outdated),
            "{read}; {own}"
        );
        for text in [read.to_string(), own.to_string()] {
            for part in ["generation 0", "generation 1", "rehearsal", "00010000"] {
                assert!(text.contains(part), "{part}: {text}");
            }
        }
        [read.to_string(), own.to_string()]
    };
    let [read, own] = errors(&old, &new);
    assert!(read.contains("the caller (old) belongs to generation 0"), "{read}");
    assert!(own.contains("this agent belongs to generation 0"), "{own}");
    let [read, own] = errors(&new, &old);
    assert!(read.contains("this agent belongs to generation 0"), "{read}");
    assert!(own.contains("the agent there belongs to generation 0"), "{own}");
}

#[test]
fn unknown_fields_are_skipped_and_malformed_ones_refused() {
    let known = Fields { role: Some(Role::Client), ..Fields::default() };
    let mut body = known.encode();
    body.extend([0x99, 0x99, 3, 0, 1, 2, 3]);
    assert_eq!(Fields::decode(&body), Ok(known.clone()), "the unknown field is skipped");
    body.extend(known.encode());
    assert!(Fields::decode(&body).unwrap_err().0.contains("twice"));
    assert!(Fields::decode(&[1, 0, 2, 0, 1, 2]).unwrap_err().0.contains("2 bytes instead of 16"));
    assert!(Fields::decode(&[4, 0, 1, 0, b'\n']).unwrap_err().0.contains("control"));
    assert!(Fields::decode(&[4, 0, 9, 0, b'a']).unwrap_err().0.contains("incomplete"));
    assert!(Fields::decode(&[5, 0, 1, 0, 3]).unwrap_err().0.contains("connection class 3"));
}

#[test]
fn member_without_a_node_id_is_rejected() {
    let bytes = encode_hello(&LocalIdentity { node: None, ..identity() }, ConnectionClass::Control);
    let (header, body) = split(&bytes);
    assert_eq!(check_hello(&identity(), &header, body, "").unwrap_err().code, RejectionCode::Malformed);
    let bytes = encode_hello(
        &LocalIdentity { node: None, role: Role::Client, ..identity() },
        ConnectionClass::Control,
    );
    let (header, body) = split(&bytes);
    assert!(check_hello(&identity(), &header, body, "").is_ok());
}

#[test]
fn welcome_is_refused_when_its_version_was_not_offered() {
    let next = u16::from(FORMAT_VERSION) + 1;
    for versions in [0..=0, 2..=2, next..=next, 1..=4] {
        let bytes = encode_message(WELCOME, &versions, &[4, 0, 1, 0, b'a']);
        let (header, body) = split(&bytes);
        assert!(matches!(check_reply(&identity(), &header, body), Err(NotSentReason::Handshake { .. })));
    }
}

proptest! {
    #[test]
    fn random_bytes_never_cause_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), kind in 0u8..5) {
        let _ = Fields::decode(&bytes);
        let whole = encode_message(kind, &(1..=1), &bytes);
        let (header, body) = split(&whole);
        let _ = check_hello(&identity(), &header, body, "");
        let _ = check_reply(&identity(), &header, body);
        if let Some((header, _)) = bytes.split_first_chunk() {
            prop_assert!(HandshakeHeader::decode(header).is_err());
        }
        // With the right magic and random bytes after it, the body is bounded.
        if bytes.len() >= HEADER_BYTES {
            let mut lie = [0; HEADER_BYTES];
            lie.copy_from_slice(&bytes[..HEADER_BYTES]);
            lie[..MAGIC.len()].copy_from_slice(&MAGIC);
            if let Ok(header) = HandshakeHeader::decode(&lie) {
                prop_assert!(HEADER_BYTES + header.body_bytes <= HANDSHAKE_BYTES_MAX);
            }
        }
    }
}

#[test]
fn cluster_names_must_match_and_only_a_member_accepts_an_agent_without_one() {
    let named = |name: Option<&str>, role| LocalIdentity {
        cluster_name: name.map(|name| ClusterName::new(name).unwrap()),
        role,
        ..identity()
    };
    for (role, wanted, found, is_accepted) in [
        (Role::Member, Some("app"), Some("app"), true),
        (Role::Member, Some("app"), Some("test"), false),
        (Role::Member, Some("app"), None, true),
        (Role::Member, None, Some("app"), true),
        (Role::Client, Some("app"), Some("app"), true),
        (Role::Client, Some("app"), Some("test"), false),
        (Role::Client, Some("app"), None, false),
        (Role::Client, None, Some("app"), true),
    ] {
        let (caller, agent) = (named(wanted, role), named(found, Role::Member));
        let hello = encode_hello(&caller, ConnectionClass::Request);
        let (header, body) = HandshakeHeader::split(&hello).unwrap();
        assert_eq!(check_hello(&agent, &header, body, "there").is_ok(), is_accepted, "{caller:?} {agent:?}");
        // The caller checks the welcome, too.
        let welcome = encode_welcome(&agent, agent.version);
        let (header, body) = HandshakeHeader::split(&welcome).unwrap();
        assert_eq!(check_reply(&caller, &header, body).is_ok(), is_accepted, "{caller:?} {agent:?}");
    }
}
