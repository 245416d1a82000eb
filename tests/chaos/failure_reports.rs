//! The failure of a user's workload explains itself.

use std::{
    cell::{Cell, RefCell},
    env, fs,
    process::Command,
    rc::Rc,
    time::Duration,
};

use leasehold::{
    Token,
    chaos::{Failure, Fault, FaultPlan, Report, ScheduledFault, Sim, SimBuilder, Target, run_seeds},
};

use crate::{MS, S};

/// Set in the child processes of these tests.
const CHILD: &str = "FAILURE_REPORTS_CHILD";

/// One agent, because further ones only take time. Fault 1 is a pause beyond the ttl, and the others do no harm.
fn cluster(seed: u64) -> SimBuilder {
    let harmless = |start| ScheduledFault::new(start, 100 * MS, Fault::WallClock(Target::Agent(0), 5));
    let pause = ScheduledFault::new(S, 3 * S, Fault::Pause(Target::Holder));
    let faults = FaultPlan::scheduled([harmless(100 * MS), pause, harmless(5500 * MS)]);
    Sim::builder().seed(seed).agents(1).faults(faults).fault_time(6 * S)
}

/// Writes after an await. Returns for each write whether its lease was valid.
async fn writer(sim: Sim, asserts: bool) -> Vec<bool> {
    let writes = Rc::new(RefCell::new(Vec::new()));
    let (client_sim, written) = (sim.clone(), writes.clone());
    sim.respawn_on(0, move |agent| {
        let (sim, writes) = (client_sim.clone(), written.clone());
        async move {
            let Ok(lease) = agent.lease("invoices").ttl(2 * S).acquire().await else { return };
            while lease.check().is_ok() {
                sim.sleep(200 * MS).await;
                let is_valid = lease.check().is_ok();
                sim.note(if is_valid { "writes" } else { "writes <b>late</b>\x1b[2J" });
                assert!(is_valid || !asserts, "the lease is lost");
                writes.borrow_mut().push(is_valid);
            }
        }
    });
    sim.healed().await;
    writes.take()
}

/// The check also asks for progress, which a shorter run lacks.
fn run(seed: u64) -> Result<Report<Vec<bool>>, Box<Failure>> {
    let check = |run: &Report<Vec<bool>>| match run.value.iter().position(|is_valid| !is_valid) {
        Some(index) => Err(format!("write {index} of {} had no lease", run.value.len())),
        None if run.value.len() < 3 => Err("too few writes".to_owned()),
        None => Ok(()),
    };
    cluster(seed).workload(|sim| writer(sim, false)).check(check).run()
}

fn late_write(failure: &Failure) -> Duration {
    failure.history.notes.iter().find(|note| note.text.contains("late")).unwrap().at
}

fn fault_numbers(failure: &Failure) -> Vec<usize> {
    failure.schedule.iter().map(|(number, _)| *number).collect()
}

#[test]
fn a_failed_check_gets_its_moment_its_fault_its_holders_its_notes_and_a_timeline() {
    let failure = run_seeds(0..1, run).unwrap_err();
    let (text, shrunk) = (failure.to_string(), failure.shrunk.as_ref().unwrap());
    for run in [&failure, shrunk] {
        let (at, cause) = (run.violations[0].at, late_write(run));
        assert!(cause <= at && at < cause + 2 * MS, "{at:?} {cause:?}: {text}");
    }
    assert_eq!((fault_numbers(&failure), fault_numbers(shrunk)), (vec![0, 1, 2], vec![1]));
    assert_eq!(failure.is_repeatable, Some(true));
    for part in [
        "faults that it needs (1 of 3)",
        "pause, the holder (agent [0])",
        "holders at that time:",
        "^^^ the violation",
        "invoices: granted to agent-0",
        r"agent 0: writes <b>late</b>\u{1b}[2J  (tests/chaos/failure_reports.rs:",
        "LEASEHOLD_SEEDS=0 LEASEHOLD_FAULTS=1 ",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("std::time::Instant"), "{text}");
    let page = fs::read_to_string(failure.timeline.as_ref().unwrap()).unwrap();
    assert!(
        page.contains("writes &lt;b&gt;late") && !page.contains("<b>late") && page.contains("notes of 0")
    );
}

#[test]
fn a_panic_of_a_client_has_its_time_its_line_and_its_fault() {
    let failure = run_seeds(0..1, |seed| cluster(seed).workload(|sim| writer(sim, true)).run()).unwrap_err();
    let violation = &failure.violations[0];
    assert_eq!(violation.at, late_write(&failure));
    assert!(
        violation.text.contains("the lease is lost, on agent 0, at tests/chaos/failure_reports.rs:"),
        "{failure}"
    );
    assert_eq!(fault_numbers(failure.shrunk.as_ref().unwrap()), [1]);
}

#[test]
fn a_panic_of_the_script_keeps_its_history() {
    let script = |sim: Sim| async move {
        let _lease = sim.ready(0).await.acquire("invoices").await.unwrap();
        sim.note("before the end");
        assert_eq!(sim.agents(), 2);
    };
    let text = cluster(0).workload(script).run().unwrap_err().to_string();
    assert!(text.contains("script: before the end") && text.contains("invoices: agent-0, token "), "{text}");
}

#[test]
fn a_check_that_always_fails_keeps_the_end_of_the_run_and_needs_no_fault() {
    let run = |seed| {
        let check = |run: &Report<()>| {
            assert_eq!(run.seed, 1, "no progress");
            Ok(())
        };
        cluster(seed).workload(|sim| async move { sim.healed().await }).check(check).run()
    };
    let failure = run_seeds(0..1, run).unwrap_err();
    assert!(failure.violations[0].at > 6 * S);
    let text = failure.to_string();
    for part in [
        "no progress",
        "is the end of the run",
        "^^^ the run ends",
        "std::time::Instant",
        "needs no fault",
        "LEASEHOLD_FAULTS=none",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn the_report_says_that_a_replay_differs() {
    let mut calls = 0;
    let result = run_seeds(0..1, |seed| {
        calls += 1;
        let script = move |sim: Sim| async move { sim.sleep(calls * MS).await };
        cluster(seed)
            .workload(script)
            .check(move |_| if calls == 1 { Err("wrong".to_owned()) } else { Ok(()) })
            .run()
    });
    let failure = result.unwrap_err();
    assert!(failure.is_repeatable == Some(false) && failure.shrunk.is_none() && failure.timeline.is_some());
    assert!(failure.to_string().contains("A replay of the seed DIFFERS"), "{failure}");
    assert!(failure.to_string().contains("std::time::Instant"), "{failure}");
    assert!(!failure.to_string().contains("^^^ the violation"), "{failure}");
}

#[test]
fn replays_that_differ_and_fail_alike_are_searched_for_the_cause() {
    let mut calls = 0;
    let result = run_seeds(0..1, |seed| {
        calls += 1;
        let script = move |sim: Sim| async move {
            let client = sim.clone();
            let began = sim.now();
            drop(sim.spawn_on(0, async move {
                for step in 0..30 {
                    client.note(format!("step {step} of call {calls}"));
                    client.sleep(10 * MS).await;
                }
            }));
            sim.finished().await;
            if sim.now() > began + 100 * MS { Err("damaged".to_owned()) } else { Ok(()) }
        };
        let sim = Sim::builder().seed(seed).agents(1).fault_time(300 * MS);
        sim.workload(script).check(|run| run.value.clone()).run()
    });

    let text = result.unwrap_err().to_string();
    assert!(text.contains("step 9 ") && text.contains("^^^ replays fail from here on"), "{text}");
}

/// Works on one job after the other, each for a second. It never finishes a job in which it was paused.
async fn finish_jobs(sim: Sim) -> Result<(), String> {
    let open = Rc::new(RefCell::new(0));
    let client = sim.clone();
    let jobs = open.clone();
    drop(sim.spawn_on(0, async move {
        client.sleep(200 * MS).await;
        jobs.replace(3);
        for _ in 0..3 {
            let began = client.now();
            client.sleep(S).await;
            *jobs.borrow_mut() -= u32::from(client.now() < began + 2 * S);
        }
    }));

    sim.finished().await;
    if open.take() > 0 { Err("a job is not done".to_owned()) } else { Ok(()) }
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn work_that_a_shorter_run_leaves_unfinished_is_not_marked_as_the_violation() {
    let run = |seed| cluster(seed).calm_time(S).workload(finish_jobs).check(|run| run.value.clone()).run();
    let failure = run_seeds(0..1, run).unwrap_err();
    assert!(failure.to_string().contains("^^^ the run ends"), "{failure}");
    assert_eq!(fault_numbers(failure.shrunk.as_ref().unwrap()), [1]);
}

/// Runs a command in a shell, and returns the report of the test in it.
fn report_of(command: &str) -> String {
    let output = Command::new("sh").args(["-c", &format!("{command} --nocapture")]).env(CHILD, "1").output();
    let output = output.unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
#[cfg(unix)]
fn the_command_in_the_report_replays_the_shrunk_run() {
    let mut runs = 0;
    let result = run_seeds(4..5, |seed| {
        runs += 1;
        cluster(seed).workload(|sim| writer(sim, true)).run()
    });
    let failure = result.unwrap_err();
    if env::var_os(CHILD).is_some() {
        return println!("{failure}\nhash {}, {runs} runs", failure.trace.hash);
    }
    let text = failure.to_string();
    let command = text.rsplit_once("replay it alone: ").unwrap().1;
    let replayed = report_of(command);
    assert!(
        replayed.contains(&format!("hash {}, 1 runs", failure.shrunk.unwrap().trace.hash)),
        "{command}: {replayed}"
    );
    let explained = report_of(&command.replacen("LEASEHOLD_FAULTS=1", "", 1));
    for progress in
        ["leasehold: seed 4 fails: a task panicked: the lease is lost", "to find the faults that it needs"]
    {
        assert!(explained.contains(progress) && !replayed.contains(progress), "{progress}: {explained}");
    }
    for (valid, invalid) in [
        ("SEEDS=4", "SEEDS=x"),
        ("SEEDS=4", "SEEDS=4..4"),
        ("FAULTS=1", "FAULTS=1,"),
        ("FAULTS=1", "FAULTS=9"),
    ] {
        let refused = report_of(&command.replacen(valid, invalid, 1));
        assert!(
            refused.contains(" is invalid: ") && refused.contains("no seed has run"),
            "{invalid}: {refused}"
        );
    }
}

/// The report of a run in which `orders/1` expires long before the end. The check fails with the message for its token.
fn report_after_many_other_leases(message: fn(Token) -> String) -> (String, Token) {
    let script = |sim: Sim| async move {
        let agent = sim.ready(0).await;
        let expiring = agent.lease("orders/1").ttl(2 * S).without_renewal().acquire().await.unwrap();
        let _next = agent.lease("orders/1").acquire().await.unwrap();
        for number in 10..30 {
            agent.acquire(&format!("orders/{number}")).await.unwrap().release().await.unwrap();
        }
        expiring.token()
    };
    let token = Rc::new(Cell::new(Token::new(0)));
    let checked = token.clone();
    let check = move |run: &Report<Token>| {
        checked.set(run.value);
        Err(message(run.value))
    };
    let report = Sim::builder().agents(1).workload(script).check(check).run().unwrap_err().to_string();
    (report, token.get())
}

#[test]
fn report_follows_the_token_or_the_name_in_the_message() {
    for message in
        [|token| format!("token={token} has written late"), |_| "two writers of orders/1.".to_owned()]
    {
        let (report, token) = report_after_many_other_leases(message);
        let (_, story) = report.split_once(&format!("the lease with token {token}, ")).expect(&report);
        let lines = Vec::from_iter(story.lines().skip(1).take(3));
        assert!(lines[0].ends_with(&format!("orders/1: granted to agent-0, token {token}")), "{report}");
        assert!(lines[1].contains("ends (expired)") && lines[2].contains("orders/1: granted"), "{report}");
    }

    let (report, _) = report_after_many_other_leases(|_| "orders/100 is wrong".to_owned());
    assert!(!report.contains("the lease with token"), "{report}");
}
