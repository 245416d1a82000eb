//! `agent --http`: probes, metrics, and mistakes in its settings. The library's tests cover leases over HTTP.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::net::UnixDatagram,
    path::Path,
};

use rustix::process::Signal;

use crate::harness::{NO_EARLIER_CLUSTER, Process, command, free_addresses, leasehold, wait_for};

/// An agent with `--http`, and the address of that port.
fn start(listen: &str, founders: &str, data_dir: &Path) -> (Process, String) {
    let args = ["agent", "--name", "a", "--listen", listen, "--founder", founders, "--http", "127.0.0.1:0"];
    let agent = Process::spawn(leasehold(&args).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(data_dir));
    let address = wait_for("the port for HTTP", || {
        let log = agent.stderr();
        let (_, rest) = log.split_once("listening for HTTP address=")?;
        rest.split_once('\n').map(|(address, _)| address.trim().to_owned())
    });
    (agent, address)
}

/// The status and the body of an answer.
pub(crate) fn get(address: &str, path: &str) -> (u16, String) {
    send(address, &format!("GET {path}"), "")
}

fn send(address: &str, request: &str, headers: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "{request} HTTP/1.1\r\nHost: {address}\r\n{headers}Connection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (header, body) = answer.split_once("\r\n\r\n").unwrap();
    (header.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// The current value of a metric, given with its labels and without `leasehold_`.
pub(crate) fn metric(address: &str, name: &str) -> Option<f64> {
    let start = format!("leasehold_{name} ");
    get(address, "/metrics").1.lines().find_map(|line| line.strip_prefix(&start)?.parse().ok())
}

#[test]
fn starting_agent_is_alive_but_not_ready() {
    let [address, missing] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let (_agent, http) = start(&address, &format!("{address},{missing}"), &dir.path().join("data"));
    assert_eq!(get(&http, "/livez").0, 200);
    wait_for("the founder that is missing", || {
        let (status, reason) = get(&http, "/readyz");
        assert_eq!(status, 503, "{reason}");
        reason.contains(&missing).then_some(())
    });
    assert_eq!(["OPTIONS /livez", "OPTIONS /readyz"].map(|probe| send(&http, probe, "").0), [200, 503]);
}

#[test]
fn replaced_bearer_token_ends_without_a_signal_and_a_pipe_keeps_its_token() {
    let [old, new, piped] = ["old", "new", "piped"].map(|word| word.repeat(12));
    let [address, http] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    fs::write(&file, &old).unwrap();
    let pipe = dir.path().join("pipe");
    Process::spawn(command("mkfifo").arg(&pipe)).wait().assert(0, &[]);

    let mut agent = leasehold(&["agent", "--listen", &address, "--founder", &address, "--http", &http]);
    agent.arg("--http-reader-token-file").arg(&pipe).arg("--http-token-file").arg(&file);
    let agent = Process::spawn(&mut agent);
    fs::write(&pipe, &piped).unwrap();
    wait_for("the port for HTTP", || agent.stderr().contains("listening for HTTP").then_some(()));

    let is_accepted =
        |token: &String| send(&http, "GET /", &format!("Authorization: Bearer {token}\r\n")).0 != 401;
    assert_eq!([&old, &new, &piped].map(is_accepted), [true, false, true]);

    fs::write(&file, &new).unwrap();
    wait_for("the new token", || is_accepted(&new).then_some(()));
    assert_eq!([&old, &piped].map(is_accepted), [false, true]);
}

/// Otherwise systemd would end the first agent of a cluster while it waits for the others.
#[test]
fn systemd_is_notified_before_there_is_a_majority() {
    let [address, missing] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let founders = format!("{address},{missing}");
    let mut agent = leasehold(&["agent", "--name", "a", "--listen", &address, "--founder", &founders]);
    let agent =
        Process::spawn(agent.arg("--data-dir").arg(dir.path().join("data")).env("NOTIFY_SOCKET", socket));
    let mut message = [0; 256];
    let length = wait_for("a notification", || systemd.recv(&mut message).ok());
    let message = String::from_utf8_lossy(&message[..length]);
    assert!(message.lines().any(|line| line == "READY=1"), "{message}");
    assert_eq!(agent.stdout(), "", "the agent can't serve yet");
    TcpStream::connect(&address).expect("the port is open");
}

#[test]
fn status_for_systemd_follows_the_quorum() {
    let [own, other, third] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let wait_for_message = |expected: &str| {
        let mut message = [0; 256];
        wait_for(expected, || {
            let length = systemd.recv(&mut message).ok()?;
            (&message[..length] == expected.as_bytes()).then_some(())
        });
    };

    let founders = format!("{own},{other},{third}");
    let mut agent = leasehold(&["agent", "--name", "b", "--listen", &own, "--founder", &founders]);
    agent.args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(dir.path().join("b"));
    let _agent = Process::spawn(agent.env("NOTIFY_SOCKET", socket));

    for _ in 0..2 {
        let others = [&other, &third].map(|address| {
            let mut agent = leasehold(&["agent", "--listen", address, "--founder", &founders]);
            Process::spawn(agent.args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(dir.path().join(address)))
        });
        wait_for_message("STATUS=serving");
        others.into_iter().for_each(Process::kill);
        wait_for_message("STATUS=waiting for a majority of the agents");
    }
}

#[test]
fn every_metric_has_a_help_line_before_and_after_the_start() {
    let [address, missing] = free_addresses();
    for founders in [format!("{address},{missing}"), address.clone()] {
        let dir = tempfile::tempdir().unwrap();
        let (agent, http) = start(&address, &founders, &dir.path().join("data"));
        if founders == address {
            wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
        }

        let (_, metrics) = get(&http, "/metrics");
        assert!(metrics.contains("# HELP leasehold_ready 1 if"), "{metrics}");
        assert_eq!(metrics.matches("# HELP ").count(), metrics.matches("# TYPE ").count(), "{metrics}");
    }
}

#[test]
fn metrics_have_the_documented_gauges() {
    let [address] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let (agent, http) = start(&address, &address, &dir.path().join("data"));
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    let args = ["run", "orders", "--connect", &address, "--", "true"];
    assert_eq!(Process::spawn(&mut leasehold(&args)).wait().code, 0);
    let (status, metrics) = get(&http, "/metrics");
    assert_eq!(status, 200);
    for line in [
        "leasehold_ready{agent=\"a\"} 1\n",
        "leasehold_leader{agent=\"a\"} 1\n",
        "leasehold_members{agent=\"a\"} 1\n",
        "leasehold_silent_members{agent=\"a\"} 0\n",
        "leasehold_leases{agent=\"a\"} 0\n",
        "leasehold_memory_budget_bytes{agent=\"a\"} 268435456\n",
        "leasehold_commit_seconds_bucket{le=\"+Inf\"} ",
    ] {
        assert!(metrics.contains(line), "{line:?} is missing in {metrics}");
    }
}

#[test]
fn metrics_follow_a_holder_a_waiter_and_an_expiry() {
    let [address] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let (agent, http) = start(&address, &address, &dir.path().join("data"));
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    let value = |name| metric(&http, name).expect(name);
    let wait_for_value =
        |name, value| wait_for((name, value), || metric(&http, name).filter(|now| *now == value));
    let waiters = "queue_waiters{prefix=\"jobs\"}";
    let longest_wait = "longest_wait_seconds{prefix=\"jobs\"}";
    let remaining = "shortest_remaining_seconds{agent=\"a\"}";
    let expired = "expired_total{reason=\"holder_silent\"}";
    assert_eq!((value(remaining), value(expired)), (f64::INFINITY, 0.0));

    let run = ["run", "jobs/nightly", "--connect", &address, "--ttl", "5s", "--", "sh", "-c"];
    let holder = Process::spawn(leasehold(&run).arg("echo held; sleep 600"));
    wait_for("the holder", || holder.stdout().contains("held").then_some(()));
    let waiter = Process::spawn(leasehold(&run).arg("true"));
    wait_for_value(waiters, 1.0);
    let waited = value(longest_wait);
    wait_for("a longer wait", || (value(longest_wait) > waited).then_some(()));
    wait_for("less than the ttl", || (1.0..5.0).contains(&value(remaining)).then_some(()));

    // A stopped holder can neither renew nor release.
    holder.signal(Signal::STOP);
    assert_eq!(waiter.wait().code, 0);
    wait_for_value(expired, 1.0);
    wait_for_value(remaining, f64::INFINITY);
    assert_eq!((value(waiters), value(longest_wait)), (0.0, 0.0));
    // Each process counts its own late renewals, and the agent holds no lease.
    assert_eq!(value("late_renewals_total"), 0.0);
    let used = value("disk_used_bytes{agent=\"a\"}");
    assert!((1e3..1e9).contains(&used), "{used}");
}

#[test]
fn agent_lets_no_stranger_read() {
    const TOKEN: &str = "0123456789abcdef";
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("secret"), crate::replicas::new_secret()).unwrap();
    fs::write(dir.path().join("token"), TOKEN).unwrap();
    fs::write(dir.path().join("permissions"), "").unwrap();
    let bearer = format!("Authorization: Bearer {TOKEN}\r\n");

    // The statuses of a read without the token, of one with it, and of an acquire that has the token and no body.
    for (flags, expected) in [
        ("", [401, 401, 401]),
        ("--danger-open-reads", [200, 200, 403]),
        ("--secret-file secret", [401, 401, 401]),
        ("--permissions permissions", [401, 401, 401]),
        ("--http-token-file token", [401, 200, 400]),
        ("--secret-file secret --http-reader-token-file token", [401, 200, 403]),
        ("--secret-file secret --http-token-file token --danger-open-reads", [200, 200, 400]),
    ] {
        let [address, http] = free_addresses();
        let mut agent = leasehold(&["agent", "--listen", &address, "--founder", &address, "--http", &http]);
        agent.args(NO_EARLIER_CLUSTER).args(["--data-dir", &address]);
        agent.args(flags.split_whitespace()).current_dir(&dir);
        let mut agent = Process::spawn(&mut agent);
        crate::replicas::first_line(&mut agent);

        let requests = [("GET /v1/leases", ""), ("GET /v1/leases", &bearer), ("POST /v1/acquire", &bearer)];
        assert_eq!(requests.map(|(request, headers)| send(&http, request, headers).0), expected, "{flags}");
        for path in ["/", "/v1/status", "/v1/members", "/v1/waiters", "/v1/history", "/v1/holder?name=a"] {
            assert_eq!(get(&http, path).0, expected[0], "{flags}: {path}");
        }
        for path in ["/livez", "/metrics", "/v1/openapi.json"] {
            assert_eq!(get(&http, path).0, 200, "{flags}: {path}");
        }
    }
}

#[test]
fn mistakes_in_the_settings_for_http_are_explained() {
    let [address] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    fs::write(&token, "short\n").unwrap();
    let token = token.to_str().unwrap();
    let data = dir.path().join("data");
    for (settings, code, expected) in [
        (&["--http", "0.0.0.0:0"][..], 2, "--danger-plaintext"),
        (&["--http", "0.0.0.0:0", "--danger-plaintext"], 2, "--http-token-file"),
        (&["--http", "127.0.0.1:0", "--http-token-file", token], 2, "openssl rand"),
        (&["--http", "127.0.0.1:0", "--http-token-file", "/missing/token"], 2, "/missing/token"),
        (&["--http-token-file", token], 2, "--http <"),
        (&["--http", &address], 1, &address),
    ] {
        let args = ["agent", "--name", "a", "--listen", &address, "--founder", &address];
        let output = Process::spawn(leasehold(&args).arg("--data-dir").arg(&data).args(settings)).wait();
        assert!(output.code == code && output.stderr.contains(expected), "{settings:?}: {output:?}");
    }
}
