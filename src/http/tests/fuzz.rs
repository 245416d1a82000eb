//! The parts of an HTTP request, in the fuzz target `texts` (feature `test-support`).

use axum::{
    Json,
    extract::Query,
    http::{
        HeaderMap, HeaderValue, Method, Uri,
        header::{AUTHORIZATION, HOST, ORIGIN},
    },
};

use super::{
    access::{AccessRules, host_of},
    leases::{AcquireBody, ReleaseBody, RenewBody, parse_lease_id},
    queries::{HistoryQuery, HolderQuery, ListQuery, TokenQuery, parse_position},
    watch::WatchQuery,
};
use crate::{testing::fuzz::Choices, types::Permissions};

const TOKEN: &str = "0123456789abcdef";

pub(crate) fn request_part(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    match choices.below(4) {
        0 => body(choices.rest()),
        1 => query(choices.rest()),
        2 => field(&String::from_utf8_lossy(choices.rest())),
        _ => headers(choices.rest()),
    }
}

fn body(bytes: &[u8]) {
    if let Ok(Json(acquire)) = Json::<AcquireBody>::from_bytes(bytes) {
        let _ = acquire.requested_names();
        let _ = acquire.mode();
    }
    let _ = Json::<RenewBody>::from_bytes(bytes);
    let _ = Json::<ReleaseBody>::from_bytes(bytes);
}

fn query(bytes: &[u8]) {
    let Ok(uri) = Uri::try_from([b"/?", bytes].concat()) else { return };
    let _ = Query::<HistoryQuery>::try_from_uri(&uri);
    let _ = Query::<HolderQuery>::try_from_uri(&uri);
    let _ = Query::<ListQuery>::try_from_uri(&uri);
    let _ = Query::<TokenQuery>::try_from_uri(&uri);
    let _ = Query::<WatchQuery>::try_from_uri(&uri);
}

/// An accepted lease id or position stays the same when it is written and read again.
fn field(text: &str) {
    if let Ok(id) = parse_lease_id(text) {
        assert_eq!(parse_lease_id(&id.reveal()).ok(), Some(id));
    }
    if let Some((name, number)) = parse_position(text) {
        assert_eq!(parse_position(&format!("{number}:{name}")), Some((name, number)));
    }
}

/// Each line is the value of one header. Only a request with the token may change anything.
fn headers(bytes: &[u8]) {
    let mut headers = HeaderMap::new();
    for (name, line) in [HOST, AUTHORIZATION, ORIGIN].into_iter().zip(bytes.split(|&byte| byte == b'\n')) {
        let Ok(value) = HeaderValue::from_bytes(line) else { return };
        headers.insert(name, value);
    }

    let rules = AccessRules { token: Some(TOKEN.to_owned()), ..AccessRules::default() };
    let uri = Uri::default();
    let host = host_of(&headers, &uri);
    let check = |method| rules.check(&method, host, &headers, None, false, &Permissions::default());
    let _ = check(Method::GET);
    if check(Method::POST).is_ok() {
        assert!(headers[AUTHORIZATION].as_bytes().ends_with(TOKEN.as_bytes()));
    }
}
