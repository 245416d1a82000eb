//! The directory of `--local`, as a released server left it while a command held a lease.

use std::fs;

use super::{data_directory::contains, recording::unpack};
use crate::harness::{Process, json_lines, leasehold, wait_for};

#[test]
fn local_cluster_keeps_its_lease_the_run_of_its_job_and_its_tokens() {
    ["0.1.8", "0.2.0", "0.3.0"].into_iter().for_each(check_local_cluster);
}

fn check_local_cluster(release: &str) {
    let (dir, recorded) = unpack(release, "local", &["local/data"]);
    let directory = dir.path().join("local");
    let local = |command: &str, args: &[&str]| {
        let mut command = leasehold(&[command, "--local"]);
        Process::spawn(command.args(args).env("LEASEHOLD_LOCAL_DIR", &directory)).wait()
    };

    // A server that a client has started would outlive the test, because the recorded lease lasts for a day.
    let endpoint = || fs::read_to_string(directory.join("endpoint")).unwrap();
    let old_endpoint = endpoint();
    let mut server = Process::spawn(leasehold(&["local-server"]).arg(&directory));
    wait_for("the server", || {
        assert!(server.is_running(), "{}", server.stderr());
        (endpoint() != old_endpoint).then_some(())
    });

    let status = &json_lines(&local("status", &["--json"]).stdout)[0];
    for key in ["cluster", "node", "leases"] {
        assert_eq!(status[key], recorded["status"][key], "{key}");
    }
    for report in recorded["names"].as_array().unwrap() {
        let found = &json_lines(&local("holder", &[report["name"].as_str().unwrap(), "--json"]).stdout)[0];
        assert!(contains(found, report), "found {found}\nrecorded {report}");
    }

    local("run", &["held", "--no-wait", "--", "true"]).assert(75, &[]);
    let token = local("run", &["ended", "--", "sh", "-c", "echo $LEASEHOLD_TOKEN"]).stdout;
    let last_token: u64 = recorded["last_token"].as_str().unwrap().parse().unwrap();
    assert!(token.trim().parse::<u64>().unwrap() > last_token, "{token}");
}
