//! Adds a value to the text of a JSON file. The order of its keys and its layout stay as they are.

use std::collections::BTreeMap;

use serde_json::{Value, json, value::RawValue};

/// Adds the value under these nested keys. If there is an array already, appends the items of the value to it.
pub(super) fn add(text: &str, keys: &[&str], value: &Value) -> Result<String, String> {
    let mut container: &RawValue = serde_json::from_str(text).map_err(|error| error.to_string())?;
    for (depth, key) in keys.iter().enumerate() {
        let Some(member) = member(container, key)? else {
            let nested =
                keys[depth + 1..].iter().rev().fold(value.clone(), |inner, key| json!({ *key: inner }));
            return Ok(insert(text, container, &format!("{}: {nested:#}", json!(key)), depth));
        };
        container = member;
    }
    match value.as_array().filter(|_| container.get().starts_with('[')) {
        Some(items) => {
            let items: Vec<String> = items.iter().map(|item| format!("{item:#}")).collect();
            Ok(insert(text, container, &items.join(",\n"), keys.len()))
        }
        None => Err(format!("{:?} has a value of another type", keys.join("."))),
    }
}

/// The member of an object.
fn member<'a>(container: &'a RawValue, key: &str) -> Result<Option<&'a RawValue>, String> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(container.get())
        .map_err(|_| format!("the value that should contain {key:?} is not an object"))?;
    Ok(members.get(key).copied())
}

fn start_of(part: &RawValue, text: &str) -> usize {
    part.get().as_ptr().addr() - text.as_ptr().addr()
}

/// Puts the item at the end of the object or array, which is a part of the text.
fn insert(text: &str, container: &RawValue, item: &str, depth: usize) -> String {
    let start = start_of(container, text);
    let (before, after) = text.split_at(start + container.get().len() - 1);
    let before = before.trim_end();
    let comma = if before.ends_with(['{', '[']) { "" } else { "," };
    let indent = "  ".repeat(depth);
    let lines: Vec<String> = item.lines().map(|line| format!("{indent}  {line}")).collect();
    format!("{before}{comma}\n{}\n{indent}{after}", lines.join("\n"))
}
