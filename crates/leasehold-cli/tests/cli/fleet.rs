//! Identical replicas form a cluster, which grows and shrinks with them.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{
    harness::{
        Cluster, LONG_TTL, NO_EARLIER_CLUSTER, Process, command, free_addresses, json_lines, leasehold,
        program_path, report_skipped, wait_for,
    },
    moved_names::{unshare_args, with_hosts},
    replicas::{
        Replicas, UNTIL_ENDED, first_line, new_secret, output, printed, ready, stop, wait_for_members,
    },
};

/// The whole answer to `GET /readyz`.
fn readyz(address: &str) -> Option<String> {
    let (mut stream, mut answer) = (TcpStream::connect(address).ok()?, String::new());
    write!(stream, "GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").ok()?;
    stream.read_to_string(&mut answer).ok().map(|_| answer)
}

#[test]
fn lease_survives_while_three_replicas_become_five_then_two_then_one() {
    let addresses = free_addresses::<5>();
    let replicas = Replicas::at(&addresses);
    let agent = ["agent", "--ttl", LONG_TTL, "--ttl-max", LONG_TTL];
    let start = || replicas.spawn(&agent);
    let start_first = || replicas.spawn(&[&agent[..], &["--discover", &addresses[..3].join(",")]].concat());
    let mut agents = vec![start_first(), start_first(), start_first()];
    let cluster = replicas.init();
    let mut run = replicas.spawn(&[&["run", "orders"][..], &UNTIL_ENDED].concat());
    let token = first_line(&mut run);
    let names: BTreeSet<String> = agents.iter_mut().map(|agent| ready(agent, "agent")).collect();
    assert_eq!(names.len(), 3, "{names:?}");
    replicas.output(&["run", "long", "--ttl", "1h", "--", "true"]).assert(1, &[LONG_TTL, "--ttl-max"]);

    agents.extend([start(), start()]);
    for agent in &mut agents {
        assert_eq!(ready(agent, "cluster"), cluster);
    }
    replicas.wait_for_members(5);
    stop(agents.drain(..3));
    replicas.wait_for_members(2);
    stop(agents.drain(..1));
    replicas.wait_for_members(1);

    assert_eq!(json_lines(&replicas.output(&["holder", "orders", "--json"]).stdout)[0]["token"], *token);
    run.signal(Signal::TERM);
    run.wait().assert(128 + 15, &[]);
    stop(agents);
}

#[test]
fn replicas_wait_for_init_and_say_so() {
    let [a, b, c, http] = free_addresses();
    let replicas = Replicas::at(&[a, b, c]);
    let mut agents =
        [replicas.spawn(&["agent", "--http", &http]), replicas.spawn(&["agent"]), replicas.spawn(&["agent"])];
    let reason = wait_for("the reason", || readyz(&http).filter(|answer| answer.contains("leasehold init")));
    assert!(reason.starts_with("HTTP/1.1 503"), "{reason}");
    wait_for("the reason in the log", || agents[0].stderr().contains("leasehold init").then_some(()));
    let ticket = printed(&mut replicas.command(&["ticket", "billing"]));
    output(replicas.command(&["init"]).env("LEASEHOLD_TICKET", ticket)).assert(1, &["member"]);
    assert!(agents.iter().all(|agent| agent.stdout().is_empty()));

    let cluster = replicas.init();
    for agent in &mut agents {
        assert_eq!(ready(agent, "cluster"), cluster);
    }
    replicas.output(&["run", "orders", "--no-wait", "--", "true"]).assert(0, &[]);
    replicas.output(&["init"]).assert(1, &[&cluster, "already"]);
    replicas.output(&["init", "--local"]).assert(2, &["forms by itself"]);
}

#[test]
fn voter_with_a_data_directory_leaves_only_with_leave_on_stop() {
    let (replicas, dir) = (Replicas::at(&free_addresses::<3>()), tempfile::tempdir().unwrap());
    let start = |name: &str, leaves: &str| {
        let mut agent = replicas.command(&["agent", "--name", name, "--dead-after", "5m", "--data-dir"]);
        Process::spawn(agent.arg(dir.path().join(name)).env("LEASEHOLD_LEAVE_ON_STOP", leaves))
    };
    let [_a, b, c] = [start("a", ""), start("b", "false"), start("c", "true")];
    replicas.init();
    replicas.wait_for_members(3);
    stop([b]);
    replicas.wait_for_members(3);
    let mut b = start("b", "false");
    first_line(&mut b);
    stop([c]);
    replicas.wait_for_members(2);
}

/// The first process of a container gets only the signals that it handles.
#[test]
fn replica_stops_as_the_first_process_of_a_container() {
    let flags = [&["--pid"][..], &["--user", "--map-root-user", "--pid"]].into_iter().find(|flags| {
        command("unshare").args(*flags).args(["--fork", "true"]).output().is_ok_and(|it| it.status.success())
    });
    let Some(flags) = flags else {
        return report_skipped("an agent as process 1", "needs the right to run unshare");
    };
    let [address] = free_addresses();
    for (expect, log) in [("3", "waiting"), ("1", "ready ")] {
        let mut unshare = command("unshare");
        unshare.args(flags).args(["--fork", "--kill-child", program_path(), "agent"]);
        let parent =
            Process::spawn(unshare.args(["--discover", &address, "--expect", expect, "--ttl-max", "2s"]));
        wait_for(log, || (parent.stderr() + &parent.stdout()).contains(log).then_some(()));
        let child = fs::read_to_string(format!("/proc/{0}/task/{0}/children", parent.pid())).unwrap();
        kill_process(Pid::from_raw(child.trim().parse().unwrap()).unwrap(), Signal::TERM).unwrap();
        parent.wait().assert(0, &["stopping"]);
    }
}

#[test]
fn agents_and_a_holder_follow_a_name_whose_addresses_all_change() {
    let Some(unshare) = unshare_args() else {
        return report_skipped("a DNS name for replicas", "needs the right to mount in a namespace");
    };
    let (dir, secret) = (tempfile::tempdir().unwrap(), new_secret());
    let hosts = dir.path().join("hosts");
    let ips: [String; 6] =
        std::array::from_fn(|_| free_addresses::<1>()[0].split(':').next().unwrap().to_owned());
    // One write in place, of the same length: the namespaces would not see a new file, and nobody may see an empty one.
    let list = |ips: &[String]| {
        let lines: String = ips.iter().map(|ip| format!("{ip} app\n")).collect();
        let mut file = fs::File::options().write(true).create(true).truncate(false).open(&hosts).unwrap();
        file.write_all(format!("{lines:200}\n").as_bytes()).unwrap();
    };
    let command = |args: &[&str]| {
        let mut command = leasehold(args);
        with_hosts(
            unshare,
            &hosts,
            command.env("LEASEHOLD_SECRET", &secret).env("LEASEHOLD_CONNECT", "app:7100"),
        )
    };
    let start = |ip: &String| {
        Process::spawn(&mut command(&[
            "agent",
            "--discover",
            "app:7100",
            "--listen",
            &format!("{ip}:7100"),
            "--ttl",
            LONG_TTL,
            "--ttl-max",
            LONG_TTL,
        ]))
    };
    list(&ips[..3]);
    let mut agents: Vec<Process> = ips[..3].iter().map(start).collect();
    output(&mut command(&["init", "--holders-gone"])).assert(0, &[]);
    let mut run = Process::spawn(&mut command(&[&["run", "orders"][..], &UNTIL_ENDED].concat()));
    let token = first_line(&mut run);
    for new in 3..6 {
        list(&ips[new - 3..=new]);
        agents.push(start(&ips[new]));
        assert_eq!(ready(&mut agents[3], "address"), format!("{}:7100", ips[new]));
        stop(agents.drain(..1));
        list(&ips[new - 2..=new]);
    }
    wait_for_members(3, command(&["members", "--json"]));
    assert_eq!(json_lines(&output(&mut command(&["holder", "orders", "--json"])).stdout)[0]["token"], *token);
    // Only a holder that has found the new agents hears of this.
    output(&mut command(&["revoke", "orders", "--reason", "the end of the test"])).assert(0, &[]);
    run.wait().assert(76, &["the end of the test"]);
}

#[test]
fn running_cluster_moves_from_founders_and_certificates_to_discovery_and_a_secret() {
    let (addresses, dir) = (free_addresses::<3>(), tempfile::tempdir().unwrap());
    let (list, names) = (addresses.join(","), ["a", "b", "c"]);
    let command = |name: &str, args: &[&str], variables: &[&str]| {
        let mut command = leasehold(args);
        command.current_dir(dir.path()).env("LEASEHOLD_CONNECT", &list);
        if variables.contains(&"certificate") {
            command.env("LEASEHOLD_TLS_CA", "ca.crt").env("LEASEHOLD_TLS_CERT", format!("{name}.crt"));
            command.env("LEASEHOLD_TLS_KEY", format!("{name}.key"));
        }
        if variables.contains(&"secret") {
            command.env("LEASEHOLD_SECRET_FILE", "secret");
        }
        command
    };
    fs::write(dir.path().join("secret"), new_secret()).unwrap();
    printed(&mut command("", &["certs", "init", "--dir", "."], &[]));
    printed(&mut command("", &["certs", "issue", "a", "b", "c", "job", "--dir", "."], &[]));
    let start = |index: usize, flags: &[&str], variables: &[&str]| {
        let name = names[index];
        let args = ["agent", "--name", name, "--listen", &addresses[index], "--data-dir", name];
        Process::spawn(command(name, &args, variables).args(NO_EARLIER_CLUSTER).args(flags))
    };
    let founders = ["--founder", &list];
    let mut agents: Vec<Process> = (0..3).map(|index| start(index, &founders, &["certificate"])).collect();
    let cluster = ready(&mut agents[0], "cluster");
    let both = ["certificate", "secret"];
    let mut run = Process::spawn(&mut command(
        "job",
        &[&["run", "orders", "--ttl", LONG_TTL][..], &UNTIL_ENDED].concat(),
        &both,
    ));
    let token = first_line(&mut run);

    for (variables, old_client) in [(&both[..], 0), (&["secret"], 1)] {
        for index in 0..3 {
            wait_for_members(3, command("job", &["members", "--json"], &both));
            stop(agents.drain(..1));
            agents.push(start(
                index,
                &["--discover", &list, "--expect", "3", "--ttl-max", LONG_TTL],
                variables,
            ));
            assert_eq!(ready(&mut agents[2], "cluster"), cluster);
        }
        output(&mut command("job", &["leases"], &["certificate"])).assert(old_client, &[]);
    }
    let holder = printed(&mut command("", &["holder", "orders", "--json"], &["secret"]));
    assert!(holder.contains(&token), "{holder}");
    output(&mut command("", &["revoke", "orders", "--reason", "the end of the test"], &["secret"]))
        .assert(0, &[]);
    run.wait().assert(76, &["the end of the test"]);
}

#[test]
fn replica_that_is_not_among_the_founders_joins_them_only_as_a_learner() {
    let cluster = Cluster::start("4s");
    let (founders, [address]) = (cluster.addresses().join(","), free_addresses());
    let start = |flags: &[&str]| {
        let args = ["agent", "--listen", &address, "--founder", &founders, "--ttl", "4s", "--data-dir"];
        Process::spawn(leasehold(&args).arg(cluster.path(&address)).args(NO_EARLIER_CLUSTER).args(flags))
    };
    start(&[]).wait().assert(2, &["its list lacks its address", "--learner-only"]);

    let mut learner = start(&["--learner-only"]);
    first_line(&mut learner);
    let members = cluster.json(&["members"]);
    let member = members.iter().find(|member| member["address"] == *address).unwrap();
    assert_eq!(member["may_vote"], false);
}

#[test]
fn dead_voter_does_not_keep_another_one_from_leaving() {
    let mut cluster = Cluster::start("4s");
    cluster.kill(0);
    wait_for("the leader to miss it", || {
        let members = json_lines(&cluster.output(&["members", "--json"]).stdout);
        let dead = members.into_iter().find(|member| member["agent"] == "agent-0")?;
        dead["last_contact_ms"].as_u64().is_none_or(|ms| ms > 2_000).then_some(())
    });
    cluster.output(&["leave", "agent-1"]).assert(0, &[]);
    cluster.take(1).wait().assert(0, &[]);
    cluster.output(&["run", "orders", "--wait", "30s", "--", "true"]).assert(0, &[]);
}
