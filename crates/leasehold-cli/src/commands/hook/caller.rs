//! The name that a conversation or subagent has as a caller of the server.

use serde_json::{Map, Value};

use super::input::Input;
use crate::commands::claims::{
    digest::digest,
    party::{CALLER_START, Caller, GIVEN_NAME_MARK, NEW_CALLER, is_caller_char},
};

/// How much of an id is used. Two of them fit into the name of a caller.
const ID_CHARS_MAX: usize = 44;

impl Input {
    /// The name that the ids of the session and the subagent give.
    pub(super) fn caller(&self) -> Option<String> {
        let shorten = |id: &String| {
            let id: String = id.chars().filter(|c| is_caller_char(*c) && *c != '/').collect();
            id[id.len().saturating_sub(ID_CHARS_MAX)..].to_owned()
        };
        let session = self.session().map(shorten).filter(|id| !id.is_empty())?;
        let subagent = self.agent_id.as_ref().map(shorten).filter(|id| !id.is_empty());
        Some(format!("{CALLER_START}{session}{}", subagent.map(|id| format!("/{id}")).unwrap_or_default()))
    }

    /// Whether an edit may come from this caller. It doesn't contain the name that the model has given itself.
    pub(super) fn may_come_from(&self, caller: &Caller) -> bool {
        let rest = self.caller().zip(caller.as_ref()).and_then(|(own, name)| name.strip_prefix(&own));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(GIVEN_NAME_MARK))
    }

    /// The arguments of a tool of the server, with `caller`. `None` if the input has no session.
    pub(super) fn arguments_with_caller(&self, tool: &str) -> Option<Map<String, Value>> {
        let own = self.caller()?;
        let mut arguments = self.tool_input.as_object().cloned().unwrap_or_default();
        let caller = match arguments.get("caller").and_then(Value::as_str).unwrap_or_default() {
            // An agent may release for a subagent that has ended.
            given if tool == "release" && given.starts_with(CALLER_START) => given.to_owned(),
            given if given.is_empty() || own.contains('/') => own,
            NEW_CALLER if self.format().identifies_subagents => own,
            given => match given.strip_prefix(&own).and_then(|rest| rest.strip_prefix(GIVEN_NAME_MARK)) {
                Some(name) => with_given_name(&own, name),
                None if given.starts_with(CALLER_START) => own,
                None => with_given_name(&own, given),
            },
        };
        arguments.insert("caller".to_owned(), caller.into());
        Some(arguments)
    }
}

/// Different names stay different, whatever their length and characters.
fn with_given_name(session: &str, name: &str) -> String {
    let is_usable = name.len() <= ID_CHARS_MAX && name.chars().all(is_caller_char);
    format!("{session}{GIVEN_NAME_MARK}{}", if is_usable { name.to_owned() } else { digest(name) })
}
