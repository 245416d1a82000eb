//! `?` converts every public error to `leasehold::Error`, and each says whether trying again can help.

use std::{collections::BTreeSet, io, time::Duration};

use leasehold::{
    Agent, Error, Token,
    chaos::{ClientTaskEnded, Failure, SimError, SimErrorKind},
    conformance::ConformanceError,
    errors::*,
    http::HttpError,
    leases::Name,
    members::ClusterId,
    security::Role,
};

/// Compiles only if each type has both. Gives the names of the types.
macro_rules! convertible_with_is_retryable {
    ($($error:ident),+) => {
        BTreeSet::from([$({
            let _ = |error: $error| -> (bool, Error) { (error.is_retryable(), error.into()) };
            stringify!($error)
        }),+])
    };
}

#[test]
fn every_error_type_converts_and_has_is_retryable() {
    let checked = convertible_with_is_retryable! {
        AccessError, AcquireError, BindError, CodecError, ConfigError, ConfigFault, ConnectError, DriftError,
        FenceError, IdError, InitError, LeaseLost, LossReason, MemberError, NameError, ReadError, RecoverError, ReleaseError,
        RenewError, RevokeError, RoleError, ScheduleError, SetError, ShardError, StartError, StorageError, StoreError, TlsError,
        TlsFault, TransferError, TtlError, WriteLost,
        ClientTaskEnded, ConformanceError, Failure, HttpError, ObjectError, SimError, SimErrorKind
    };
    let (_, module) = include_str!("../../src/interface/groups.rs").split_once("pub mod errors {").unwrap();
    let (module, _) = module.split_once("\n}").unwrap();
    let types =
        module.split(|c: char| !c.is_alphanumeric()).filter(|word| word.starts_with(char::is_uppercase));
    let unchecked: Vec<&str> = types
        .filter(|name| !checked.contains(name) && !["Cause", "Detail", "MissReason"].contains(name))
        .collect();
    assert!(unchecked.is_empty(), "add these to the list above: {unchecked:?}");
}

/// Asserts what an error says before and after `?`.
macro_rules! assert_retryable {
    ($expected:expr, $error:expr) => {{
        let error = $error;
        let (message, is_retryable) = (error.to_string(), error.is_retryable());
        let converted = Error::from(error);
        assert_eq!((is_retryable, converted.is_retryable()), ($expected, $expected), "{message}");
        assert_eq!(converted.to_string(), message);
        assert!(!converted.has_unknown_effect(), "{message}");
    }};
}

#[test]
fn only_a_port_or_directory_that_is_in_use_is_retryable() {
    let address = || "127.0.0.1:7101".to_owned();
    let http = |kind: io::ErrorKind| HttpError::Bind { address: address(), source: kind.into() };
    assert_retryable!(true, BindError::AddressInUse { address: address() });
    assert_retryable!(true, StorageError::Locked { path: "data".into() });
    assert_retryable!(true, http(io::ErrorKind::AddrInUse));
    assert_retryable!(false, BindError::InvalidAddress { address: address(), detail: "no such host".into() });
    assert_retryable!(
        false,
        StorageError::Corrupted { path: "data".into(), detail: "a wrong checksum".into() }
    );
    assert_retryable!(false, http(io::ErrorKind::PermissionDenied));
}

#[tokio::test]
async fn wrong_input_and_lost_leases_are_not_retryable() {
    let Err(StartError::Config(settings)) = Agent::builder("a").start().await else { panic!("no settings") };
    let fault = TlsFault::NoIdentity { cert: "a.crt".into() };
    assert_retryable!(false, settings.faults[0].clone());
    assert_retryable!(false, settings);
    assert_retryable!(false, TlsError { faults: vec![fault.clone()] });
    assert_retryable!(false, fault);
    assert_retryable!(false, TtlError::TooShort { ttl: Duration::ZERO, min: Duration::from_secs(1) });
    assert_retryable!(false, "x".parse::<ClusterId>().unwrap_err());
    assert_retryable!(false, "x".parse::<Role>().unwrap_err());
    assert_retryable!(false, CodecError::Version { found: 200 });
    assert_retryable!(false, FenceError::Stale { token: Token::new(1), largest: Token::new(2) });
    assert_retryable!(false, LossReason::RenewalRejected);
    assert_retryable!(false, ClientTaskEnded);
}

#[test]
fn error_of_an_optional_module_can_be_taken_out_again() {
    let converted = Error::from(HttpError::NoToken { address: ([192, 0, 2, 1], 80).into() });
    let Error::Other { error, .. } = converted else { panic!("{converted:?}") };
    assert!(matches!(error.downcast_ref(), Some(HttpError::NoToken { .. })));
}

#[test]
fn rewording_a_message_changes_no_decision() {
    let name = || Name::new("job").unwrap();
    let texts = ["", "it was closed; the call had no effect", "this agent is still starting: no founder"];
    for text in texts {
        for (cause, was_sent) in [(Cause::AlreadyStopped, false), (Cause::Other, true)] {
            let renewal = RenewError::Unavailable { name: name(), detail: cause.with(text) };
            let decisions = [
                AcquireError::Stopped { detail: cause.with(text) }.has_unknown_effect(),
                MemberError::Stopped { detail: cause.with(text) }.has_unknown_effect(),
                renewal.has_unknown_effect(),
                renewal.is_retryable(),
            ];
            assert_eq!(decisions, [was_sent; 4], "{cause:?}: {text}");
        }

        for (cause, summary) in [
            (Cause::Starting, "no agent is ready"),
            (Cause::Rejected, "no agent at a:1 admitted"),
            (Cause::Other, "no agent answered"),
        ] {
            let error =
                ConnectError::Unreachable { addresses: vec!["a:1".to_owned()], detail: cause.with(text) };
            assert!(error.to_string().starts_with(summary), "{cause:?}: {error}");

            let read = ReadError::Unavailable { detail: cause.with(text) };
            assert_eq!(read.waiting_for().is_some(), cause == Cause::Starting, "{cause:?}: {text}");
        }
    }
}
