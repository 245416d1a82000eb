//! What a claim covers, and whose it is.

use std::{fs, process::Command};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{LONG, Project, Server, create_checkout};
use crate::harness::{NO_EARLIER_CLUSTER, Process, free_addresses, leasehold, wait_for};

#[test]
fn every_tool_resolves_every_spelling() {
    let project = Project::new();
    let (mut ada, mut bob) = (project.server("ada"), project.server("bob"));
    let absolute = project.root.join("src/a.py");
    for spelling in ["./src/a.py", absolute.to_str().unwrap(), r"SRC\A.PY", "src/a.py:10-20"] {
        ada.on("claim", "src/a.py").succeeds(r#""src/a.py" is yours"#);
        bob.on("claim", spelling).fails(r#""src/a.py" is claimed by ada for "work""#);
        bob.on("holder", spelling).succeeds("claimed by ada");
        bob.call("list", json!({ "start": spelling })).succeeds("claimed by ada");
        let uri = format!("leasehold://claims/{spelling}");
        let state = &bob.ask("resources/read", json!({ "uri": uri }))["result"]["contents"][0]["text"];
        assert_eq!(state.as_str().unwrap().parse::<Value>().unwrap()["agent"], "ada");
        ada.on("claim", spelling).fails("already claimed");
        ada.on("hand_over", spelling).fails("No agent waits for it");
        ada.on("release", spelling).succeeds("is released");
    }
    for tool in ["claim", "wait", "release", "hand_over", "holder"] {
        bob.on(tool, "src/*.py").fails("is a pattern");
    }
    bob.call("list", json!({ "start": "src/*.py" })).fails("is a pattern");
    for folder in ["new", "pkg.v2"] {
        bob.on("claim", folder).succeeds("For a new folder, end its name with a slash");
    }
    bob.on("claim", "jobs/*.daily").succeeds("matches no file");
    bob.call("claim", json!({ "name": "x", "files": ["y"] })).succeeds(r#"no argument "files""#);
    bob.call("claim", json!({})).fails("No name is given");
}

#[test]
fn task_is_claimed_by_its_url() {
    const TASK: &str = "https://tracker.invalid/app/issues/APP-12";
    let project = Project::new();
    let (mut ada, mut bob) = (project.server("ada"), project.server("bob"));
    let answer = ada.call("claim", json!({ "names": [TASK, "src/a.py"] })).text;
    assert_eq!(
        answer,
        format!(r#""{TASK}", "src/a.py" are yours. Release them as soon as you have finished."#)
    );
    bob.on("claim", &format!("{TASK}/")).fails("claimed by ada");
    bob.on("holder", TASK).succeeds("claimed by ada");
    bob.call("list", json!({ "start": "https://tracker.invalid/" })).succeeds("claimed by ada");
    bob.call("claim", json!({ "any_of": [TASK, format!("{TASK}3")] })).succeeds(r#"APP-123" is yours"#);
    ada.on("release", TASK).succeeds("is released");
    bob.on("claim", TASK).succeeds("is yours");
}

#[test]
fn claim_excludes_the_name_that_other_programs_take() {
    let project = Project::new();
    let mut ada = project.server("ada");
    let run = project.agent.hold("README.md", "script", &[]);
    ada.on("claim", "readme.md").fails(r#""README.md" is claimed by script"#);
    ada.call("claim", json!({ "any_of": ["README.md", "src/a.py"] })).succeeds(r#""src/a.py" is yours"#);
    run.signal(Signal::TERM);
    ada.call("wait", json!({ "name": "./readme.md", "seconds": LONG })).succeeds("is yours");
    assert_eq!(project.agent.json(&["holder", "README.md"])["metadata"], "work");
    let list = ada.call("list", json!({})).succeeds(r#""README.md": claimed by you"#);
    assert_eq!(list.lines().count(), 2, "{list}");

    // The other name of the file ends, too, without another call.
    project.agent.output(&["revoke", "readme.md", "--reason", "a test"]).assert(0, &[]);
    project.wait_until_free("README.md");
}

#[test]
fn server_in_a_subfolder_protects_its_files_and_lists_them_once() {
    let project = Project::new();
    let mut ada =
        Server::start(project.command(&["mcp", "--as", "ada"]).current_dir(project.root.join("src")));
    ada.on("claim", "new.py").succeeds("is yours");
    project.server("bob").on("claim", "src/new.py").fails("claimed by ada");
    let list = ada.call("list", json!({})).succeeds(r#""new.py": claimed by you"#);
    assert_eq!(list.lines().count(), 1, "{list}");
}

#[test]
fn name_that_may_mean_two_files_needs_both() {
    let project = Project::new();
    let mut ada =
        Server::start(project.command(&["mcp", "--as", "ada"]).current_dir(project.root.join("docs")));
    let mut bob = project.server("bob");
    let absolute = project.root.join("NEW.md");
    ada.on("claim", absolute.to_str().unwrap()).succeeds("is yours");
    bob.on("claim", "docs/NEW.md").succeeds("is yours");
    ada.on("claim", "NEW.md").fails("claimed by bob");
    ada.call("claim", json!({ "names": [absolute, "NEW.md"] })).fails("claimed by bob");
    bob.on("release", "docs/NEW.md").succeeds("is released");
    ada.on("claim", "NEW.md").succeeds("is yours");
    ada.on("claim", "NEW.md").fails("already claimed");
    bob.on("claim", "docs/NEW.md").fails("claimed by ada");

    ada.on("claim", "Dockerfile").succeeds("is yours");
    bob.on("claim", "docs/Dockerfile").fails("claimed by ada");
}

#[test]
fn several_files_and_folders_are_claimed_together_or_not_at_all() {
    let project = Project::new();
    let (mut ada, mut bob) = (project.server("ada"), project.server("bob"));
    ada.call("claim", json!({ "names": ["src", "README.md"] })).succeeds(r#""src/", "README.md" are yours"#);
    bob.call("claim", json!({ "names": ["docs/", "SRC/new/c.py"] }))
        .fails(r#"is in "src/", which is claimed by ada"#);
    bob.on("holder", "docs/guide.md").succeeds("is free");
    bob.call("list", json!({ "start": "src/new" })).succeeds(r#""src/": claimed by ada"#);
    bob.on("claim", "docs/guide.md").succeeds("is yours");
    ada.on("claim", "docs/**").fails(r#""docs/guide.md" is claimed by bob"#);
    ada.on("holder", "docs").succeeds("claimed by bob");

    let many =
        |count: usize| json!({ "names": (0..count).map(|n| format!("Gen/File{n}.py")).collect::<Value>() });
    bob.call("claim", many(257)).fails("at most 256");
    bob.call("claim", many(256)).succeeds("246 more are yours");
    ada.on("claim", "gen/file255.py").fails("claimed by bob");
    ada.on("holder", "gen").succeeds("claimed by bob");
}

#[test]
fn readers_share_a_claim_and_workers_take_any_one() {
    let project = Project::new();
    let (mut ada, mut bob) = (project.server("ada"), project.server("bob"));
    ada.call("claim", json!({ "name": "src/", "shared": true })).succeeds("to read");
    bob.call("claim", json!({ "name": "src/a.py", "shared": true })).succeeds("to read");
    bob.on("claim", "src/b.py").fails("claimed for reading by ada");
    bob.on("claim", "src/a.py").fails("only for reading");

    let any = |caller: &str| json!({ "any_of": ["DB-2", "DB-1"], "caller": caller, "seconds": LONG });
    ada.call("wait", any("a")).succeeds(r#""DB-2" is yours"#);
    ada.call("wait", any("b")).succeeds(r#""DB-1" is yours"#);
    bob.call("claim", any("c")).fails(r#""DB-1" is claimed by ada (caller "b")"#);
    let waiting = bob.begin("wait", any("c"));
    project.agent.wait_for_waiters("db-1", 1);
    ada.call("release", json!({ "name": "DB-1", "caller": "b" })).succeeds("is released");
    bob.finish(waiting).succeeds(r#""DB-1" is yours"#);
    bob.call("claim", json!({ "any_of": ["docs", "x"] })).fails("is a folder");
    bob.call("claim", json!({ "any_of": ["x"], "name": "y" })).fails("can't be combined");
}

#[test]
fn claim_grows_and_shrinks_only_if_no_other_agent_gets_in_between() {
    let project = Project::new();
    let (mut ada, mut bob) = (project.server("ada"), project.server("bob"));
    ada.call("claim", json!({ "names": ["src/a.py", "README.md"] })).succeeds("are yours");
    bob.on("claim", "src/b.py").succeeds("is yours");
    ada.on("claim", "src/").fails(r#"You still have "src/a.py", "README.md""#);
    bob.on("release", "src/b.py").succeeds("is released");
    ada.on("claim", "src/").succeeds("It replaces your claim");
    ada.on("claim", "src/b.py").fails(r#"already claimed "src/b.py" with "src/""#);
    ada.on("release", "src/b.py").fails(r#"a part of your claim on "src/""#);

    let waiting = bob.begin("wait", json!({ "name": "README.md", "seconds": LONG }));
    project.agent.wait_for_waiters("readme.md", 1);
    ada.on("release", "src/").fails("bob waits for");
    ada.on("holder", "README.md").succeeds("claimed by you");
    ada.on("release", "README.md").succeeds(r#""README.md" is released"#);
    bob.finish(waiting).succeeds("is yours");
    bob.on("claim", "src/a.py").fails("claimed by ada");
    ada.on("release", "src").succeeds("is released");
    bob.on("claim", "src/a.py").succeeds("is yours");
}

#[test]
fn file_goes_to_the_chosen_waiter_and_folder_to_the_first() {
    let project = Project::new();
    let [mut ada, mut bob, mut eve] = ["ada", "bob", "eve"].map(|name| project.server(name));
    ada.on("claim", "README.md").succeeds("is yours");
    ada.on("claim", "src").succeeds("is yours");
    let mut calls = Vec::new();
    for (count, server) in (1..).zip([&mut bob, &mut eve]) {
        calls.push(
            ["README.md", "src/"].map(|name| server.begin("wait", json!({ "name": name, "seconds": LONG }))),
        );
        project.agent.wait_for_waiters("readme.md", count);
        project.agent.wait_for_waiters("src", count);
    }
    ada.call("hand_over", json!({ "name": "src", "to": "eve" })).fails("bob has waited longer than eve");
    ada.call("hand_over", json!({ "name": "README.md", "to": "eve" })).succeeds("belongs to eve now");
    eve.finish(calls[1][0]).succeeds("is yours");
    ada.on("hand_over", "src").succeeds("bob is first in the queue");
    bob.finish(calls[0][1]).succeeds("is yours");
}

#[test]
fn callers_of_one_server_are_told_apart() {
    let project = Project::new();
    let mut server = project.server("ada");
    let answer =
        server.call("claim", json!({ "name": "src/a.py", "caller": "new" })).succeeds("Your `caller` is");
    let first = answer.rsplit('"').nth(1).unwrap();
    let as_caller = |caller: &str| json!({ "name": "src/a.py", "caller": caller });
    server.call("claim", as_caller("new")).fails(&format!("claimed by ada (caller {first:?}) for \"work\","));
    server.call("release", as_caller("other")).fails("You have no claim");
    server.on("release", "src/a.py").fails("You have no claim");
    server.call("claim", as_caller(first)).succeeds("already claimed");
    server.call("claim", as_caller("two words")).fails("`caller` must be");

    project.agent.output(&["revoke", "src/a.py", "--reason", "a test"]).assert(0, &[]);
    project.wait_until_free("src/a.py");
    assert!(!server.call("holder", as_caller("other")).succeeds("is free").contains("lost"));
    server.call("holder", as_caller(first)).succeeds("You have lost your claim");
}

#[test]
fn own_lost_claim_is_released_when_its_caller_claims_again() {
    let project = Project::new();
    let mut ada = Server::start(&mut project.command(&["mcp", "--as", "ada", "--ttl", "4s"]));
    ada.on("claim", "README.md").succeeds("is yours");
    // A leader that was stalled extends all leases.
    project.agent.signal(Signal::STOP);
    wait_for("the loss", || ada.on("release", "other").text.contains("You have lost").then_some(()));
    project.agent.signal(Signal::CONT);
    ada.on("claim", "README.md").succeeds("is yours");
}

#[test]
fn tools_have_annotations_and_an_unknown_one_is_an_error_of_the_protocol() {
    let project = Project::new();
    let mut ada = project.server("ada");
    let list = ada.ask("tools/list", json!({}));
    let tools = list["result"]["tools"].as_array().unwrap();
    assert_eq!(tools.len(), 6);
    for tool in tools {
        let hints = ["readOnlyHint", "destructiveHint", "openWorldHint"]
            .map(|hint| tool["annotations"][hint].as_bool());
        let only_reads = tool["name"] == "holder" || tool["name"] == "list";
        assert_eq!(hints, [Some(only_reads), Some(false), Some(false)], "{tool}");
        assert!(tool["inputSchema"]["properties"]["caller"].is_object(), "{tool}");
    }
    let error = &ada.ask("tools/call", json!({ "name": "lock" }))["error"];
    assert_eq!((&error["code"], &error["message"]), (&json!(-32602), &json!("Unknown tool: lock")));
}

#[test]
fn claim_fails_if_the_permissions_allow_only_a_part_of_it() {
    let dir = tempfile::tempdir().unwrap();
    create_checkout(dir.path());
    fs::write(dir.path().join("permissions.toml"), "[client.ada]\nacquire = [\"README.md\", \"docs\"]\n")
        .unwrap();
    let print = |command: &mut Command| Process::spawn(command).wait().stdout.trim().to_owned();
    let secret = print(&mut leasehold(&["secret"]));
    let [address] = free_addresses();
    let mut agent = leasehold(&[
        "agent",
        "--name",
        "a",
        "--listen",
        &address,
        "--founder",
        &address,
        "--data-dir",
        "data",
    ]);
    agent.args(["--permissions", "permissions.toml"]).args(NO_EARLIER_CLUSTER);
    let agent = Process::spawn(agent.current_dir(dir.path()).env("LEASEHOLD_SECRET", &secret));
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    let ticket = print(
        leasehold(&["ticket", "ada", "--role", "client", "--connect", &address])
            .env("LEASEHOLD_SECRET", &secret),
    );

    let mut ada = Server::start(leasehold(&["mcp"]).current_dir(dir.path()).env("LEASEHOLD_TICKET", ticket));
    for name in ["README.md", "docs"] {
        ada.on("claim", name).fails("permi");
    }
    ada.on("claim", "docs/**").fails("Claim one file at a time");
}
