//! Help, man pages and shell completions; and every example in them works.

use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt as _, path::Path};

use rustix::process::Signal;

use crate::{
    harness::{
        LONG_TTL, NO_EARLIER_CLUSTER, Process, command, free_addresses, json_lines, leasehold, program_path,
        report_skipped, wait_for,
    },
    single_agent::SingleAgent,
};

/// The DNS name of the agents in all examples.
const EXAMPLE_ADDRESS: &str = "app:7100";

fn text(args: &[&str]) -> String {
    let output = Process::spawn(&mut leasehold(args)).wait();
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{args:?}: {output:?}");
    output.stdout
}

/// The commands that a help text lists, except `help`.
fn commands(help: &str) -> Vec<String> {
    let Some((_, commands)) = help.split_once("Commands:\n") else { return Vec::new() };
    let lines =
        commands.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.strip_prefix("  "));
    // Continued descriptions are indented further.
    let names = lines.filter(|line| !line.starts_with(' ')).filter_map(|line| line.split_whitespace().next());
    names.filter(|&name| name != "help").map(str::to_owned).collect()
}

/// The example at the end of a help text. It may continue on several lines.
fn example(help: &str) -> String {
    let example =
        help.trim_end().rsplit_once("Example:\n").unwrap_or_else(|| panic!("no example in {help}")).1;
    let (last, others) =
        example.lines().collect::<Vec<_>>().split_last().map(|(a, b)| (*a, b.to_vec())).unwrap();
    assert!(others.iter().all(|line| line.ends_with('\\')) && !last.ends_with('\\'), "{example}");
    example.trim().to_owned()
}

/// `--help` of the program, of every command and of every subcommand.
fn all_help_texts() -> Vec<(Vec<String>, String)> {
    let mut texts = vec![(Vec::new(), text(&["--help"]))];
    let mut next = 0;
    while let Some((path, help)) = texts.get(next) {
        let paths: Vec<Vec<String>> =
            commands(help).into_iter().map(|name| [path.clone(), vec![name]].concat()).collect();
        for path in paths {
            let mut args: Vec<&str> = path.iter().map(String::as_str).collect();
            args.push("--help");
            let help = text(&args);
            texts.push((path, help));
        }
        next += 1;
    }
    texts
}

#[test]
fn every_help_text_fits_80_columns_and_ends_with_an_example() {
    let texts = all_help_texts();
    assert!(texts.len() > 20, "{}", texts.len());
    for (path, help) in texts {
        for line in help.lines() {
            assert!(line.chars().count() <= 80, "{path:?}: {line}");
        }
        // `chaos run` and the like are explained by `chaos`.
        if path.first().is_none_or(|name| name != "chaos") || path.len() == 1 {
            assert!(example(&help).starts_with("leasehold "), "{path:?}");
        }
        assert!(!help.contains("__guard"), "an internal command is listed in {path:?}");
    }
}

#[test]
fn short_help_of_every_command_fits_on_a_screen_and_has_the_example() {
    for (path, long) in all_help_texts() {
        let args: Vec<&str> = path.iter().map(String::as_str).chain(["-h"]).collect();
        let short = text(&args);
        assert!(short.lines().count() <= 60, "{path:?} has {} lines:\n{short}", short.lines().count());
        assert!(short.lines().all(|line| line.chars().count() <= 80), "{short}");
        assert!(short == long || short.contains("--help"), "{short}");
        if long.contains("Example:") {
            assert_eq!(example(&short), example(&long));
        }
        assert_eq!(short.contains("\nDanger"), long.contains("\nDanger"), "{short}");
    }
}

#[test]
fn everyday_commands_come_first_and_flags_are_in_groups() {
    assert_eq!(commands(&text(&["-h"]))[..4], ["run", "status", "holder", "leases"]);
    for command in ["agent", "run", "status"] {
        let help = text(&[command, "-h"]);
        for group in help.split("\n\n") {
            let flags = group.lines().filter(|line| line.trim_start().starts_with('-'));
            assert!(flags.count() <= 8, "{group}");
        }
    }
    let short = text(&["agent", "-h"]);
    let long = text(&["agent", "--help"]);
    assert!(short.contains("Finding the cluster:\n      --discover"), "{short}");
    for detail in ["--forget-after", "[env: LEASEHOLD_DATA_DIR]", "Exit codes"] {
        assert!(long.contains(detail) && !short.contains(detail), "{detail}");
    }
}

#[test]
fn every_command_has_a_man_page_and_completions() {
    let commands = commands(&text(&["--help"]));
    let program_page = text(&["man"]);
    let mut scripts = BTreeMap::new();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        scripts.insert(shell, text(&["completions", shell]));
    }
    for command in &commands {
        let page = text(&["man", command]);
        let title = format!("leasehold-{command}").replace('-', "\\-");
        assert!(page.contains(".TH") && page.contains(&title) && page.contains("Example:"), "{page}");
        assert!(
            program_page.contains(&command.replace('-', "\\-")),
            "{command} is missing in {program_page}"
        );
        for (shell, script) in &scripts {
            assert!(script.contains(command.as_str()), "{shell} does not complete {command}");
        }
        let help = text(&[command, "--help"]);
        assert_eq!(command == "agent" || help.contains("--connect"), help.contains("--config"), "{help}");
    }
    for text in scripts.values().chain([&program_page]) {
        assert!(!text.contains("__guard"), "an internal command is listed");
    }
    for (args, known) in [(["man", "nonsense"], "transfer"), (["completions", "nonsense"], "bash")] {
        let output = Process::spawn(&mut leasehold(&args)).wait();
        assert!(output.code == 2 && output.stderr.contains(known), "{output:?}");
    }
}

#[test]
fn bash_completes_a_command() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("completions");
    fs::write(&file, text(&["completions", "bash"])).unwrap();
    let script = "source \"$0\"; COMP_WORDS=(leasehold tra); COMP_CWORD=1; \
                  _leasehold leasehold tra leasehold; echo $COMPREPLY";
    match command("bash").args(["-c", script]).arg(&file).output() {
        Ok(output) => assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "transfer", "{output:?}"),
        Err(error) => report_skipped("completions in bash", &error.to_string()),
    }
}

#[test]
fn help_documents_exit_codes_and_json_fields() {
    for args in [&["--help"][..], &["run", "--help"], &["agent", "--help"], &["status", "--help"]] {
        let help = text(args);
        assert!(help.contains("Exit codes"), "{help}");
        assert!(
            ["agent", "status"].contains(&args[0]) || help.contains("75") && help.contains("76"),
            "{help}"
        );
    }
    // Other tests check that these fields are printed.
    let fields = [
        (
            "watch",
            "time index event name agent token ttl_ms metadata how by reason successor delay_ms leases complete lagged \
             granted ended revoked queued left_queue lock_delay_started lock_delay_ended current_leases",
        ),
        (
            "holder",
            "name held held_by queue lock_delay agent node token since ttl_ms mode permits revoked metadata position",
        ),
        (
            "leases",
            "name held agent node token since ttl_ms mode permits holders waiters revoked metadata set subtree size any",
        ),
        ("is-current", "name token current"),
        ("jobs", "name failed overdue last_run retired"),
        (
            "run",
            "event name names subtrees waiting_for queued position waiters acquired agent token ttl_ms lost reason released not_acquired failed detail",
        ),
        ("revoke", "name revoked next"),
        ("certs show", "file role authority member client reader name expires days_left fingerprint"),
        ("members", "agent node address role may_vote last_contact_ms log_index behind stalled_ms problem"),
        (
            "status",
            "address reachable agent node cluster version format_version role term leader has_quorum applied behind memory_used memory_budget durable stopped ttl_ms certificate_expires detail",
        ),
    ];
    for (command, fields) in fields {
        let args: Vec<&str> = command.split(' ').chain(["--help"]).collect();
        let help = text(&args);
        let words: Vec<&str> = help.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
        for field in fields.split_whitespace() {
            assert!(words.contains(&field), "`leasehold {command} --help` does not document {field}");
        }
    }
}

/// Runs each example as it is, except for the DNS name.
#[test]
fn every_example_works() {
    let dir = tempfile::tempdir().unwrap();
    let bin = dir.path().join("bin");
    fs::create_dir(&bin).unwrap();
    std::os::unix::fs::symlink(program_path(), bin.join("leasehold")).unwrap();
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let agent = SingleAgent::start_open(LONG_TTL);
    let [free_address] = free_addresses();
    create_data_directory(&dir.path().join("a"));
    for name in commands(&text(&["--help"])) {
        let example = example(&text(&[&name, "--help"]));
        assert!(example.starts_with(&format!("leasehold {name}")), "{example}");
        if name == "agent" {
            run_replicas(&example, dir.path(), &path);
            continue;
        }
        // That of `chaos exec` needs a user's program, and takes minutes. `.ci/planted-bugs` runs such a line.
        if name == "chaos" && cfg!(not(feature = "chaos")) {
            continue;
        }
        let address = if name == "init" { &free_address } else { &agent.address };
        // Create what the example refers to.
        let member = matches!(&*name, "promote" | "remove" | "leave").then(|| start_member(&agent, &name));
        let holder = matches!(&*name, "revoke" | "transfer").then(|| agent.hold("orders", "holder", &[]));
        let standby = (name == "transfer").then(|| agent.queue("orders", "standby", &[]));
        let _waiting =
            (name == "init").then(|| Process::spawn(&mut leasehold(&["agent", "--discover", address])));
        let checked = (name == "is-current").then(|| agent.hold("orders", "checked", &[]));
        let mut shell = command("sh");
        if checked.is_some() {
            shell.env("LEASEHOLD_TOKEN", agent.json(&["holder", "orders"])["token"].as_str().unwrap());
        }
        // The signal for `watch` must reach the program, and not its shell.
        let prefix = if name == "watch" { "exec " } else { "" };
        shell.args(["-c", &format!("{prefix}{}", example.replace(EXAMPLE_ADDRESS, address))]);
        let process = Process::spawn(shell.current_dir(dir.path()).env("PATH", &path));
        if name == "watch" {
            wait_for(&name, || {
                assert_eq!(agent.output(&["run", "orders/eu", "--", "true"]).code, 0);
                process.stdout().contains("\"event\":\"granted\"").then_some(())
            });
            process.signal(Signal::TERM);
        }
        let output = process.wait();
        assert_eq!(output.code, 0, "{example}: {output:?}");
        check_result(&name, &output.stdout, dir.path());
        if let Some(member) = member {
            if name == "promote" {
                assert_eq!(agent.output(&["leave", "agent-4"]).code, 0);
            }
            assert_eq!(member.wait().code, if name == "remove" { 128 + 9 } else { 0 });
        }
        if let Some(run) = standby.or(checked) {
            run.signal(Signal::TERM);
            run.wait();
        }
        if let Some(holder) = holder {
            assert_eq!(holder.wait().code, 76);
        }
    }
}

/// Runs the example of `agent` three times. That of `secret` has written the secret.
fn run_replicas(example: &str, dir: &Path, path: &str) {
    let addresses: [String; 3] = free_addresses();
    let script = format!("exec {}", example.replace(EXAMPLE_ADDRESS, &addresses.join(",")));
    let replicas = addresses.each_ref().map(|_| {
        let mut shell = command("sh");
        Process::spawn(shell.args(["-c", &script]).current_dir(dir).env("PATH", path))
    });
    for replica in &replicas {
        wait_for("a replica", || replica.stdout().starts_with("ready ").then_some(()));
    }
}

/// The directory of a stopped agent with the name `a`.
fn create_data_directory(dir: &Path) {
    let [address] = free_addresses();
    let args = ["agent", "--name", "a", "--listen", &address, "--founder", &address];
    let agent = Process::spawn(leasehold(&args).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(dir));
    wait_for("the agent to start", || agent.stdout().starts_with("ready ").then_some(()));
    agent.signal(Signal::TERM);
    assert_eq!(agent.wait().code, 0);
}

/// Another member, in the state that the command needs.
fn start_member(agent: &SingleAgent, command: &str) -> Process {
    let member = agent.join("agent-4", command);
    let listed = || {
        let members = json_lines(&agent.output(&["members", "--json"]).stdout);
        members.into_iter().find(|member| member["agent"] == "agent-4")
    };
    wait_for("the member to catch up", || listed().filter(|member| member["behind"] == 0));
    if command == "remove" {
        member.signal(Signal::KILL);
        wait_for("the member to be out of contact", || {
            listed().filter(|member| member["last_contact_ms"].as_u64().is_some_and(|ms| ms > 2_000))
        });
    }
    member
}

fn check_result(name: &str, stdout: &str, dir: &Path) {
    let file = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
    match name {
        "secret" => {
            assert!(file("secret").parse::<leasehold::security::Secret>().is_ok());
            assert_eq!(fs::metadata(dir.join("secret")).unwrap().mode() & 0o777, 0o600);
        }
        "ticket" => {
            assert_eq!(stdout.parse::<leasehold::security::Ticket>().unwrap().name().as_str(), "billing")
        }
        "init" => assert!(stdout.starts_with("formed the cluster "), "{stdout}"),
        "status" => assert!(stdout.contains("single"), "{stdout}"),
        "holder" => assert!(stdout.contains("\"orders\" is free"), "{stdout}"),
        "is-current" => assert!(stdout.contains("is current for \"orders\""), "{stdout}"),
        "leases" => assert!(stdout.contains("no lease is held"), "{stdout}"),
        "run" => assert!(stdout.starts_with("token "), "{stdout}"),
        "revoke" => assert!(stdout.contains("revoked: orders, held by holder"), "{stdout}"),
        "transfer" => assert!(stdout.contains("granted: orders, held by standby"), "{stdout}"),
        "certs" => assert!(dir.join("certs/ca.key").exists(), "{stdout}"),
        "members" => assert!(stdout.contains("leader") && stdout.contains("single"), "{stdout}"),
        "promote" => assert!(stdout.starts_with("promoted: agent-4"), "{stdout}"),
        "remove" => assert!(stdout.starts_with("removed: agent-4"), "{stdout}"),
        "leave" => assert!(stdout.starts_with("left: agent-4"), "{stdout}"),
        "memory-budget" => assert!(stdout.contains("is 512 MiB"), "{stdout}"),
        "disaster-recovery" => {
            assert!(stdout.contains("generation 0") && stdout.contains("agent a,"), "{stdout}")
        }
        "completions" => assert!(file("leasehold.bash").contains("transfer")),
        "man" => assert!(file("leasehold-run.1").contains("grace")),
        _ => {}
    }
}
