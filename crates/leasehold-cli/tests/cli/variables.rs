//! Environment variables: every flag of an agent has one, and mistakes in them are named.

use std::fs;

use crate::{
    harness::{Output, Process, default_secret, free_addresses, json_lines, leasehold},
    replicas::{first_line, new_secret, output, printed, ready},
    single_agent::SingleAgent,
};

#[test]
fn flag_precedes_a_variable_and_that_the_file_also_if_they_exclude_each_other() {
    let ([address, dead, http], dir) = (free_addresses(), tempfile::tempdir().unwrap());
    fs::write(dir.path().join("token"), "0123456789abcdef").unwrap();
    let config =
        format!("name = \"file\"\njoin = {dead:?}\nlearner-only = true\nttl = \"3s\"\nhttp = {http:?}");
    fs::write(dir.path().join("agent.toml"), config).unwrap();
    let start = |flags: &[&str], variables: &[(&str, &str)]| {
        let mut agent = leasehold(&[&["agent"], flags].concat());
        let common = [
            ("CONFIG", "agent.toml"),
            ("AGENT_NAME", "variable"),
            ("LISTEN", &address),
            ("LEARNER_ONLY", "off\r"),
            ("HTTP_TOKEN_FILE", "token"),
            ("DANGER_HOLDERS_GONE", "true"),
            ("LOG_FORMAT", "json"),
            // These are meant for other commands.
            ("CONNECT", &dead),
            ("NAME", "orders"),
        ];
        agent.envs(common.iter().chain(variables).map(|(name, value)| (format!("LEASEHOLD_{name}"), value)));
        Process::spawn(agent.current_dir(dir.path()))
    };
    let mut agent = start(&[], &[("FOUNDER", &address), ("DATA_DIR", "one"), ("DATADIR", "x")]);
    assert_eq!([ready(&mut agent, "agent"), ready(&mut agent, "storage")], ["variable", "disk"]);
    assert!(
        printed(&mut leasehold(&["status", "--json", "--connect", &address])).contains("\"ttl_ms\":3000")
    );
    let log: Vec<String> = json_lines(&agent.stderr()).iter().map(ToString::to_string).collect();
    let warnings: Vec<&String> = log.iter().filter(|line| line.contains("is unknown")).collect();
    assert!(warnings.len() == 1 && warnings[0].contains("did you mean LEASEHOLD_DATA_DIR?"), "{log:?}");
    agent.kill();

    let flags = ["--name", "flag", "--founder", &address, "--data-dir", "two", "--ttl", "2s"];
    let mut agent =
        start(&flags, &[("DISCOVER", &dead), ("EXPECT", "3"), ("TTL", "soon"), ("LEARNER_ONLY", "")]);
    assert!(first_line(&mut agent).starts_with("ready agent=flag "));
}

#[test]
fn every_flag_of_an_agent_has_a_variable_that_gets_no_warning() {
    let help = printed(&mut leasehold(&["agent", "--help"])) + &printed(&mut leasehold(&["run", "--help"]));
    let words = help.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let variables: Vec<&str> = words.filter(|word| word.starts_with("LEASEHOLD_")).collect();
    let agent_flags = help.lines().take_while(|line| !line.contains("--help"));
    let flags: Vec<&str> =
        agent_flags.filter_map(|line| line.strip_prefix("      --")?.split(' ').next()).collect();
    assert!(flags.len() > 25, "{flags:?}");
    let manual =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../src/environment/mod.rs")).unwrap();
    for flag in flags {
        let name = if flag == "name" { "agent-name" } else { flag };
        let variable = format!("LEASEHOLD_{}", name.to_uppercase().replace('-', "_"));
        assert!(variables.contains(&&*variable) && manual.contains(&format!("`{variable}`")), "{variable}");
    }
    let output = output(leasehold(&["man"]).envs(variables.iter().map(|name| (name, "1"))));
    assert_eq!((output.code, &*output.stderr), (0, ""));
}

#[test]
fn wrong_variable_is_named() {
    let fail = |command: &str, variables: &[(&str, &str)], expected: &[&str]| {
        let variables = variables.iter().map(|(name, value)| (format!("LEASEHOLD_{name}"), value));
        output(leasehold(&[command]).envs(variables)).assert(2, expected);
    };
    let [address] = free_addresses();
    fail("agent", &[("TTL_MAX", "10")], &["LEASEHOLD_TTL_MAX can't be \"10\"", "no unit"]);
    fail("agent", &[("EXPECT", "three")], &["LEASEHOLD_EXPECT can't be \"three\""]);
    fail("agent", &[("PROFILE", "lan")], &["LEASEHOLD_PROFILE", "fast-lan"]);
    fail("agent", &[("LEAVE_ON_STOP", "perhaps")], &["LEASEHOLD_LEAVE_ON_STOP", "true or false"]);
    fail("agent", &[("DISCOVER", &address), ("JOIN", &address)], &["LEASEHOLD_DISCOVER and LEASEHOLD_JOIN"]);
    fail("agent", &[("EXPECT", "3")], &["--discover"]);
    fail("agent", &[("DISCOVER", &address), ("EXPECT", "0\r")], &["--expect"]);
    fail("agent", &[("DISCOVER", &address), ("TTL_MAX", "2s"), ("TTL", "3s")], &["--ttl-max"]);
    fail(
        "agent",
        &[("LOCAL", "1"), ("DISCOVER", &address)],
        &["LEASEHOLD_LOCAL", "LEASEHOLD_DISCOVER is set"],
    );
    fail("status", &[("LOCAL", "1"), ("CONNECT", &address)], &["LEASEHOLD_CONNECT and LEASEHOLD_LOCAL"]);
    fail("status", &[("LOCAL", "1"), ("TICKET", "x")], &["LEASEHOLD_LOCAL", "LEASEHOLD_TICKET is set"]);
    fail(
        "status",
        &[("LOCAL", "1"), ("DISCOVER", &address)],
        &["LEASEHOLD_LOCAL", "LEASEHOLD_DISCOVER is set"],
    );
    // `docker run --env-file` keeps quotes.
    fail("status", &[("LAN", "\"false\""), ("CONNECT", &address)], &["LEASEHOLD_LAN can't be", "the quotes"]);
    fail("status", &[("LOCAL", "'0'"), ("CONNECT", &address)], &["LEASEHOLD_LOCAL can't be", "the quotes"]);
    fail("status", &[("LOCAL", "never"), ("CONNECT", &address)], &["LEASEHOLD_LOCAL can't be \"never\""]);
    fail("agent", &[("DISCOVER", &address), ("JOIN", "\"\"")], &["LEASEHOLD_JOIN is not empty"]);
    // The cluster of this machine is never a fallback.
    fail(
        "status",
        &[("LOCAL", "0"), ("CONECT", &address)],
        &["did you mean LEASEHOLD_CONNECT?", "--connect"],
    );
}

#[test]
fn mistake_switches_no_protection_off() {
    let ([address], dir) = (free_addresses(), tempfile::tempdir().unwrap());
    fs::write(dir.path().join("no-members.toml"), "members = []").unwrap();
    fs::write(dir.path().join("agent.toml"), "zone = \"a\"\ncluster-name = \"app\"").unwrap();
    let agent = |flags: &[&str], misspelt: &[&str]| {
        let mut agent = leasehold(&["agent", "--discover", &address, "--expect", "1", "--ttl-max", "2s"]);
        agent.args(flags).current_dir(dir.path());
        agent.envs(misspelt.iter().map(|name| (format!("LEASEHOLD_{name}"), "x")));
        Process::spawn(&mut agent)
    };

    for flags in [&[][..], &["--config", "agent.toml"]] {
        agent(flags, &["PERMISSION"]).wait().assert(2, &["without LEASEHOLD_PERMISSIONS"]);
    }
    agent(&["--permissions", "no-members.toml"], &[]).wait().assert(2, &["`members` is empty"]);

    // A flag and the file give these settings, so nothing is missing.
    let mut started = agent(&["--data-dir", "data", "--config", "agent.toml"], &["DATADIR", "CLUSTERNAME"]);
    assert_eq!(ready(&mut started, "storage"), "disk");
}

/// Each of these ends before mDNS begins. `.ci/lan` tests the rest.
#[test]
fn lan_needs_tls_and_no_other_cluster() {
    let fail = |args: &str, variables: &[(&str, &str)], expected: &[&str]| {
        let variables = variables.iter().map(|(name, value)| (format!("LEASEHOLD_{name}"), value));
        output(leasehold(&Vec::from_iter(args.split(' '))).envs(variables)).assert(2, expected);
    };
    let (secret, needs_tls) = (new_secret(), ["the LAN needs TLS", "LEASEHOLD_SECRET"]);
    fail("agent --lan", &[], &needs_tls);
    fail("run job --lan -- true", &[], &needs_tls);
    fail("status", &[("LAN", "true")], &needs_tls);
    fail("agent --lan --danger-plaintext", &[("SECRET", &secret)], &needs_tls);
    fail("agent --lan --expect 3", &[("SECRET", &secret)], &["mDNS", "leasehold init --lan"]);
    fail("status", &[("LAN", "true"), ("LOCAL", "true")], &["LEASEHOLD_LAN and LEASEHOLD_LOCAL"]);
    let agent = SingleAgent::start("10s");
    let mut status = leasehold(&["status", "--connect", &agent.address]);
    assert!(printed(status.env("LEASEHOLD_LAN", "true")).contains(&agent.address));
}

#[test]
fn unknown_variable_is_a_note_among_the_events_of_run() {
    let agent = SingleAgent::start("10s");
    let mut run = leasehold(&["run", "orders", "--json", "--connect", &agent.address, "--", "true"]);
    let output = output(run.env("LEASEHOLD_SECRTE", "hunter2").env("LEASEHOLD_LOCAL", "true"));
    let note = &json_lines(&output.stderr)[0];
    assert!(note["detail"].as_str().unwrap().contains("did you mean LEASEHOLD_SECRET?"), "{output:?}");
    assert!(output.code == 0 && !output.stderr.contains("hunter2"), "{output:?}");
    assert!(
        agent.output(&["history", "orders"]).stdout.contains("released"),
        "--connect didn't precede the variable"
    );
}

/// Otherwise each host would run the job under a lease of its own.
#[test]
fn variable_of_the_replicas_precedes_local_in_the_file() {
    let agent = SingleAgent::start("10s");
    fs::write(agent.path("config.toml"), "local = true").unwrap();
    let mut status = leasehold(&["status", "--config"]);
    status.arg(agent.path("config.toml")).env("LEASEHOLD_LOCAL_DIR", agent.path("local"));
    status.env("LEASEHOLD_SECRET", default_secret());
    assert!(printed(status.env("LEASEHOLD_DISCOVER", &agent.address)).contains(&agent.address));
}

/// Runs a command with `LEASEHOLD_LOCAL=true`, in a folder that has this `config.toml`.
fn beside_local_variable(agent: &SingleAgent, config: &str, args: &str) -> Output {
    fs::write(agent.path("config.toml"), config).unwrap();
    fs::write(agent.path("secret"), default_secret()).unwrap();
    let mut command = leasehold(&Vec::from_iter(args.split(' ')));
    command.env("LEASEHOLD_LOCAL", "true").env("LEASEHOLD_LOCAL_DIR", agent.path("local"));
    output(command.current_dir(agent.path("")))
}

#[test]
fn local_variable_is_refused_beside_a_setting_of_a_cluster_from_any_source() {
    let agent = SingleAgent::start("10s");
    let connect = format!("connect = [{:?}]", agent.address);
    for (config, args, named) in [
        (&*connect, "run job --config config.toml -- true", "`connect` in \"config.toml\""),
        (&connect, "status --config config.toml", "`connect`"),
        ("[run]\nlan = true", "run job --config config.toml -- true", "`lan`"),
        ("ticket-file = 'ticket'", "status --config config.toml", "`ticket-file`"),
        ("secret-file = 'secret'", "status --config config.toml", "`secret-file`"),
        ("discover = '127.0.0.1:1'", "status --config config.toml", "`discover`"),
        ("[agent]\ndiscover = '127.0.0.1:1'", "agent --config config.toml", "`discover`"),
        ("", "status --secret-file secret", "--secret-file"),
        ("", "status --cluster-name shop", "--cluster-name"),
    ] {
        beside_local_variable(&agent, config, args).assert(2, &["unset LEASEHOLD_LOCAL", named]);
        assert!(!agent.path("local").exists(), "{args} has started the local cluster");
    }
}

#[test]
fn local_variable_yields_to_a_flag_that_names_the_cluster_and_accepts_other_settings() {
    let agent = SingleAgent::start("10s");
    let of_cluster = format!("connect = [{:?}]\nsecret-file = 'secret'", agent.address);
    for (config, flags, is_local) in [
        (&*of_cluster, &*format!(" --connect {}", agent.address), false),
        (&of_cluster, " --local", true),
        ("lan = false\n[run]\nttl = '5s'", "", true),
    ] {
        let output =
            beside_local_variable(&agent, config, &format!("status --json --config config.toml{flags}"));
        assert_eq!(output.code, 0, "{output:?}");
        assert_eq!(json_lines(&output.stdout)[0]["address"] != agent.address, is_local, "{flags}");
    }
}
