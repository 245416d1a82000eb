//! `certs` and the `--tls-…` flags: two commands create certificates that work, and mistakes are explained.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{
    Cluster, NO_EARLIER_CLUSTER, Output, Process, free_addresses, json_lines, leasehold, program_path,
    wait_for,
};

fn output(args: &[&str]) -> Output {
    Process::spawn(&mut leasehold(args)).wait()
}

#[track_caller]
fn succeed(args: &[&str]) -> String {
    let output = output(args);
    assert_eq!(output.code, 0, "{args:?}: {output:?}");
    output.stdout
}

#[track_caller]
fn fail(args: &[&str], code: i32, expected: &[&str]) {
    let output = output(args);
    assert_eq!(output.code, code, "{args:?}: {output:?}");
    for text in expected {
        assert!(output.stderr.contains(text), "{args:?}: {text:?} is missing in {}", output.stderr);
    }
}

/// The flags for the certificate of this name.
pub(crate) fn tls_flags(dir: &Path, name: &str) -> Vec<String> {
    let path = |file: String| dir.join(file).to_str().unwrap().to_owned();
    let [ca, cert, key] =
        [path("ca.crt".to_owned()), path(format!("{name}.crt")), path(format!("{name}.key"))];
    ["--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key].map(str::to_owned).to_vec()
}

/// Agents that use TLS, and certificates for some clients.
fn start_with_tls(size: usize, agent_flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::stopped(&free_addresses::<3>()[..size], "10s");
    let certs = cluster.path("certs");
    let path = certs.to_str().unwrap();
    succeed(&["certs", "init", "--dir", path]);
    succeed(&["certs", "issue", "agent-0", "agent-1", "agent-2", "--dir", path]);
    succeed(&["certs", "issue", "worker", "other", "--dir", path, "--role", "client"]);
    succeed(&["certs", "issue", "monitor", "--dir", path, "--role", "reader"]);

    for index in 0..size {
        cluster.add_flags(index, &tls_flags(&certs, &format!("agent-{index}")));
        cluster.add_flags(index, agent_flags);
    }
    cluster.start_all();
    cluster
}

impl Cluster {
    /// Runs a command with the certificate of this name.
    fn output_as(&self, name: &str, args: &[&str]) -> Output {
        // The flags come before the command of `run`.
        let (args, command) = args.split_at(args.iter().position(|arg| *arg == "--").unwrap_or(args.len()));
        let mut leasehold = leasehold(args);
        leasehold.args(tls_flags(&self.path("certs"), name)).args(["--connect", &self.addresses().join(",")]);
        Process::spawn(leasehold.args(command)).wait()
    }
}

#[test]
fn each_certificate_allows_what_its_role_says() {
    let cluster = start_with_tls(3, &["--allow-client", "worker"]);
    let run =
        cluster.output_as("worker", &["run", "orders", "--", "sh", "-c", "echo token $LEASEHOLD_TOKEN"]);
    assert!(run.code == 0 && run.stdout.starts_with("token "), "{run:?}");

    // A reader only reads.
    let status = cluster.output_as("monitor", &["status", "--json"]);
    let agents = json_lines(&status.stdout);
    assert_eq!((status.code, agents.len()), (0, 3), "{status:?}");
    assert!(agents.iter().all(|agent| agent["certificate_expires"].is_string()), "{status:?}");
    let run = cluster.output_as("monitor", &["run", "orders", "--", "true"]);
    assert!(run.code == 1 && run.stderr.contains("reader monitor"), "{run:?}");
    let flags = tls_flags(&cluster.path("certs"), "monitor");
    let revoke = ["revoke", "orders", "--reason", "x", "--connect", &cluster.addresses()[0]];
    let revoke = revoke.into_iter().chain(flags.iter().map(String::as_str));
    let while_held = ["run", "orders", "--", program_path()].into_iter().chain(revoke);
    let revoke = cluster.output_as("worker", &while_held.collect::<Vec<_>>());
    assert!(revoke.code == 1 && revoke.stderr.contains("\"orders\" was not revoked"), "{revoke:?}");

    // A client can't change the membership, a member can.
    let leave = cluster.output_as("worker", &["leave", "agent-2", "--yes"]);
    assert!(leave.code == 1 && leave.stderr.contains("member"), "{leave:?}");

    // A client that is not on the list, and one that uses another name than its certificate's.
    let other = cluster.output_as("other", &["status"]);
    assert!(other.code == 1 && other.stderr.contains("allowed"), "{other:?}");
    let renamed = cluster.output_as("worker", &["run", "orders", "--as", "agent-0", "--", "true"]);
    assert!(renamed.code == 2 && renamed.stderr.contains("client worker"), "{renamed:?}");
    assert!(renamed.stderr.contains("certs issue agent-0 --role client"), "{renamed:?}");

    // A connection without TLS, and a certificate of another authority.
    let address = &cluster.addresses()[0];
    fail(&["status", "--connect", address], 1, &["TLS", "--tls-ca"]);
    let foreign = tempfile::tempdir().unwrap();
    let dir = foreign.path().to_str().unwrap();
    succeed(&["certs", "init", "--dir", dir]);
    succeed(&["certs", "issue", "worker", "--dir", dir, "--role", "client"]);
    let mut args = vec!["status".to_owned(), "--connect".to_owned(), address.clone()];
    args.extend(tls_flags(foreign.path(), "worker"));
    fail(&args.iter().map(String::as_str).collect::<Vec<_>>(), 1, &["authority"]);
    // Waiting can't help.
    args.splice(..1, ["run", "orders"].map(str::to_owned));
    args.extend(["--", "true"].map(str::to_owned));
    fail(&args.iter().map(String::as_str).collect::<Vec<_>>(), 1, &["can't connect to", "authority"]);

    let leave = cluster.output_as("agent-0", &["leave", "agent-2"]);
    assert!(leave.code == 1 && leave.stderr.contains("survives 0 failures instead of 1"), "{leave:?}");
    let leave = cluster.output_as("agent-0", &["leave", "agent-2", "--yes"]);
    assert_eq!(leave.code, 0, "{leave:?}");
}

#[test]
pub(crate) fn tls_flags_can_come_from_the_environment_or_a_file() {
    let cluster = start_with_tls(1, &[]);
    let flags = tls_flags(&cluster.path("certs"), "monitor");
    let [_, ca, _, cert, _, key] = flags.as_slice() else { panic!("{flags:?}") };
    let connect = cluster.addresses().join(",");
    let mut command = leasehold(&["holder", "x"]);
    command.env("LEASEHOLD_CONNECT", &connect);
    command.env("LEASEHOLD_TLS_CA", ca).env("LEASEHOLD_TLS_CERT", cert).env("LEASEHOLD_TLS_KEY", key);
    let output = Process::spawn(&mut command).wait();
    assert_eq!((output.code, &*output.stdout), (0, "\"x\" is free\n"), "{output:?}");

    let file = cluster.path("leasehold.toml");
    let text = format!("connect = {connect:?}\ntls-ca = {ca:?}\ntls-cert = {cert:?}\ntls-key = {key:?}\n");
    fs::write(&file, text).unwrap();
    assert_eq!(succeed(&["holder", "x", "--config", file.to_str().unwrap()]), "\"x\" is free\n");
    fail(&["status", "--connect", &connect, "--tls-ca", ca], 2, &["add --tls-cert and --tls-key"]);
}

#[test]
fn certs_overwrites_nothing_and_keeps_keys_private() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs");
    let path = certs.to_str().unwrap();
    fail(&["certs", "issue", "a", "--dir", path], 1, &["ca.crt", "certs init"]);
    succeed(&["certs", "init", "--dir", path]);
    let ca_key = fs::read(certs.join("ca.key")).unwrap();
    fail(&["certs", "init", "--dir", path], 1, &["ca.crt already exists"]);
    succeed(&["certs", "issue", "a", "größer/№ 5", "--dir", path, "--days", "20"]);
    let first_key = fs::read(certs.join("a.key")).unwrap();

    // If one file exists, none is written.
    fail(&["certs", "issue", "b", "a", "--dir", path], 1, &["a.crt already exists", "--replace"]);
    assert!(!certs.join("b.crt").exists());
    fail(&["certs", "issue", "ca", "--dir", path, "--replace"], 2, &["choose another name"]);
    fail(&["certs", "issue", "", "--dir", path], 2, &["empty"]);
    fail(&["certs", "issue", "x", "--dir", path, "--role", "observer"], 2, &["reader"]);
    fail(&["certs", "issue", "x", "--dir", path, "--days", "0"], 2, &["--days"]);
    succeed(&["certs", "issue", "a", "--dir", path, "--replace", "--role", "client"]);
    assert_ne!(fs::read(certs.join("a.key")).unwrap(), first_key);
    assert_eq!(fs::read(certs.join("ca.key")).unwrap(), ca_key);

    for entry in fs::read_dir(&certs).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let mode = entry.metadata().unwrap().permissions().mode() & 0o777;
        if name.ends_with(".key") {
            assert_eq!(mode, 0o600, "{name}");
        }
        assert!(name.ends_with(".key") || name.ends_with(".crt"), "{name} is a left-over");
    }

    let shown: Vec<Value> = json_lines(&succeed(&["certs", "show", path, "--json"]));
    let with_role = |role: &str| shown.iter().find(|one| one["role"] == role).unwrap();
    let (client, member, authority) = (with_role("client"), with_role("member"), with_role("authority"));
    assert_eq!(shown.len(), 3);
    assert_eq!((&client["name"], &client["days_left"]), (&"a".into(), &364.into()));
    assert_eq!((&member["name"], &member["days_left"]), (&"größer/№ 5".into(), &19.into()));
    assert_eq!((&authority["name"], &authority["days_left"]), (&Value::Null, &3649.into()));
    let table = succeed(&["certs", "show", certs.join("a.crt").to_str().unwrap()]);
    // The table has only its first digits.
    let fingerprint = &client["fingerprint"].as_str().unwrap()[..8];
    assert!(table.starts_with("FILE") && table.contains(fingerprint), "{table}");
    fail(&["certs", "show", certs.join("a.key").to_str().unwrap()], 1, &["a.key", "certificate"]);
    fail(&["certs", "show", "/no/such"], 1, &["/no/such"]);
}

#[test]
fn permissions_are_read_again_at_sighup() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("permissions.toml");
    let write = |text: &str| fs::write(&file, text).unwrap();
    let other = "[client.other]\nread = [\"*\"]\n";
    write(&format!("[client.worker]\nacquire = [\"orders/*\"]\n{other}"));
    let cluster = start_with_tls(1, &["--permissions", file.to_str().unwrap()]);
    let run = |name: &str| cluster.output_as("worker", &["run", name, "--", "true"]);
    for _ in 0..5 {
        // It may not read all names, and once reported that as an outage.
        let granted = run("orders/1");
        assert_eq!((granted.code, granted.stderr.as_str()), (0, ""));
    }
    let refused = run("jobs");
    assert!(refused.code == 1 && refused.stderr.contains("may not acquire \"jobs\""), "{refused:?}");
    // It once waited for ever.
    let refused = cluster.output_as("worker", &["watch", "jobs"]);
    assert!(refused.code == 1 && refused.stderr.contains("may not read \"jobs\""), "{refused:?}");
    assert_eq!(cluster.output_as("other", &["leases"]).code, 0);
    let refused = cluster.output_as("monitor", &["leases"]);
    assert!(refused.code == 1 && refused.stderr.contains("--permissions"), "{refused:?}");

    let reload = |text: &str, logged: &str| {
        write(text);
        let count = cluster.log(0).matches(logged).count();
        cluster.signal(0, Signal::HUP);
        wait_for(logged, || (cluster.log(0).matches(logged).count() > count).then_some(()));
    };
    reload("[client.worker]\naquire = []\n", "the old permissions stay in use");
    assert_eq!(run("orders/1").code, 0);
    reload(other, "read the permissions again");
    let refused = run("orders/1");
    assert!(refused.code != 0 && refused.stderr.contains("not among the names"), "{refused:?}");
    assert_eq!(cluster.output_as("other", &["leases"]).code, 0);
}

#[test]
fn mistakes_in_the_permissions_are_explained() {
    let [own] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("permissions.toml");
    let path = file.to_str().unwrap();
    let agent = ["agent", "--name", "a", "--listen", &own, "--founder", &own, "--permissions", path];
    fail(&agent, 2, &["check the path"]);
    for (text, expected) in [
        ("[client.a]\naquire = []", "aquire"),
        ("[client.a]\nacquire = [\"\"]", "[client.a]"),
        ("[client.a]\nacquire = [\"*/orders\"]", "an asterisk"),
        ("[client.a]\nfile = \"x\"", "only a token"),
        ("[reader.a]\nacquire = [\"x\"]", "can only have `read`"),
        ("[token.a]\nread = [\"*\"]", "needs `file`"),
        ("[token.a]\nfile = \"/missing/token\"", "/missing/token"),
        ("[client.a]\nread = [\"*\"]", "--tls-ca"),
    ] {
        fs::write(&file, text).unwrap();
        fail(&[&agent[..], &["--danger-plaintext"]].concat(), 2, &[expected]);
    }
}

#[test]
fn an_agent_without_certificates_refuses_other_machines() {
    let [own] = free_addresses();
    let agent = ["agent", "--name", "a", "--founder", &own, "--advertise", &own];
    let args = |more: &[&'static str]| [&agent[..], more].concat();
    fail(&args(&["--listen", "0.0.0.0:0"]), 2, &["0.0.0.0:0", "--tls-ca", "--danger-plaintext"]);
    fail(&["status", "--connect", "10.255.255.1:7101"], 2, &["10.255.255.1:7101", "--danger-plaintext"]);
    let allow = [&agent[..], &["--listen", &own, "--danger-plaintext", "--allow-client", "x"]].concat();
    fail(&allow, 2, &["--tls-ca, --tls-cert and --tls-key"]);

    let port = own.rsplit_once(':').unwrap().1;
    let everywhere = format!("0.0.0.0:{port}");
    let plaintext = [&agent[..], &["--listen", &everywhere, "--danger-plaintext"]].concat();
    let dir = tempfile::tempdir().unwrap();
    let plaintext =
        Process::spawn(leasehold(&plaintext).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(dir.path()));
    wait_for("the agent", || plaintext.stdout().starts_with("ready ").then_some(()));
}
