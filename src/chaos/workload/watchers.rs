//! Clients that watch names, and record the changes that they receive.

use std::rc::Rc;

use super::{MS, S, Workload};
use crate::{
    Agent,
    chaos::{
        history::{WatchRecord, WatchSession, WatchedNames},
        sim::Sim,
    },
    error::ReadError,
    lease::Watch,
    runtime::select2,
};

/// Watches these names while this agent's process runs. The watch may begin with the current leases.
pub(super) async fn watch_while_running(
    workload: Rc<Workload>,
    agent: usize,
    handle: Agent,
    watched: WatchedNames,
    with_current_leases: bool,
) {
    let after = handle.status().applied;
    let number = new_watcher(&workload, watched.clone(), after);
    let Ok(watch) = start_watch(&handle, &watched).await else { return };
    let watch = if with_current_leases { watch.with_current_leases() } else { watch.since(after) };
    follow(&workload, number, agent, watch).await;
}

async fn start_watch(handle: &Agent, watched: &WatchedNames) -> Result<Watch, ReadError> {
    match watched {
        WatchedNames::Name(name) => handle.watch(name.as_str()).await,
        WatchedNames::Prefix(prefix) => handle.watch_prefix(prefix).await,
    }
}

fn new_watcher(workload: &Workload, watched: WatchedNames, after: u64) -> usize {
    workload.sim.recorder().write(|history| {
        history.watchers.push(WatchRecord { watched, after, ..WatchRecord::default() });
        history.watchers.len() - 1
    })
}

/// Records a session of a watcher. The session ends when this is dropped.
struct SessionRecorder {
    sim: Sim,
    watcher: usize,
}

impl SessionRecorder {
    fn new(sim: &Sim, watcher: usize, agent: usize) -> Self {
        let recorder = Self { sim: sim.clone(), watcher };
        let from = sim.now();
        recorder.write(|watcher| watcher.sessions.push(WatchSession { agent, from, until: None }));
        recorder
    }

    fn write(&self, write: impl FnOnce(&mut WatchRecord)) {
        self.sim.recorder().write(|history| history.watchers.get_mut(self.watcher).map(write));
    }
}

impl Drop for SessionRecorder {
    fn drop(&mut self) {
        let until = Some(self.sim.now());
        self.write(|watcher| {
            if let Some(session) = watcher.sessions.last_mut() {
                session.until = until;
            }
        });
    }
}

async fn follow(workload: &Workload, number: usize, agent: usize, mut watch: Watch) {
    let recorder = SessionRecorder::new(&workload.sim, number, agent);
    while let Some(change) = watch.next().await {
        let at = workload.sim.now();
        recorder.write(|watcher| watcher.received.push((at, agent, change)));
    }
}

/// A watcher that switches between agents, and continues where it stopped.
pub(super) async fn watch_agents_in_turn(workload: Rc<Workload>, watched: WatchedNames) {
    let sim = workload.sim.clone();
    let number = new_watcher(&workload, watched.clone(), 0);
    let mut agent = 0;
    let watch = async {
        loop {
            agent = (agent + 1 + sim.random_below(sim.agents() as u64 - 1) as usize) % sim.agents();
            sim.sleep(200 * MS).await;
            let Some(handle) = sim.agent(agent) else { continue };
            let last = sim.recorder().write(|history| {
                let last = history.watchers.get(number)?.received.last()?;
                Some(last.2.index)
            });
            let (task_workload, duration) = (workload.clone(), sim.random_duration(100 * MS, 5 * S));
            let watched = watched.clone();
            let task = sim.spawn_on(agent, async move {
                let Ok(watch) = start_watch(&handle, &watched).await else { return };
                let follow = follow(&task_workload, number, agent, watch.since(last.unwrap_or(0)));
                select2(task_workload.sim.sleep(duration), follow).await;
            });
            // If the process ended, the watcher switches to another agent.
            let _ = task.await;
        }
    };
    select2(sim.healed(), watch).await;
}
