//! `secret` and `ticket`: what each of them permits, which one is used, and where neither may appear.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use rustix::process::Signal;

use crate::{
    harness::{NO_EARLIER_CLUSTER, Process, command, free_addresses, leasehold, program_path, wait_for},
    replicas::{Replicas, first_line, new_secret, output, printed, stop},
};

/// Whether the text has the random part of a secret, or the end of a ticket's key.
fn reveals(text: &str, secret: &str) -> bool {
    secret.split('.').filter(|part| part.len() > 40).any(|part| text.contains(&part[part.len() - 20..]))
}

#[test]
fn ticket_is_all_that_a_client_needs_and_permits_only_its_role() {
    let (replicas, dir) = (Replicas::at(&free_addresses::<1>()), tempfile::tempdir().unwrap());
    let _agent = replicas.spawn(&["agent", "--name", "a"]);
    replicas.init();
    let ticket = |role: &str| printed(&mut replicas.command(&["ticket", "billing", "--role", role]));
    let (client, reader) = (ticket("client"), ticket("reader"));
    let with = |ticket: &str, args: &[&str]| output(leasehold(args).env("LEASEHOLD_TICKET", ticket));
    let nested = with(&client, &["run", "orders", "--", program_path(), "holder", "orders"]);
    assert!(nested.code == 0 && nested.stdout.contains("billing"), "{nested:?}");
    with(&client, &["leave", "a"]).assert(1, &["member"]);
    with(&client, &["run", "orders", "--as", "anna", "--", "true"]).assert(2, &["\"billing\"", "--as"]);
    assert!(with(&reader, &["status"]).stdout.contains("no end"));
    with(&reader, &["run", "orders", "--", "true"]).assert(1, &["reader"]);
    with(&client[..client.len() - 9], &["leases"]).assert(2, &["LEASEHOLD_TICKET", "incomplete"]);
    let mut from_pipe = command("sh");
    from_pipe.args(["-c", "echo \"$T\" | \"$0\" leases --ticket-file /dev/stdin", program_path()]);
    output(from_pipe.env("T", &reader)).assert(0, &[]);

    // A flag precedes a variable, and that the file. Among equals, the ticket is used.
    let path = |name: &str, text: &str| {
        fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).to_str().unwrap().to_owned()
    };
    let (secret_file, reader_file) = (path("secret", &replicas.secret), path("reader", &reader));
    let config = path("config.toml", &format!("ticket-file = {reader_file:?}"));
    let run = |flags: &[&str], ticket: &str| {
        let args = [&["run", "orders"], flags, &["--", "true"]].concat();
        output(replicas.command(&args).env("LEASEHOLD_TICKET", ticket))
    };
    run(&[], &reader).assert(1, &["reader"]);
    run(&["--secret-file", &secret_file], &reader).assert(0, &[]);
    run(&["--ticket-file", &reader_file], &client).assert(1, &["reader"]);
    run(&["--config", &config], "").assert(0, &[]);
    output(&mut leasehold(&["run", "orders", "--config", &config, "--", "true"])).assert(1, &["reader"]);
    output(replicas.command(&["leases"]).env("LEASEHOLD_SECRET_FILE", &secret_file))
        .assert(2, &["LEASEHOLD_SECRET and LEASEHOLD_SECRET_FILE"]);
}

/// The command lines of a process and of its descendants, as `ps` shows them.
#[cfg(target_os = "linux")]
fn command_lines(pid: i32) -> String {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children: String = threads.map(|thread| read(thread.path().join("children"))).collect();
    let descendants: String =
        children.split_whitespace().map(|child| command_lines(child.parse().unwrap())).collect();
    read(format!("/proc/{pid}/cmdline").into()) + &descendants
}

#[test]
#[cfg(target_os = "linux")]
fn secret_is_in_no_log_and_no_command_line() {
    let replicas = Replicas::at(&free_addresses::<1>());
    let agent = Process::spawn(replicas.command(&["agent"]).env("RUST_LOG", "trace"));
    replicas.init();
    let mut run = replicas.spawn(&[&["run", "orders"][..], &crate::replicas::UNTIL_ENDED].concat());
    first_line(&mut run);
    let other = new_secret();
    let refused = output(replicas.command(&["leases"]).env("LEASEHOLD_SECRET", &other));
    refused.assert(1, &["secret"]);
    assert!(reveals(&other, &other) && !reveals(&refused.stderr, &other));
    let lines = command_lines(agent.pid()) + &command_lines(run.pid());
    assert!(lines.contains("__guard") && !reveals(&lines, &replicas.secret));
    for process in [run, agent] {
        process.signal(Signal::TERM);
        let output = process.wait();
        assert!(!reveals(&(output.stdout + &output.stderr), &replicas.secret));
    }
}

#[test]
fn secret_in_the_wrong_place_is_refused_and_not_quoted() {
    let (replicas, dir) = (Replicas::at(&free_addresses::<1>()), tempfile::tempdir().unwrap());
    let config = dir.path().join("config.toml");
    for text in [&replicas.secret, &printed(&mut replicas.command(&["ticket", "billing"]))] {
        fs::write(&config, format!("\nsecret-file = {text:?}")).unwrap();
        let with_variable = |command: &str, name: &str| output(leasehold(&[command]).env(name, text));
        for (output, place) in [
            (output(&mut leasehold(&["agent", "--secret", text])), "argument 3"),
            (output(&mut leasehold(&["agent", &format!("--secret-file={text}")])), "argument 2"),
            (output(&mut leasehold(&["status", "--", text])), "argument 3"),
            (output(leasehold(&["status", "--config"]).arg(&config)), "line 2"),
            (with_variable("agent", "LEASEHOLD_EXPECT"), "LEASEHOLD_EXPECT"),
            (with_variable("status", "LEASEHOLD_TICKET_FILE"), "LEASEHOLD_TICKET_FILE"),
            (with_variable("status", "LEASEHOLD_DISCOVER"), "LEASEHOLD_DISCOVER"),
        ] {
            output.assert(2, &[place, "put a secret into LEASEHOLD_SECRET"]);
            assert!(!reveals(&output.stderr, text), "{place}");
        }
    }
    for weak in [
        output(replicas.command(&["agent"]).env("LEASEHOLD_SECRET", "hunter2")),
        output(&mut leasehold(&["agent", "--secret", "hunter2"])),
        output(&mut leasehold(&["agent", "--secret=hunter2"])),
    ] {
        assert!(
            weak.code == 2 && weak.stderr.contains("secret") && !weak.stderr.contains("hunter2"),
            "{weak:?}"
        );
    }
    output(&mut leasehold(&["ticket", "billing"])).assert(2, &["LEASEHOLD_SECRET"]);
    output(&mut leasehold(&["secret", "--secret-file", "new"])).assert(2, &["only read"]);
}

#[test]
fn each_secret_is_new_and_has_its_own_public_authority() {
    let (one, other) = (new_secret(), new_secret());
    let authority =
        |secret: &str| printed(leasehold(&["secret", "--authority"]).env("LEASEHOLD_SECRET", secret));
    assert!(authority(&one).starts_with("-----BEGIN CERTIFICATE-----") && !reveals(&authority(&one), &one));
    assert_ne!(authority(&one), authority(&other));
}

#[test]
fn sighup_reads_the_secret_file_again() {
    let (replicas, dir) = (Replicas::at(&free_addresses::<1>()), tempfile::tempdir().unwrap());
    let (file, new) = (dir.path().join("secret"), new_secret());
    fs::write(&file, &replicas.secret).unwrap();
    let mut agent = Process::spawn(replicas.command(&["agent", "--secret-file"]).arg(&file));
    replicas.init();
    first_line(&mut agent);
    let reload = |text: &str, count: usize| {
        fs::write(&file, text).unwrap();
        agent.signal(Signal::HUP);
        wait_for("the reload", || {
            (agent.stderr().matches("permissions again").count() == count).then_some(())
        });
    };
    reload("hunter2", 1);
    assert!(
        agent.stderr().contains("the old secret stays in use; correct the file error"),
        "{}",
        agent.stderr()
    );
    replicas.output(&["leases"]).assert(0, &[]);
    reload(&new, 2);
    output(replicas.command(&["leases"]).env("LEASEHOLD_SECRET", &new)).assert(0, &[]);
    replicas.output(&["leases"]).assert(1, &["secret"]);
}

fn mode_of(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn file_with_a_secret_or_a_ticket_is_not_left_readable_for_everybody() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"
        umask 022
        "$0" secret > secret
        "$0" ticket job --secret-file secret > ticket
        "$0" secret --authority --secret-file secret > authority
        touch of-group appended
        chmod 640 of-group
        chmod 666 appended
        "$0" secret > of-group
        "$0" secret >> appended
    "#;
    output(command("sh").args(["-ec", script, program_path()]).current_dir(&dir)).assert(0, &[]);

    for (name, mode) in
        [("secret", 0o600), ("ticket", 0o600), ("authority", 0o644), ("of-group", 0o640), ("appended", 0o600)]
    {
        let path = dir.path().join(name);
        assert!(path.metadata().unwrap().len() > 0 && mode_of(&path) == mode, "{name}: {:o}", mode_of(&path));
    }
}

/// All files and folders below this one.
fn content_of(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for item in dir.read_dir().unwrap() {
        let path = item.unwrap().path();
        if path.is_dir() {
            paths.extend(content_of(&path));
        }
        paths.push(path);
    }
    paths
}

#[test]
fn content_of_a_data_directory_is_private_and_the_directory_keeps_its_mode() {
    let ([address], dir) = (free_addresses(), tempfile::tempdir().unwrap());
    let data = dir.path().join("data");
    let use_directory = || {
        let mut agent = command("sh");
        agent.args(["-c", r#"umask 0; exec "$0" "$@""#, program_path(), "agent", "--listen", &address]);
        agent.args(["--founder", &address]).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(&data);
        let mut agent = Process::spawn(&mut agent);
        first_line(&mut agent);
        printed(&mut leasehold(&["run", "orders", "--connect", &address, "--", "true"]));
        stop([agent]);

        let content = content_of(&data);
        assert!(
            ["identity", "history", "seal", "log/db"].iter().all(|name| content.contains(&data.join(name)))
        );
        for path in content.into_iter().filter(|path| !path.is_symlink()) {
            assert_eq!(mode_of(&path) & 0o077, 0, "{path:?}");
        }
    };

    use_directory();
    assert_eq!(mode_of(&data), 0o700);

    // As an earlier release has left it. A link leads to something that is not the agent's.
    let outside = dir.path().join("outside");
    fs::write(&outside, "").unwrap();
    for path in content_of(dir.path()) {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    std::os::unix::fs::symlink(&outside, data.join("link")).unwrap();
    use_directory();
    assert_eq!([mode_of(&data), mode_of(&outside)], [0o755; 2]);
}
