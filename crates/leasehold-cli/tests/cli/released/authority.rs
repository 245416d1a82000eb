//! The authority that `certs init` of a release has created, and the certificates that it has issued.

use super::recording::unpack;
use crate::{
    certs::tls_flags,
    harness::{Cluster, Process, free_addresses, leasehold},
};

#[test]
fn authority_issues_certificates_that_work_beside_its_old_ones() {
    ["0.2.0", "0.3.0"].into_iter().for_each(check_authority);
}

fn check_authority(release: &str) {
    let (dir, _) = unpack(release, "certs", &[]);
    let certs = dir.path().join("certs");
    for (name, role) in [("agent-0", "member"), ("new-client", "client")] {
        let mut issue = leasehold(&["certs", "issue", name, "--role", role, "--dir"]);
        Process::spawn(issue.arg(&certs)).wait().assert(0, &[]);
    }

    let mut cluster = Cluster::stopped(&free_addresses::<1>(), "10s");
    cluster.add_flags(0, &tls_flags(&certs, "agent-0"));
    cluster.start_all();

    for (name, code) in [("old-member", 0), ("old-client", 0), ("new-client", 0), ("old-reader", 1)] {
        let mut run = cluster.command(&["run", "orders"]);
        Process::spawn(run.args(tls_flags(&certs, name)).args(["--", "true"])).wait().assert(code, &[]);
    }
}
