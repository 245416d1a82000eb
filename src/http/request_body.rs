//! Reads the JSON body of a request. An error names the field that is wrong.

use std::{error::Error as _, fmt::Display};

use axum::{
    Json,
    body::{self, Body, HttpBody as _},
};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};

use super::Problem;
use crate::{
    runtime,
    types::limits::{HTTP_BODY_BYTES_MAX, HTTP_READ_TIMEOUT},
};

/// Reads the whole body of a request.
pub(super) async fn read_json<T: DeserializeOwned>(body: Body) -> Result<T, Problem> {
    // The announced length. Without it, the body is read up to the limit.
    if body.size_hint().lower() > HTTP_BODY_BYTES_MAX as u64 {
        return Err(Problem::too_large(HTTP_BODY_BYTES_MAX));
    }
    let bytes = runtime::timeout(HTTP_READ_TIMEOUT, body::to_bytes(body, HTTP_BODY_BYTES_MAX)).await;
    let bytes = bytes.map_err(|runtime::TimedOut| Problem::too_slow(HTTP_READ_TIMEOUT))?;
    let bytes = bytes.map_err(|_| Problem::too_large(HTTP_BODY_BYTES_MAX))?;

    // Unlike serde_json, axum puts the path of the field before the cause.
    let Json(fields) = Json::from_bytes(&bytes).map_err(|rejection| {
        let cause = rejection.source().unwrap_or(&rejection);
        Problem::invalid(format!("the body is not valid: {cause}"))
    })?;
    Ok(fields)
}

/// Reads an optional field. Many serializers write `null` for a field that the program has not set.
pub(super) fn default_if_null<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Makes the problem for a field that has the right type, but a wrong value.
pub(super) fn invalid_field<E: Display>(field: &'static str) -> impl Fn(E) -> Problem {
    move |error| Problem::invalid(format!("`{field}` is not valid: {error}"))
}
