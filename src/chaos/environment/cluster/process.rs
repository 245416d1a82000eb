//! Starts, stops and ends the process of a simulated agent. `agent_settings.rs` has what it is started with.

use super::{Shared, SimCluster, machine, uptime};
#[cfg(feature = "test-support")]
use crate::codec::{FORMAT_VERSION, artificial_version::ARTIFICIAL_VERSION};
use crate::{
    Agent,
    chaos::{environment::network::ProcessEnd, executor::MachineState, trace::TraceEvent},
};

impl SimCluster {
    /// Ends the agent's process. The machine reboots if its power was cut.
    pub(super) fn end_process(&self, agent: usize, how: ProcessEnd) {
        let endpoint = self.0.network.remove(&self.address(agent), how);
        self.0.network.dns().remove(agent, self.0.tracer.now());
        self.0.recorder.record_process_end(agent);
        // First drop the tasks, then their shared state. Its destructors can't start more tasks.
        self.0.executor.kill(machine(agent));
        let handles =
            self.0.slots.borrow_mut().get_mut(agent).map(|slot| (slot.agent.take(), slot.starting.take()));
        drop(handles);
        drop(endpoint);
        if how == ProcessEnd::PowerLost {
            let reading = uptime(&mut self.0.rng.borrow_mut());
            self.0.executor.clocks().reboot(machine(agent), reading);
        }
    }

    /// Shuts the agent down, and then ends its process.
    pub(super) fn stop(&self, agent: usize) {
        let (cluster, executor) = (self.clone(), &self.0.executor);
        executor.spawn_reporting(executor.process(machine(agent)), async move {
            loop {
                let changed = cluster.0.stoppable.notified();
                if let Some(handle) = cluster.handle(agent) {
                    handle.shutdown().await;
                    break;
                }
                if cluster.start_error(agent).is_some() {
                    break;
                }
                changed.await;
            }
            let ended = cluster.clone();
            cluster.0.executor.after_poll(move || {
                ended.0.tracer.note(TraceEvent::Note(format!("agent {agent} has stopped")));
                ended.end_process(agent, ProcessEnd::Killed);
            });
        });
    }

    /// Starts the agent on its disk. A process that still runs there is killed first.
    pub(crate) fn start(&self, agent: usize) {
        let Shared { executor, tracer, recorder, .. } = &*self.0;
        if executor.machine_state(machine(agent)) != MachineState::Off {
            self.end_process(agent, ProcessEnd::Killed);
        }
        self.switch_on(agent);

        let incarnation = {
            let slot = &mut self.0.slots.borrow_mut()[agent];
            slot.starts += 1;
            slot.error = None;
            slot.starts
        };
        recorder.record_process_start(agent);
        tracer.note(TraceEvent::Started { agent, incarnation });

        let builder = self.builder_of(agent, incarnation);
        let cluster = self.clone();
        executor.spawn_reporting(executor.process(machine(agent)), async move {
            let result = match builder.start_in_background().await {
                Ok(handle) => {
                    cluster.0.slots.borrow_mut()[agent].starting = Some(handle.clone());
                    cluster.0.stoppable.notify_waiters();
                    handle.ready().await.map(|()| handle)
                }
                Err(error) => Err(error),
            };
            cluster.record_start(agent, result.map_err(|error| error.to_string()));
        });
    }

    /// Brings up the machine, its program, its link and its DNS record.
    fn switch_on(&self, agent: usize) {
        let Shared { executor, tracer, network, disks, .. } = &*self.0;
        let address = self.address(agent);
        network.power_up(&address);
        executor.switch_on(machine(agent));
        #[cfg(feature = "test-support")]
        executor.install_program(machine(agent), self.choose_release(agent));
        network.dns().add(agent, address, disks[agent].clone(), self.may_vote(agent), tracer.now());
    }

    /// Sets the newest format version that the agent's program knows, from its next start on.
    #[cfg(feature = "test-support")]
    pub(crate) fn set_format_version(&self, agent: usize, version: u8) {
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(agent) {
            slot.format_version = Some(version);
        }
    }

    /// The format version of the program that an agent is started with. Some agents go back to an older one, as long as
    /// the cluster doesn't use a newer one.
    #[cfg(feature = "test-support")]
    fn choose_release(&self, agent: usize) -> u8 {
        if let Some(version) = self.0.slots.borrow().get(agent).and_then(|slot| slot.format_version) {
            return version;
        }
        if !self.0.config.mixed_releases {
            return FORMAT_VERSION;
        }
        let chosen = match self.0.rng.borrow_mut().below(8) {
            0 | 1 => crate::state_machine::SLOTS_VERSION,
            2 | 3 => FORMAT_VERSION,
            _ => ARTIFICIAL_VERSION,
        };
        self.0.disks.iter().map(|disk| disk.version()).fold(chosen, u8::max)
    }

    /// Records the result of a start.
    fn record_start(&self, agent: usize, result: Result<Agent, String>) {
        if result.is_ok() {
            self.0.recorder.record_agent_ready(agent);
        }
        self.0.tracer.note(match &result {
            Ok(_) => TraceEvent::Ready { agent },
            Err(error) => TraceEvent::NotStarted { agent, error: error.clone() },
        });
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(agent) {
            match result {
                Ok(agent) => (slot.agent, slot.starting) = (Some(agent), None),
                Err(error) => slot.error = Some(error),
            }
        }
        self.0.changed.notify_waiters();
        self.0.stoppable.notify_waiters();
    }
}
