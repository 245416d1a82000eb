//! `--ticket-file` is read again, and `run` names a ticket that has expired.

use std::{fs, time::Duration};

use leasehold::security::{Role, Secret};

use crate::{
    harness::{Process, free_addresses, leasehold, wait_for},
    replicas::{Replicas, UNTIL_ENDED},
};

#[test]
fn run_names_an_expired_ticket_and_goes_on_with_a_renewed_one() {
    let (addresses, dir) = (free_addresses::<1>(), tempfile::tempdir().unwrap());
    let (replicas, file) = (Replicas::at(&addresses), dir.path().join("ticket"));
    let _agent = replicas.spawn(&["agent", "--name", "a"]);
    replicas.init();
    let secret: Secret = replicas.secret.parse().unwrap();
    let issue = |seconds| {
        let ticket = secret.ticket("service", Role::Client, &addresses, Duration::from_secs(seconds));
        fs::write(file.with_extension("new"), ticket.unwrap().reveal()).unwrap();
        fs::rename(file.with_extension("new"), &file).unwrap();
    };
    let run = || {
        let mut command = leasehold(&["run", "job", "--ttl", "3s", "--ticket-file"]);
        Process::spawn(command.arg(&file).args(UNTIL_ENDED))
    };
    let waiters = || replicas.output(&["holder", "job", "--json"]).stdout.contains("\"waiters\":1");
    // On a busy machine, the ticket may expire before both have connected.
    let (holder, standby) = wait_for("a holder and a standby", || {
        issue(3);
        let mut holder = run();
        wait_for("the holder", || (!holder.is_running() || !holder.stdout().is_empty()).then_some(()));
        let mut standby = run();
        wait_for("the standby", || (!standby.is_running() || waiters()).then_some(()));
        standby.is_running().then_some((holder, standby))
    });

    let expiry = "the ticket of service has expired";
    holder.wait().assert(76, &[expiry, file.to_str().unwrap()]);
    wait_for("the standby to name the ticket", || standby.stderr().contains(expiry).then_some(()));
    issue(3_600);
    wait_for("the standby to get the lease", || (!standby.stdout().is_empty()).then_some(()));
}
