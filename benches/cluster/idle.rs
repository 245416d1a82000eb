//! The cost of three agents that get no requests.

use std::{path::Path, thread, time::Duration};

use crate::{
    Options,
    meter::Meter,
    process_cluster::ProcessCluster,
    report::{Report, Samples},
};

fn report_costs(options: &Options, cluster: &mut ProcessCluster, title: &str, report: &mut Report) {
    thread::sleep(Duration::from_secs(2));
    let agents = Meter::at_rest(cluster, options.duration() * 2);
    for (role, agents) in [("the leader", &agents[..1]), ("another agent", &agents[1..])] {
        let cpu: Samples = agents.iter().map(|agent| agent.cpu_percent).collect();
        report.add(&format!("{title}: idle CPU of {role}"), cpu.median_and_range("%"));
        let memory: Samples = agents.iter().map(|agent| agent.resident_mib).collect();
        report.add(&format!("{title}: memory of {role}"), memory.median_and_range("MiB"));
    }
    let percent: f64 = agents.iter().map(|agent| agent.cpu_percent).sum();
    report.add(&format!("{title}: idle CPU of all"), format!("{percent:.2} %"));
    let wakeups: f64 = agents.iter().map(|agent| agent.wakeups_per_second).sum();
    report.add(&format!("{title}: idle wake-ups of all"), format!("{wakeups:.0} /s"));
}

pub(crate) fn three_agents(options: &Options, folder: &Path, report: &mut Report) {
    for (kind, folder, timing) in
        [("durable", Some(folder.join("idle")), "default"), ("memory", None, "default")]
    {
        let mut cluster = ProcessCluster::start(folder.as_deref(), timing);
        report_costs(options, &mut cluster, &format!("3 agents, {kind}"), report);
    }
}
