//! The spellings of the release before 0.1.0 do what they did, and the help doesn't show them.

use std::fs;

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    harness::{
        NO_EARLIER_CLUSTER, Output, Process, SHORT_TTL, free_addresses, json_lines, leasehold, wait_for,
    },
    single_agent::SingleAgent,
};

fn output(args: &[&str]) -> Output {
    Process::spawn(&mut leasehold(args)).wait()
}

#[test]
fn observer_never_votes() {
    let agent = SingleAgent::start("10s");
    let file = agent.path("leasehold.toml");
    fs::write(&file, "[agent]\nobserver = true\n").unwrap();
    let addresses: [String; 2] = free_addresses();
    let settings = [("by-flag", &["--observer"][..]), ("by-file", &["--config", file.to_str().unwrap()])];
    for ((name, setting), address) in settings.into_iter().zip(addresses) {
        let mut command =
            leasehold(&["agent", "--name", name, "--listen", &address, "--join", &agent.address]);
        command.args(setting).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(agent.path(name));
        let observer = Process::spawn(&mut command);
        wait_for("the observer", || observer.stdout().starts_with("ready ").then_some(()));
        let members = json_lines(&agent.output(&["members", "--json"]).stdout);
        let member = members.iter().find(|member| member["agent"] == name).unwrap();
        assert_eq!(member["may_vote"], false, "{member}");
        assert_eq!(member.get("heard_ms_ago"), Some(&member["last_contact_ms"]));
    }
}

#[test]
fn watch_with_present_begins_with_the_current_leases() {
    let agent = SingleAgent::start("10s");
    let _holder = agent.hold("orders", "anna", &[]);
    let file = agent.path("leasehold.toml");
    fs::write(&file, "present = true\n").unwrap();
    for setting in [&["--present"][..], &["--config", file.to_str().unwrap()]] {
        let watch = agent.spawn(&[&["watch", "--json"], setting].concat());
        let first = wait_for("the first event", || json_lines(&watch.stdout()).into_iter().next());
        assert_eq!(first["leases"][0]["agent"], "anna", "{first}");
    }
    assert_eq!(agent.output(&["watch", "--present", "--since", "1"]).code, 2);
}

#[test]
fn file_with_both_names_of_a_flag_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("leasehold.toml");
    fs::write(&file, "[agent]\nlearner-only = false\nobserver = true\n").unwrap();
    let output = output(&["agent", "--config", file.to_str().unwrap()]);
    let message = "line 3: observer is another name for learner-only";
    assert!(output.code == 2 && output.stderr.contains(message), "{output:?}");
}

/// A value that is too small shows which quota was set.
#[test]
fn quotas_for_answers_are_those_for_responses() {
    let [address] = free_addresses();
    for suffix in ["bytes", "bytes_per_peer"] {
        let quota = format!("answer_{suffix}=1");
        let output =
            output(&["agent", "--name", "a", "--listen", &address, "--founder", &address, "--quota", &quota]);
        let mut words = output.stderr.split(|c: char| !c.is_alphanumeric() && c != '_');
        let is_named = words.any(|word| word == format!("response_{suffix}"));
        assert!(output.code == 2 && is_named && !output.stderr.contains("unknown"), "{output:?}");
    }
}

#[test]
fn json_has_closed_and_heir() {
    let agent = SingleAgent::start("10s");
    let watch = agent.spawn(&["watch", "--json", "--since", "0"]);
    let _anna = agent.hold("orders", "anna", &[]);
    let bert = agent.queue("orders", "bert", &["--lock-delay", "1h", "--ttl", SHORT_TTL]);
    assert_eq!(agent.output(&["transfer", "orders", "--to", "bert", "--wait", "30s"]).code, 0);
    let revoked = wait_for("the revocation", || {
        json_lines(&watch.stdout()).into_iter().find(|change| change["event"] == "revoked")
    });
    assert_eq!(revoked["heir"], "bert");
    bert.kill();
    let closed = wait_for("the lock delay", || {
        Some(agent.json(&["holder", "orders"])["closed"].take()).filter(Value::is_object)
    });
    assert_eq!((&closed["agent"], &closed["delay_ms"]), (&"bert".into(), &3_600_000.into()));
}

#[test]
fn danger_surveys_and_recovers() {
    let [address] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let data = data.to_str().unwrap();
    let args = ["agent", "--name", "a", "--listen", &address, "--founder", &address, "--data-dir", data];
    let agent = Process::spawn(leasehold(&args).args(NO_EARLIER_CLUSTER));
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    agent.signal(Signal::TERM);
    agent.wait();

    let danger = |args: &[&str]| {
        let output = output(&[&["danger"], args, &["--data-dir", data, "--json"]].concat());
        assert_eq!(output.code, 0, "{output:?}");
        json_lines(&output.stdout).remove(0)
    };
    let survey = danger(&["survey"]);
    let recovered =
        danger(&["recover", "--holders-gone", "--yes", "--cluster", survey["cluster"].as_str().unwrap()]);
    assert_eq!(recovered["generation"], 1);
    assert!(fs::metadata(recovered["kept"].as_str().unwrap()).unwrap().is_dir());
}

#[test]
fn demo_runs() {
    let output = output(&["demo"]);
    assert!(output.code == 0 && output.stdout.contains("at no time did both"), "{output:?}");
}

#[test]
fn aliases_have_man_pages_but_are_not_in_the_help() {
    for command in ["danger", "demo"] {
        assert_eq!(output(&["man", command]).code, 0, "{command}");
    }
    for (args, alias) in [
        (&["--help"][..], "danger"),
        (&["--help"], "  demo"),
        (&["agent", "--help"], "observer"),
        (&["watch", "--help"], "--present"),
    ] {
        assert!(!output(args).stdout.contains(alias), "{alias}");
    }
}
