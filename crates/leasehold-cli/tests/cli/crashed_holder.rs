//! A program with an embedded agent is killed while it holds a lease, and starts again.

use std::{path::Path, time::Duration};

use leasehold::Agent;

use crate::harness::{NO_EARLIER_CLUSTER, Process, command, free_addresses, json_lines, leasehold, wait_for};

/// This environment variable makes the test program such a program. It has the data directory, the agent's address and
/// the other founders, separated by spaces.
const HOLDER: &str = "LEASEHOLD_TEST_HOLDER";
/// Much longer than the test may take.
const TTL: Duration = Duration::from_secs(600);

/// Not a test. The test program starts itself with this filter as the program that is killed.
#[test]
fn holder() {
    let Ok(settings) = std::env::var(HOLDER) else { return };
    let words: Vec<&str> = settings.split(' ').collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let agent = Agent::builder("holder")
            .listen(words[1])
            .founders(words[1..].iter().copied())
            .danger_holders_gone()
            .data_dir(Path::new(words[0]));
        let agent = agent.start().await.unwrap();
        println!("\nstarted");
        if let Ok(lease) = agent.lease("x").ttl(TTL).ends_with_process().try_acquire().await {
            println!("\nheld {}", lease.token());
            std::future::pending::<()>().await;
        }
        std::future::pending::<()>().await;
    });
}

#[test]
#[cfg(target_os = "linux")]
fn lease_that_ends_with_its_process_ends_when_it_starts_again() {
    let dir = tempfile::tempdir().unwrap();
    let addresses: [String; 3] = free_addresses();
    let founders = addresses.join(",");
    let others = [1, 2].map(|n| {
        let args =
            ["agent", "--name", &format!("other-{n}"), "--listen", &addresses[n], "--founder", &founders];
        let data_dir = dir.path().join(n.to_string());
        Process::spawn(leasehold(&args).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(data_dir))
    });
    let start_holder = |text: &str| {
        let settings = format!("{} {}", dir.path().join("0").display(), addresses.join(" "));
        let mut program = command(std::env::current_exe().unwrap());
        program.args(["--exact", "crashed_holder::holder", "--nocapture"]).env(HOLDER, settings);

        // The other agents don't see these wills.
        let process = Process::spawn(program.env("LEASEHOLD_WILL_DIR", dir.path().join("wills")));
        wait_for(text, || process.stdout().contains(text).then_some(()));
        process
    };
    start_holder("held ").kill();
    // This waiter is the first in the queue.
    let run = ["run", "x", "--connect", &addresses[1], "--", "echo", "acquired"];
    let waiter = Process::spawn(&mut leasehold(&run));
    wait_for("the waiter", || {
        let holder =
            Process::spawn(&mut leasehold(&["holder", "x", "--connect", &addresses[1], "--json"])).wait();
        holder.stdout.contains("\"waiters\":1").then_some(())
    });
    let again = start_holder("started");
    // Long before the ttl has passed.
    let output = waiter.wait();
    assert!(output.code == 0 && output.stdout.contains("acquired"), "{output:?}");
    let history = |flags: &[&str]| {
        Process::spawn(leasehold(&["history", "x", "--connect", &addresses[1]]).args(flags)).wait().stdout
    };
    let end = json_lines(&history(&["--json"])).into_iter().find(|event| event["event"] == "ended").unwrap();
    assert_eq!((&end["how"], &end["cause"]), (&"expired".into(), &"process_ended".into()), "{end}");
    let text = history(&[]);
    assert!(text.contains("the lease of holder ended: expired, because its process had ended"), "{text}");
    again.kill();
    others.into_iter().for_each(Process::kill);
}
