//! `run` with several names, subtrees and `--any`, and what the other commands show of it.

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    harness::{Process, json_lines, leasehold, program_path, wait_for},
    single_agent::SingleAgent,
};

/// No lease expires during a test.
const TTL: &str = "60s";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// The output of a command that succeeds.
#[track_caller]
fn text(agent: &SingleAgent, line: &str) -> String {
    let output = agent.output(&words(line));
    output.assert(0, &[]);
    output.stdout
}

#[track_caller]
fn assert_contains(text: &str, expected: &[&str]) {
    for part in expected {
        assert!(text.contains(part), "{part:?} is missing in {text}");
    }
}

fn end(run: Process) {
    run.signal(Signal::TERM);
    run.wait();
}

fn wait_started(run: &Process) {
    wait_for("the command to start", || run.stdout().contains("started").then_some(()));
}

#[test]
fn command_learns_all_names_and_subtrees_of_its_lease() {
    let agent = SingleAgent::start(TTL);
    let script = r#"echo "$LEASEHOLD_NAME|$LEASEHOLD_NAMES|$LEASEHOLD_SUBTREES""#;
    let args = ["run", "c, d", "--json", "b", "--subtree", "src/", "src/a.py", "b", "--subtree", "docs"];
    let output = agent.output(&[&args[..], &["--", "sh", "-c", script]].concat());
    assert_eq!(output.stdout, "b|b\nc, d|docs\nsrc\n", "{output:?}");
    let acquired = &json_lines(&output.stderr)[0];
    assert_eq!(
        [&acquired["name"], &acquired["names"], &acquired["subtrees"]],
        [&json!("b"), &json!(["b", "c, d"]), &json!(["docs", "src"])]
    );
    // An inner `run` replaces all of them, and knows them.
    let inner = [program_path(), "run", "x", "--", "sh", "-c", script];
    let output = agent.output(&[&words("run --subtree src --")[..], &inner].concat());
    assert_eq!((output.stdout.as_str(), output.stderr.as_str()), ("x|x|\n", ""));
}

#[test]
fn one_token_covers_the_largest_set() {
    let agent = SingleAgent::start(TTL);
    let names: Vec<String> = (1..=1024).map(|number| format!("tables/{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let _run = agent.hold("tables/0", "anna", &names[..1023]);
    let leases = json_lines(&text(&agent, "leases --json"));
    assert_eq!(leases.len(), 1024);
    assert!(leases.iter().all(|lease| lease["token"] == leases[0]["token"] && lease["set"]["size"] == 1024));
    let listed = r#"can't acquire "tables/1", "tables/2", "tables/3" and 1021 more"#;
    agent.output(&[&["run", "--no-wait"], &names[..], &["--", "true"]].concat()).assert(75, &[listed]);
    agent.output(&[&["run", "x"], &names[..], &["--", "true"]].concat()).assert(2, &["1025", "1024"]);
}

#[test]
fn subtree_excludes_the_names_below_it_and_the_subtrees_above_it() {
    let agent = SingleAgent::start(TTL);
    let _runs = [
        agent.hold("a", "anna", &words("--subtree src/lib")),
        agent.hold("b", "bert", &words("--subtree docs --shared")),
    ];
    for (request, code) in [
        ("src/lib", 75),
        ("src/lib/a.py", 75),
        ("--subtree src", 75),
        ("free a", 75),
        ("docs/a.md", 75),
        ("src src/library free", 0),
        ("b docs/a.md --shared", 0),
    ] {
        let output = agent.output(&words(&format!("run {request} --no-wait -- true")));
        assert_eq!(output.code, code, "{request}: {output:?}");
    }
}

#[test]
fn waiting_set_holds_nothing_and_reports_the_name_in_its_way() {
    let agent = SingleAgent::start(TTL);
    let (anna, bert) = (agent.hold("b", "anna", &[]), agent.hold("src/a.py", "bert", &[]));
    let set = agent.queue("a", "cleo", &words("b --subtree src"));
    let waiting = r#"waiting for "a", "b" and the subtree "src"; now for "b", held by anna since "#;
    wait_for(waiting, || set.stderr().contains(waiting).then_some(()));
    let free = r#""a" is free, but cleo waits for it in a set of 3"#;
    assert_contains(&text(&agent, "holder a"), &[free, "SET"]);
    let report = agent.json(&["holder", "src/b.py"]);
    assert_eq!(report["held"], false);
    assert_eq!(report["queue"][0]["set"], json!({ "subtree": "src", "size": 3, "any": false }));
    agent.output(&words("run a --no-wait -- true")).assert(75, &["needed first by cleo", "anna"]);
    agent.output(&words("run x b --wait 3s -- true")).assert(75, &[r#"can't acquire "x" and "b": "#]);
    end(set);

    let set = agent.queue("a", "cleo", &words("b --subtree src --json"));
    let waits_for = |name: &str| {
        wait_for(name, || {
            json_lines(&set.stderr()).last().filter(|event| event["waiting_for"] == name).map(drop)
        });
    };
    waits_for("b");
    end(anna);
    waits_for("src/a.py");
    assert_eq!(set.stdout(), "");
    end(bert);
    wait_started(&set);
}

#[test]
fn any_takes_the_first_free_name_or_the_first_that_becomes_free() {
    let agent = SingleAgent::start(TTL);
    let any = |flags: &str| {
        let line = format!("run --any gpu/2 gpu/1 gpu/0 {flags} -- printenv LEASEHOLD_NAME LEASEHOLD_NAMES");
        agent.spawn(&words(&line))
    };
    assert_eq!(any("--no-wait").wait().stdout, "gpu/2\ngpu/2\n");
    let _two = agent.hold("gpu/2", "anna", &[]);
    assert_eq!(any("--lock-delay 1s").wait().stdout, "gpu/1\ngpu/1\n");
    let (one, _zero) = (agent.hold("gpu/1", "bert", &[]), agent.hold("gpu/0", "cleo", &[]));
    any("--no-wait").wait().assert(75, &[r#"can't acquire any one of "gpu/2", "gpu/1" and "gpu/0""#]);

    let waiter = any("--json");
    agent.wait_for_waiters("gpu/0", 1);
    assert_contains(&text(&agent, "holder gpu/0"), &["any one of 3 names"]);
    end(one);
    let output = waiter.wait();
    assert_eq!((output.code, output.stdout.as_str()), (0, "gpu/1\ngpu/1\n"), "{output:?}");
    let events = json_lines(&output.stderr);
    assert_eq!(events.last(), Some(&json!({ "event": "released", "name": "gpu/1" })));
    assert_eq!(agent.json(&["holder", "gpu/0"])["waiters"], 0);
}

#[test]
fn queries_show_a_set_and_revoke_ends_all_of_it() {
    let agent = SingleAgent::start(TTL);
    let watches =
        [agent.spawn(&words("watch --current")), agent.spawn(&words("watch src/a.py --current --json"))];
    for watch in &watches {
        wait_for("the watch", || watch.stdout().contains('\n').then_some(()));
    }
    let run = agent.hold("a", "anna", &words("--subtree src"));
    let subtree = r#"(through the subtree "src", in a set of 2)"#;
    let set = json!({ "subtree": "src", "size": 2, "any": false });
    assert_contains(&text(&agent, "leases"), &[" (in a set of 2)", subtree]);
    assert_contains(&text(&agent, "holder src/a.py"), &["anna", subtree]);
    assert_contains(&text(&agent, "history src/a.py"), &["anna got it", subtree]);
    for query in ["holder src/a.py", "leases src/lib/", "history src/a.py"] {
        assert_eq!(agent.json(&words(query))["set"], set, "{query}");
    }

    let revoked = text(&agent, "revoke src/a.py --reason maintenance --wait 30s");
    assert_contains(&revoked, &["revoked: src/a.py, held by anna", "in a set of 2; the whole lease ends"]);
    run.wait().assert(76, &["maintenance", r#"the lease covered "a" and the subtree "src""#]);
    assert_eq!(text(&agent, "leases"), "no lease is held\n");

    let [lines, objects] = watches;
    wait_for("the end in the text", || (lines.stdout().matches(subtree).count() == 3).then_some(()));
    assert_contains(&lines.stdout(), &["  a  granted  anna", "  src  granted  anna", "(in a set of 2)"]);
    let changes = wait_for("the end", || Some(json_lines(&objects.stdout())).filter(|all| all.len() == 4));
    let events: Vec<&Value> = changes[1..].iter().map(|change| &change["event"]).collect();
    assert_eq!(events, ["granted", "revoked", "ended"]);
    assert!(changes[1..].iter().all(|change| change["name"] == "src/a.py" && change["set"] == set));
}

#[test]
fn transfer_refuses_a_set_with_the_reason() {
    let agent = SingleAgent::start(TTL);
    let _runs = [agent.hold("a", "anna", &["b"]), agent.queue("b", "bert", &[])];
    agent.output(&words("transfer b --to bert")).assert(1, &["each name has its own waiters"]);
    assert_eq!(agent.json(&["holder", "b"])["revoked"], false);
}

#[test]
fn flags_that_make_no_sense_for_the_names_are_refused_without_a_cluster() {
    for (request, expected) in [
        ("a b --permits 2", "permits are counted for one name"),
        ("--subtree a --lock-delay 1s", "a lock delay reserves one name"),
        ("a b --cron @daily", "--cron needs one single name"),
        ("a b --any --cron @daily", "--cron needs one single name"),
        ("a --any --subtree b", "--any can't be used with --subtree"),
        ("--subtree /", "--subtree needs a name"),
        ("--any", "no lease is given"),
        // These are accepted.
        ("a a --cron @daily", "no cluster is given"),
        ("a b --any --permits 2", "no cluster is given"),
    ] {
        let line = format!("run {request} -- true");
        Process::spawn(&mut leasehold(&words(&line))).wait().assert(2, &[expected]);
    }
}

#[test]
fn names_are_no_patterns_and_the_command_still_needs_its_dashes() {
    let agent = SingleAgent::start(TTL);
    agent.output(&words("run --subtree src/** -- true")).assert(2, &["src/**"]);
    agent.output(&words("run a echo started")).assert(2, &["COMMAND"]);
    assert_eq!(text(&agent, "run src/**,b -- printenv LEASEHOLD_NAME"), "src/**,b\n");
    assert_eq!(text(&agent, "run a -- echo b --any -- --subtree c"), "b --any -- --subtree c\n");
}
