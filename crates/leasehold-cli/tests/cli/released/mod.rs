//! What the last release accepts and prints, and what every release has stored. An entry of a list may go only if the
//! manual of the last release doesn't show it, or the changelog has its upgrade step. Recorded data never goes.

mod authority;
pub(crate) mod data_directory;
mod end_of_log;
mod exit_codes;
mod flags;
mod http;
mod json;
mod local_cluster;
#[cfg(feature = "mcp")]
mod mcp;
mod recording;
mod stopped_cluster;

use serde_json::Value;

const LEASE: &str = "name held? agent node token since ttl_ms# mode permits- holders# waiters# revoked? metadata set- waiter_ahead-";
const NAME: &str = "name held? holders# waiters# held_by[] queue[] lock_delay- last_run-";
const WAITER: &str = "position# agent node mode permits- ttl_ms# name queued_at# metadata set-";
const MEMBER: &str =
    "agent node address role may_vote? last_contact_ms- log_index# behind# stalled_ms- problem-";
const STATUS: &str = "address agent node cluster version format_version# role term# leader has_quorum? applied# \
                      behind# leases# waiters# memory_used# memory_budget# durable? stopped- ttl_ms# \
                      survives_zone_loss- warnings[]";
const PAST_EVENT: &str = "event time name agent index- seen_by- set-";
const SET: &str = "size# subtree- any?";

/// Asserts that an object has at least these keys.
///
/// | written as | the value is |
/// | --- | --- |
/// | `key` | a string |
/// | `key=text` | this string |
/// | `key#`, `key?`, `key[]` | a number, a boolean, a list |
/// | `key-` | anything, such as `null` |
#[track_caller]
fn assert_keys(object: &Value, keys: &str) {
    for word in keys.split_whitespace() {
        let (key, kind) = word.split_at(word.find(['=', '#', '?', '[', '-']).unwrap_or(word.len()));
        let is_right = object.get(key).is_some_and(|value| match kind {
            "" => value.is_string(),
            "#" => value.is_number(),
            "?" => value.is_boolean(),
            "[]" => value.is_array(),
            "-" => true,
            text => value == &text[1..],
        });
        assert!(is_right, "{word} is missing in {object}");
    }
}
