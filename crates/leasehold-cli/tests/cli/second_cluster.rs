//! Another cluster begins to answer at the address in `--join`.

use tempfile::TempDir;

use crate::{
    harness::{Process, free_addresses, json_lines, leasehold, wait_for},
    replicas::{first_line, output, ready, stop},
};

const SHORT_BOOTSTRAP_WAIT: [&str; 4] = ["--ttl", "2s", "--ttl-max", "2s"];

fn spawn(address: &str, flags: &[&str]) -> Process {
    let mut agent = leasehold(&["agent", "--name", address, "--listen", address]);
    Process::spawn(agent.args(SHORT_BOOTSTRAP_WAIT).args(flags))
}

fn start(address: &str, flags: &[&str]) -> Process {
    let mut agent = spawn(address, flags);
    first_line(&mut agent);
    agent
}

fn start_alone(address: &str, dir: &TempDir) -> Process {
    let data = dir.path().to_str().unwrap();
    start(address, &["--founder", address, "--data-dir", data, "--danger-holders-gone"])
}

fn start_pair(addresses: [&str; 2]) -> [Process; 2] {
    let mut agents = addresses.map(|address| spawn(address, &["--founder", &addresses.join(",")]));
    agents.iter_mut().for_each(|agent| _ = first_line(agent));
    agents
}

#[test]
#[ignore = "waits until the agent asks its list again; .ci/full runs it"]
fn only_voter_stops_with_the_error_of_its_start_when_the_cluster_to_join_answers() {
    let [own, other, nobody] = free_addresses();
    let [dir, other_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let data = dir.path().to_str().unwrap();

    // Of the two clusters, the later one is the trial.
    stop([start_alone(&other, &other_dir)]);
    stop([start_alone(&own, &dir)]);

    // The only voter would wait for a silent address, so an agent without a cluster answers there.
    let without_cluster = Process::spawn(&mut leasehold(&[
        "agent",
        "--name",
        &other,
        "--listen",
        &other,
        "--join",
        &nobody,
        "--learner-only",
    ]));
    let both = format!("{own},{other}");
    let alone = start(&own, &["--join", &both, "--data-dir", data]);
    drop(without_cluster);

    let mut to_join = start_alone(&other, &other_dir);
    let error = ["of which it is the only voter", "start it with an empty data directory"];
    alone.wait().assert(74, &error);
    assert!(to_join.is_running());

    let mut again = leasehold(&["agent", "--name", &own, "--listen", &own, "--join", &both]);
    output(again.args(SHORT_BOOTSTRAP_WAIT).args(["--data-dir", data])).assert(1, &error);
}

#[test]
#[ignore = "waits until the agent asks its list again; .ci/full runs it"]
fn cluster_of_two_goes_on_and_status_warns_of_a_cluster_that_only_its_follower_knows() {
    let [first, second, stale, unlisted] = free_addresses();
    let [_leader, follower] = start_pair([&first, &second]);
    stop([follower]);
    let mut follower = start(&second, &["--join", &format!("{first},{second},{stale}")]);

    // A cluster whose agents were all in that list would be a trial, and stop.
    let [mut other, _unlisted] = start_pair([&stale, &unlisted]);

    let warning = format!("a second cluster ({})", ready(&mut other, "cluster"));
    wait_for("the warning", || {
        let rows = json_lines(&output(&mut leasehold(&["status", "--json", "--connect", &first])).stdout);
        rows.first()?["warnings"].to_string().contains(&warning).then_some(())
    });
    assert!(follower.is_running(), "{}", follower.stderr());
}
