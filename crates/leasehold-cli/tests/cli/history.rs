//! `history`: why did the job not run last night?

use std::fs;

use serde_json::Value;

use crate::harness::{Cluster, LONG_TTL, SHORT_TTL, wait_for};

/// The kinds of all events of a name.
fn events(cluster: &Cluster, name: &str) -> Vec<String> {
    let events = cluster.json(&["history", name]);
    events.iter().map(|event| event["event"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn history_has_grants_waits_refusals_and_revocations_also_after_a_restart() {
    let mut cluster = Cluster::start(LONG_TTL);
    let holder = cluster.run("orders", "holder", &["--as", "holder"]);
    holder.wait_started();
    assert_eq!(cluster.output(&["run", "orders", "--as", "refused", "--no-wait", "--", "true"]).code, 75);
    assert_eq!(cluster.output(&["run", "orders", "--as", "patient", "--wait", "1s", "--", "true"]).code, 75);
    let next = cluster.run("orders", "next", &["--as", "next", "--ttl", SHORT_TTL]);
    cluster.wait_for_waiters("orders", 1);
    assert_eq!(cluster.output(&["revoke", "orders", "--reason", "maintenance"]).code, 0);
    next.wait_started();
    next.process.kill();
    wait_for("the expiry", || (cluster.holder("orders")["held"] == false).then_some(()));
    let expected =
        ["granted", "not_acquired", "queued", "left_queue", "queued", "revoked", "ended", "granted", "ended"];
    assert_eq!(events(&cluster, "orders"), expected);
    assert_eq!(events(&cluster, "other"), [""; 0]);
    let before = cluster.json(&["history", "orders"]);
    assert_eq!(before[1]["agent"], "refused");
    assert!(before[1]["reason"].as_str().unwrap().contains("held by holder"), "{}", before[1]);
    assert!(before[1]["seen_by"].is_string() && before[0]["seen_by"].is_null());
    assert_eq!((&before[5]["reason"], &before[8]["how"]), (&"maintenance".into(), &"expired".into()));
    assert_eq!((&before[6]["cause"], &before[8]["cause"]), (&Value::Null, &"silent".into()));

    // Old entries are applied again, and keep their times.
    wait_for("the history on the disk", || {
        let is_written = |n: usize| {
            let file = fs::read(cluster.path(&n.to_string()).join("history")).unwrap_or_default();
            file.windows(7).any(|bytes| bytes == b"refused").then_some(())
        };
        (0..3).find_map(is_written)
    });
    cluster.kill_all();
    cluster.start_all();
    let after = cluster.json(&["history", "orders"]);
    assert_eq!(after, before);
    let text = cluster.output(&["history"]).stdout;
    assert!(text.contains("revoked the lease of holder: maintenance"), "{text}");
    assert!(text.contains("the lease of next ended: expired, because it fell silent"), "{text}");
    assert_eq!(cluster.json(&["history", "orders", "--since", "1ms"]), [] as [Value; 0]);
}

#[test]
fn history_tells_that_there_was_no_majority() {
    let mut cluster = Cluster::start(LONG_TTL);
    cluster.kill(0);
    cluster.kill(1);
    assert_eq!(cluster.output(&["run", "nightly", "--wait", "3s", "--", "true"]).code, 69);
    let output = cluster.output(&["history", "nightly"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("didn't get it: "), "{output:?}");
    assert_eq!(output.stderr.lines().count(), 2, "two agents are silent: {output:?}");
}
