//! The list of jobs in a cluster: as time passes, after restarts, and during an upgrade.

use leasehold::{
    Agent,
    chaos::{NemesisOp, Sim},
};

use crate::{
    S,
    mixed_releases::{restart_with, start_anew},
};

async fn run_job(agent: &Agent, name: &str, schedule: &str) {
    agent.lease(name).cron(schedule).acquire().await.unwrap().release().await.unwrap();
}

#[test]
fn job_that_nobody_starts_any_more_becomes_overdue() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        sim.sleep(2 * S).await;
        run_job(&agent, "rare", "@yearly").await;
        run_job(&agent, "stopped", "* * * * * *").await;

        for (pause, expected) in [(58 * S, [false, false]), (4 * S, [false, true])] {
            sim.sleep(pause).await;
            let jobs = agent.jobs("").await.unwrap();
            assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.is_overdue)), expected);
        }
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn job_is_listed_during_an_upgrade_from_format_7_and_can_be_retired_after_it() {
    let script = async |sim: Sim| {
        start_anew(&sim, 3, 7).await;
        for upgraded in 0..2 {
            restart_with(&sim, upgraded, 8).await;
            let agent = sim.ready(0).await;
            let refusal = async move {
                let name = format!("job-{upgraded}");
                run_job(&agent, &name, "* * * * * *").await;
                assert_eq!(agent.jobs("").await.unwrap().len(), upgraded + 1);
                agent.retire_job(&name).await.unwrap_err().to_string()
            };
            let refusal = sim.spawn_on(0, refusal).await.unwrap();
            assert!(refusal.contains("upgrade every agent"), "{refusal}");
        }

        restart_with(&sim, 2, 8).await;
        sim.ready(0).await.retire_job("job-0").await.unwrap();
        (0..3).for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
        (0..3).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
        for agent in 0..3 {
            let jobs = sim.ready(agent).await.jobs("").await.unwrap();
            assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.name.as_str())), ["job-1"]);
        }
    };
    Sim::builder().start_no_agents().run(script).unwrap();
}
