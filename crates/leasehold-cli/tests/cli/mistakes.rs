//! The whole text of the most likely mistakes. Each file in `mistakes/` shows a command, and what its user reads.
//!
//! `UPDATE_SNAPSHOTS=1 cargo test --test cli mistakes` writes the files. Read their difference as a user would.

use std::{
    fs,
    net::TcpListener,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use crate::{
    harness::{
        Cluster, LONG_TTL, NO_EARLIER_CLUSTER, Process, TIMEOUT, free_addresses, leasehold, pause, wait_for,
    },
    replicas::{Replicas, first_line, new_secret, output},
};

/// The commands of one test. In them and in their output, `$A`, `$B` and `$C` are its addresses, and `$DIR` is its directory.
struct Shell {
    addresses: [String; 3],
    dir: tempfile::TempDir,
    secret: Option<String>,
}

impl Shell {
    fn new() -> Self {
        Self::at(free_addresses())
    }

    fn at(mut addresses: [String; 3]) -> Self {
        addresses.sort();
        Self { addresses, dir: tempfile::tempdir().unwrap(), secret: None }
    }

    fn variables(&self) -> [(&str, &str); 4] {
        let [a, b, c] = &self.addresses;
        [("$A", a), ("$B", b), ("$C", c), ("$DIR", self.dir.path().to_str().unwrap())]
    }

    fn command(&self, line: &str) -> Command {
        let expand = |word: &str| {
            self.variables().iter().fold(word.to_owned(), |it, (name, value)| it.replace(name, value))
        };
        let mut command = leasehold(&line.split(' ').map(expand).collect::<Vec<_>>());
        command.env("RUST_LOG", "off").envs(self.secret.iter().map(|secret| ("LEASEHOLD_SECRET", secret)));
        command
    }

    fn spawn(&self, line: &str) -> Process {
        Process::spawn(&mut self.command(line))
    }

    /// A cluster of one at `$A` that is ready.
    fn start_agent(&self, flags: &str) -> Process {
        let mut agent =
            self.command(&format!("agent --name a --listen $A --founder $A --data-dir $DIR/a {flags}"));
        let mut agent = Process::spawn(agent.args(NO_EARLIER_CLUSTER));
        first_line(&mut agent);
        agent
    }

    /// Waits until the agent at `$A` gives this reason for its wait.
    fn wait_for_reason(&self, reason: &str) {
        wait_for(reason, || self.spawn("status --connect $A").wait().stderr.contains(reason).then_some(()));
    }

    fn transcript(&self, line: &str) -> String {
        let output = self.spawn(line).wait();
        let text = self.variables().iter().fold(output.stderr, |it, (name, value)| it.replace(value, name));
        format!("$ leasehold {line}\n{}exit code {}\n", without_varying_numbers(&text), output.code)
    }

    /// Compares standard error with the snapshot. It tries again, because a busy machine can cause a timeout instead.
    #[track_caller]
    fn check(&self, name: &str, line: &str) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/cli/mistakes/{name}.txt"));
        if std::env::var_os("UPDATE_SNAPSHOTS").is_some() {
            return fs::write(path, self.transcript(line)).unwrap();
        }
        let expected = fs::read_to_string(path).unwrap();
        let start = Instant::now();
        let mut found = self.transcript(line);
        while found != expected && start.elapsed() < TIMEOUT {
            pause(Duration::from_millis(500));
            found = self.transcript(line);
        }
        assert!(found == expected, "expected:\n{expected}\nfound:\n{found}");
    }
}

/// Replaces the numbers that depend on the system, on the clock or on chance by `N`.
fn without_varying_numbers(text: &str) -> String {
    let mut result = String::new();
    for word in text.split_inclusive([' ', '\n', ')', ',', ';']) {
        let varies = ["error ", "within ", "token ", "since "].iter().any(|before| result.ends_with(before));
        if varies && word.starts_with(|char: char| char.is_ascii_digit()) {
            result.push('N');
            result.extend(word.chars().last());
        } else {
            result.push_str(word);
        }
    }
    result
}

#[test]
fn settings_of_an_agent() {
    let shell = Shell::new();
    shell.check("agent_without_settings", "agent");
    shell.check(
        "agent_without_secret",
        "agent --listen 0.0.0.0:7100 --discover 192.0.2.1:7100,192.0.2.2:7100 --expect 2",
    );
    shell.check("address_without_port", "agent --listen localhost --join $A");

    shell.check("longest_ttl_of_zero", "agent --discover $A --ttl-max 0s");
    shell.check("ttl_above_its_limit", "agent --discover $A --expect 1 --ttl 1h");
    let shell = Shell { secret: Some(new_secret()), ..shell };
    shell.check("expect_on_a_lan", "agent --lan --expect 3");
    let shell = Shell { secret: Some("hunter2".to_owned()), ..shell };
    shell.check("password_as_secret", "agent --discover $A");
}

#[test]
fn port_or_directory_in_use() {
    let shell = Shell::new();
    let _agent = shell.start_agent("--ttl 60s");
    shell.check("directory_in_use", "agent --name b --listen $B --founder $B --data-dir $DIR/a");
    let _listener = TcpListener::bind(&shell.addresses[2]).unwrap();
    shell.check("port_in_use", "agent --listen $C --founder $C");
}

#[test]
fn no_agent() {
    let shell = Shell::new();
    shell.check("no_cluster_given", "run job -- true");
    shell.check("command_without_separator", "run job echo hello");
    shell.check("no_agent_runs", "run job --no-wait --connect $A,$B,$C -- true");
}

#[test]
fn wrong_credentials() {
    let mut shell = Shell { secret: Some(new_secret()), ..Shell::new() };
    let _agent = shell.start_agent("--cluster-name shop");
    shell.check("other_cluster_name", "holder job --connect $A --cluster-name test");
    shell.secret = Some(new_secret());
    shell.check("other_secret", "holder job --connect $A");
    shell.secret = None;
    shell.check("client_without_secret", "holder job --connect $A");
}

#[test]
fn refused_leases() {
    let shell = Shell::new();
    let _agent = shell.start_agent("--ttl 60s");
    shell.check("ttl_too_short", "run job --connect $A --ttl 10ms -- true");

    let holder = shell.spawn("run job --connect $A --as backup --json -- sleep 600");
    wait_for("the holder", || holder.stderr().contains("\"acquired\"").then_some(()));
    shell.check("name_is_held", "run job --connect $A --no-wait -- true");
}

#[test]
fn lease_above_the_longest_ttl() {
    let shell = Shell::new();
    let _agent = shell.start_agent("--ttl-max 2s");
    shell.check("ttl_too_long", "run job --connect $A --ttl 1h -- true");
}

#[test]
fn one_of_three_agents_is_not_started() {
    let shell = Shell::new();
    let _agents =
        ["$A", "$B"].map(|own| shell.spawn(&format!("agent --listen {own} --discover $A,$B,$C --expect 3")));
    wait_for("both agents to miss only the third", || {
        let table = shell.spawn("status --connect $A,$B").wait().stdout;
        (table.matches("waiting for the agents that discovery lists").count() == 2
            && table.matches(" | ").count() == 2)
            .then_some(())
    });
    shell.check("listed_agent_is_missing", "run job --no-wait --connect $A,$B,$C -- true");
}

#[test]
fn fewer_agents_are_listed_than_expected() {
    let shell = Shell::new();
    let _agent = shell.spawn("agent --discover $A --expect 3");
    shell.wait_for_reason("1 of the 3");
    shell.check("too_few_agents_are_listed", "status --connect $A");
}

#[test]
fn silent_agents_come_before_init() {
    let shell = Shell::new();
    let _first = shell.spawn("agent --listen $A --discover $A,$B");
    shell.wait_for_reason("the agents that discovery lists");
    shell.check("init_while_an_agent_is_silent", "status --connect $A");
    let _second = shell.spawn("agent --listen $B --discover $A,$B");
    shell.wait_for_reason("or for `leasehold init`");
    shell.check("init_is_forgotten", "status --connect $A");
}

#[test]
fn agents_with_different_secrets() {
    let shell = Shell { secret: Some(new_secret()), ..Shell::new() };
    let _first = shell.spawn("agent --listen $A --discover $A,$B --expect 2");
    let _second = Replicas::at(&shell.addresses[..2]).spawn(&["agent", "--listen", &shell.addresses[1]]);
    shell.wait_for_reason("different secrets");
    shell.check("agents_with_different_secrets", "status --connect $A");
}

#[test]
fn founder_is_not_started() {
    let shell = Shell::new();
    let _agent = shell.spawn("agent --listen $A --founder $A,$B,$C");
    shell.wait_for_reason("no connection");
    shell.check("founders_are_missing", "status --connect $A");
}

#[test]
fn disaster_recovery_is_advised_only_when_the_data_of_a_majority_is_gone() {
    let mut cluster = Cluster::start(LONG_TTL);
    let shell = Shell::at(std::array::from_fn(|index| cluster.addresses()[index].clone()));
    let survivor = cluster.addresses().iter().position(|address| *address == shell.addresses[0]).unwrap();
    let others: Vec<usize> = (0..3).filter(|index| *index != survivor).collect();
    others.iter().for_each(|index| cluster.kill(*index));
    shell.wait_for_reason("no majority");
    shell.check("majority_is_stopped", "status --connect $A");
    let run = output(&mut shell.command("run job --no-wait --connect $A -- true"));
    run.assert(
        69,
        &["\nhelp: check that a majority of the agents is running and connected: `leasehold status`"],
    );
    assert!(!run.stderr.contains("init") && !run.stderr.contains("recovery"), "{run:?}");

    for index in others {
        cluster.wipe(index);
        cluster.spawn_agent(index);
    }
    wait_for("the advice of both empty agents", || {
        let status = shell.spawn("status --connect $A").wait();
        (status.code == 1 && status.stdout.matches("see `leasehold disaster-recovery --help`").count() == 2)
            .then_some(())
    });
}

#[test]
fn http_port_as_the_address_of_an_agent() {
    let mut shell = Shell::new();
    shell.secret = Some(new_secret());
    let _agent = shell.start_agent("--http $B");
    shell.check("http_port", "leases --connect $B");
    shell.secret = None;
    shell.check("http_port_without_secret", "leases --connect $B --danger-plaintext");
}

#[test]
fn permits_with_another_total() {
    let cluster = Cluster::start_one(LONG_TTL);
    let holder = cluster.run("x", "holder", &["--permits", "1"]);
    holder.wait_started();
    let cause = "the holders have a total of 1, and this request of 3";

    for limit in ["--no-wait", "--wait=2s"] {
        let run = |total| cluster.output(&["run", "x", "--permits", total, limit, "--", "true"]);
        let other = run("3");
        other.assert(75, &[cause]);
        assert!(other.stderr.ends_with("\nhelp: give all of them the same number of permits\n"), "{other:?}");

        let same = run("1");
        assert!(same.code == 75 && !same.stderr.contains("total"), "{same:?}");
    }

    let waiter = cluster.run("x", "waiter", &["--permits", "3"]);
    wait_for(cause, || waiter.process.stderr().find(cause));
}

#[test]
fn permit_behind_a_waiter_with_another_total() {
    let cluster = Cluster::start_one(LONG_TTL);
    let holder = cluster.run("x", "holder", &["--permits", "3"]);
    holder.wait_started();
    let _new = cluster.run("x", "new", &["--permits", "5"]);
    cluster.wait_for_waiters("x", 1);
    let cause = "has a total of 5, and this request of 3";

    for limit in ["--no-wait", "--wait=2s"] {
        let old = cluster.output(&["run", "x", "--permits", "3", limit, "--", "true"]);
        old.assert(75, &[cause, "help: finish or undo the change"]);
    }

    let old = cluster.run("x", "old", &["--permits", "3"]);
    wait_for(cause, || old.process.stderr().find(cause));
}

#[test]
fn shell_line_as_the_command() {
    let cluster = Cluster::start_one(LONG_TTL);

    // The advice must work when it is pasted.
    let failed = cluster.output(&["run", "x", "--", "echo 'a;  b' | tr a c"]);
    failed.assert(127, &["write: -- sh -c "]);
    let (_, advice) = failed.stderr.split_once("write: -- ").unwrap();
    assert_eq!(cluster.output(&["run", "x", "--", "sh", "-c", advice]).stdout, "c;  b\n");

    cluster.output(&["run", "x", "--", "true\ntrue"]).assert(127, &["\nhelp: ", "sh -c '…'"]);

    let script = cluster.path("not executable");
    fs::write(&script, "").unwrap();
    for program in ["no-such-program", script.to_str().unwrap()] {
        let failed = cluster.output(&["run", "x", "--", program]);
        assert!(failed.stderr.ends_with("\nhelp: check the command after --\n"), "{failed:?}");
    }
}
