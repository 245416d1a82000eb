//! A caller is never told that a claim is its own after that has ended. The ttl is long, so no renewal explains a result.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{LONG, Project, Server, hook::before_tool};
use crate::harness::{send_signal, wait_for};

const RESTARTED: &str =
    r#"You have lost your claim on "src/a.py": the server of leasehold that held it was stopped"#;

impl Project {
    fn lasting_server(&self, name: &str) -> Server {
        Server::start(&mut self.command(&["mcp", "--as", name, "--ttl", "1h", "--keep-place", "10m"]))
    }

    fn revoke(&self, name: &str) {
        self.agent.output(&["revoke", name, "--reason", "a test"]).assert(0, &[]);
    }
}

fn of(caller: &str, name: &str) -> Value {
    json!({ "name": name, "caller": caller, "seconds": LONG })
}

fn stop(mut server: Server, signal: Signal) {
    kill_process(Pid::from_child(&server.process), signal).unwrap();
    server.process.wait().unwrap();
}

#[test]
fn next_call_after_a_revocation_tells_of_it() {
    let project = Project::new();
    let mut ada = project.lasting_server("ada");
    for (tool, answer) in
        [("claim", "is yours"), ("wait", "is yours"), ("holder", "is free"), ("release", "no claim")]
    {
        let name = format!("task:{tool}");
        ada.call("claim", of("a", &name)).succeeds("is yours");
        // The server sees the revocation and the call at the same time.
        send_signal(Pid::from_child(&ada.process).as_raw_pid(), Signal::STOP);
        project.revoke(&name);
        let call = ada.begin(tool, of("a", &name));
        kill_process(Pid::from_child(&ada.process), Signal::CONT).unwrap();
        let text = ada.finish(call).text;
        assert!(text.starts_with("You have lost your claim") && text.contains(answer), "{text}");
        let state = project.agent.json(&["holder", &name]);
        assert!(state["revoked"] != true && state["held"] == (answer == "is yours"), "{state}");
    }
}

#[test]
fn revoked_grant_of_a_kept_place_is_not_handed_out() {
    let project = Project::new();
    let (mut ada, mut bob) = (project.lasting_server("ada"), project.lasting_server("bob"));
    for tool in ["claim", "wait"] {
        ada.on("claim", tool).succeeds("is yours");
        bob.call("wait", json!({ "name": tool, "seconds": 1 })).fails("is kept");
        project.agent.wait_for_waiters(tool, 1);
        ada.on("release", tool).succeeds("is released");
        wait_for("the grant", || bob.call("list", json!({})).text.contains("is over").then_some(()));
        project.revoke(tool);
        bob.on(tool, tool).succeeds("is yours");
        assert_eq!(project.agent.json(&["holder", tool])["revoked"], false);
        bob.on("release", tool).succeeds("is released");
    }
}

#[test]
fn revoked_claim_is_freed_without_a_call_and_the_next_edit_tells_of_it() {
    let project = Project::new();
    let mut ada = project.lasting_server("ada");
    ada.call("claim", of("session:one", "README.md")).succeeds("is yours");
    project.revoke("readme.md");
    project.wait_until_free("readme.md");
    project.wait_until_free("README.md");
    let edit = project.edit("one", "README.md");
    assert!(project.hook(&edit).stdout.contains("revoked it"));
    assert_eq!(project.hook(&edit).stdout, "");
}

#[test]
fn unconfirmed_claim_is_not_called_ones_own() {
    let project = Project::new();
    let mut ada = project.lasting_server("ada");
    ada.call("claim", of("a", "task")).succeeds("is yours");
    project.agent.signal(Signal::STOP);
    ada.call("claim", of("a", "task")).fails("it is unknown whether you still have your claim");
    project.agent.signal(Signal::CONT);
}

#[test]
fn claims_and_waits_of_an_ended_caller_are_gone_when_the_hook_returns() {
    let project = Project::new();
    let (mut ada, mut bob) = (project.lasting_server("ada"), project.lasting_server("bob"));
    let shared = |caller: &str| json!({ "name": "README.md", "shared": true, "caller": caller });
    bob.call("claim", shared("b")).succeeds("to read");
    bob.on("claim", "busy").succeeds("is yours");
    ada.call("claim", shared("session:one/sub")).succeeds("to read");
    for (caller, name) in
        [("session:one/sub", "src/"), ("session:one/as:x", "task"), ("session:one2", "other")]
    {
        ada.call("claim", of(caller, name)).succeeds("is yours");
    }
    let waiting = ada.begin("wait", of("session:one/sub", "busy"));
    ada.call("wait", json!({ "name": "busy", "caller": "session:one", "seconds": 1 })).fails("is kept");
    project.agent.wait_for_waiters("busy", 2);
    let is_held = |name: &str| project.agent.json(&["holder", name])["held"] == true;

    project
        .hook(&json!({ "session_id": "one", "agent_id": "sub", "hook_event_name": "SubagentStop" }))
        .assert(0, &[]);
    assert_eq!(["src/a.py", "task"].map(is_held), [false, true]);
    assert_eq!(project.agent.json(&["holder", "README.md"])["held_by"].as_array().unwrap().len(), 1);
    ada.finish(waiting).fails("was cancelled");
    project.agent.wait_for_waiters("busy", 1);

    project.hook(&json!({ "session_id": "one", "hook_event_name": "SessionEnd" })).assert(0, &[]);
    assert_eq!(["task", "other"].map(is_held), [false, true]);
    project.agent.wait_for_waiters("busy", 0);
    let resumed = ada.call("claim", of("session:one/as:x", "task")).succeeds("is yours");
    assert!(resumed.contains("released when your session or subagent ended"), "{resumed}");
    assert!(!bob.call("release", shared("b")).succeeds("is released").contains("lost"));
}

#[test]
fn next_server_tells_each_caller_once_what_has_ended_with_the_last_one() {
    let project = Project::new();
    for (signal, caller) in [(Signal::TERM, "session:one"), (Signal::KILL, "c1-1"), (Signal::KILL, "")] {
        let shared = json!({ "name": "src/a.py", "shared": true, "caller": caller });
        let mut old = project.server("ada");
        old.call("claim", shared).succeeds("to read");
        old.call("claim", of(caller, "done")).succeeds("is yours");
        old.call("release", of(caller, "done")).succeeds("is released");
        let has_loss =
            |server: &mut Server, caller| server.call("holder", of(caller, "x")).text.contains("lost");
        let mut new = project.server("ada");
        assert!(!has_loss(&mut new, caller), "the old server still runs");

        stop(old, signal);
        assert!(!has_loss(&mut new, "session:two") && !has_loss(&mut project.server("bob"), ""));
        new.call("holder", of(caller, "x")).succeeds(RESTARTED);
        assert!(!has_loss(&mut new, caller));
    }
}

#[test]
fn server_that_gets_a_signal_right_after_the_end_of_its_input_releases_its_claims() {
    let project = Project::new();
    // The signal must come while the release is under way.
    for micros in [0, 200, 500, 1_000, 2_000] {
        let mut server = project.lasting_server("ada");
        server.call("claim", of("a", "task")).succeeds("is yours");
        drop(server.process.stdin.take());
        std::thread::sleep(std::time::Duration::from_micros(micros));
        stop(server, Signal::TERM);
    }
    project.server("bob").call("holder", of("b", "task")).succeeds("is free");
}

#[test]
fn next_edit_tells_of_claims_that_have_ended_with_the_server() {
    let project = Project::new();
    let mut old = project.server("ada");
    for caller in ["session:claude", "session:gemini/as:sub"] {
        old.call("claim", json!({ "name": "src/a.py", "shared": true, "caller": caller }))
            .succeeds("to read");
    }
    stop(old, Signal::TERM);
    assert_eq!(project.hook(&project.edit("other", "src/a.py")).stdout, "");
    let output: Value = project.hook(&project.edit("claude", "README.md")).stdout.parse().unwrap();
    assert!(
        output["hookSpecificOutput"]["additionalContext"].as_str().unwrap().starts_with(RESTARTED),
        "{output}"
    );
    assert_eq!(project.hook(&project.edit("claude", "README.md")).stdout, "");

    let mut gemini = before_tool(&project.root, "gemini", "replace", json!({ "file_path": "src/a.py" }));
    gemini["hook_event_name"] = "BeforeTool".into();
    project.hook(&gemini).assert(2, &["refused once", RESTARTED]);
    project.hook(&gemini).assert(0, &[]);
    // That edit may have come from another subagent.
    project.server("ada").call("holder", of("session:gemini/as:sub", "x")).succeeds(RESTARTED);
}

#[test]
fn failed_call_repeats_a_name_that_looks_like_a_setting() {
    let project = Project::new();
    let mut holder = project.lasting_server("Client::join");
    holder.on("claim", "task:a").succeeds("is yours");
    project.lasting_server("bob").on("claim", "task:a").fails("Client::join");
}
