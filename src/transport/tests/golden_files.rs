//! Golden files of the handshake messages and the frames.

use bytes::BytesMut;

use super::{
    super::{
        frame_codec::{Decoded, Frame, FrameKind},
        handshake::{
            HandshakeHeader, HandshakeRejection, check_hello, check_reply, encode_hello, encode_welcome,
        },
    },
    *,
};
use crate::{
    codec::{OLDEST_FORMAT_VERSION, artificial_version::enter_program},
    testing::golden,
};

fn identity(role: Role) -> LocalIdentity {
    LocalIdentity {
        cluster_name: None,
        cluster: Some(ClusterId::from_bits(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10)),
        node: (role == Role::Member).then(|| NodeId::from_bits(0x1112_1314_1516_1718)),
        role,
        agent: AgentName::new("agent-a").unwrap(),
        version: OLDEST_FORMAT_VERSION,
    }
}

#[test]
fn hellos_match_their_golden_files() {
    let mut goldens = Vec::new();
    for role in Role::ALL {
        for class in ConnectionClass::ALL {
            let who = match role {
                Role::Member => "member",
                Role::Client => "client",
                Role::Reader => "reader",
            };
            let which = match class {
                ConnectionClass::Control => "control",
                ConnectionClass::Request => "request",
                ConnectionClass::Bulk => "bulk",
            };
            let name = format!("transport/hello_{who}_{which}");
            let golden = golden::check_bytes(&name, &encode_hello(&identity(role), class));
            let (header, body) = HandshakeHeader::split(&golden).unwrap();
            let caller = check_hello(&identity(Role::Member), &header, body, "there").unwrap();
            let LocalIdentity { cluster, node, role, agent, version, .. } = identity(role);
            let rights = Rights::of_role(if role == Role::Reader { role } else { Role::Member });
            assert_eq!(
                caller,
                Caller { cluster, node, role, rights, agent, class, version, remote: "there".to_owned() }
            );
            goldens.push(golden);
        }
    }
    golden::for_each_damaged(&goldens, |bytes| {
        if let Ok((header, body)) = HandshakeHeader::split(bytes) {
            let _ = check_hello(&identity(Role::Member), &header, body, "there");
        }
    });
}

#[test]
fn replies_to_a_hello_match_their_golden_files() {
    // A rejection names the versions of the program.
    let _program = enter_program(OLDEST_FORMAT_VERSION);
    let us = identity(Role::Member);
    let welcomed = golden::check_bytes("transport/welcome", &encode_welcome(&us, OLDEST_FORMAT_VERSION));
    let (header, body) = HandshakeHeader::split(&welcomed).unwrap();
    let host = check_reply(&us, &header, body).unwrap();
    assert_eq!(
        (host.cluster, host.node, host.agent, host.version),
        (us.cluster, us.node, us.agent, OLDEST_FORMAT_VERSION)
    );

    let codes = [
        RejectionCode::Version,
        RejectionCode::Cluster,
        RejectionCode::NotAdmitted,
        RejectionCode::TooManyConnections,
        RejectionCode::Malformed,
        RejectionCode::OutdatedGeneration,
        RejectionCode::Tls,
        RejectionCode::Other(0x0102),
    ];
    let mut goldens = vec![welcomed];
    for code in codes {
        let name = match code {
            RejectionCode::Version => "version",
            RejectionCode::Cluster => "cluster",
            RejectionCode::NotAdmitted => "caller",
            RejectionCode::TooManyConnections => "too_many_connections",
            RejectionCode::Malformed => "malformed",
            RejectionCode::OutdatedGeneration => "overtaken",
            RejectionCode::Tls => "tls",
            RejectionCode::Other(_) => "other",
        };
        let rejection = HandshakeRejection { code, text: "upgrade it".to_owned() };
        let golden = golden::check_bytes(&format!("transport/refuse_{name}"), &rejection.encode());
        let (header, body) = HandshakeHeader::split(&golden).unwrap();
        let read = check_reply(&identity(Role::Member), &header, body).unwrap_err();
        assert_eq!(read, NotSentReason::Rejected { code, text: rejection.text });
        goldens.push(golden);
    }
    golden::for_each_damaged(&goldens, |bytes| {
        if let Ok((header, body)) = HandshakeHeader::split(bytes) {
            let _ = check_reply(&identity(Role::Member), &header, body);
        }
    });
}

#[test]
fn frames_match_their_golden_files() {
    let call = 0x0102_0304_0506_0708;
    let text = || Bytes::from_static(b"payload");
    let all = [
        Frame::request(Method(17), call, Duration::from_millis(0x0a0b_0c0d), text()),
        Frame::new(FrameKind::Response, call, text()),
        Frame::refusal(call, &RequestRefusal::new(0x0102, "not so")),
        Frame::new(FrameKind::Ping, call, Bytes::new()),
        Frame::new(FrameKind::Pong, call, Bytes::new()),
        Frame::new(FrameKind::Busy, call, Bytes::new()),
        Frame::new(FrameKind::Failed, call, text()),
    ];
    let mut goldens = Vec::new();
    for frame in all {
        let name = match frame.kind {
            FrameKind::Request => "request",
            FrameKind::Response => "response",
            FrameKind::Refusal => "refusal",
            FrameKind::Ping => "ping",
            FrameKind::Pong => "pong",
            FrameKind::Busy => "busy",
            FrameKind::Failed => "failed",
        };
        let golden = golden::check_bytes(&format!("transport/frame_{name}"), &frame.encode());
        assert_eq!(Frame::decode(&mut BytesMut::from(&golden[..])), Ok(Decoded::Frame(frame)));
        goldens.push(golden);
    }
    golden::for_each_damaged(&goldens, |bytes| {
        let mut buffer = BytesMut::from(bytes);
        while let Ok(Decoded::Frame(frame)) = Frame::decode(&mut buffer) {
            assert_eq!(Frame::decode(&mut frame.encode()), Ok(Decoded::Frame(frame.clone())));
            if frame.kind == FrameKind::Refusal {
                let _ = Frame::decode_refusal(frame.payload);
            }
        }
    });
}
