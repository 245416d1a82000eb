//! [`History`]: what happens to the machines of a small cluster, and which events can follow.

use std::{fmt, time::Duration};

use self::{Event::*, Layout::*, Target::*};

/// How the agents find each other.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Source {
    /// With `expect`. It lists a machine until that one [leaves](Event::LeaveDns), also without a process.
    Dns,
    /// Without `expect`. Each agent gets `init` whenever it waits.
    Init,
    Hints,
    /// The addresses of all agents that may vote.
    Founders,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Layout {
    Disks,
    /// Four disks, of which one is a learner.
    DisksWithLearner,
    Memory,
    /// Three disks, and two agents in memory that never vote.
    LearnersInMemory,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Event {
    Stop,
    Crash,
    Return,
    ReturnEmpty,
    ReturnAtNewAddress,
    LeaveDns,
    /// From all other machines. If there are none, from each other.
    Partition,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Target {
    Agent(usize),
    AllOnDisks,
    AllInMemory,
}

/// An event, whom it hits, and the milliseconds until the next one.
pub(super) type Step = (Event, Target, u64);

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Ending {
    /// All faults heal, and all machines return.
    Heal,
    /// The same after a power cut of all.
    PowerCut,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Machine {
    pub(super) has_disk: bool,
    pub(super) runs: bool,
    pub(super) is_listed: bool,
    pub(super) is_cut_off: bool,
}

impl Machine {
    /// `None` if the event can't happen to this machine.
    fn after(self, event: Event) -> Option<Self> {
        match event {
            Stop | Crash => self.runs.then_some(Self { runs: false, ..self }),
            ReturnEmpty if !self.has_disk => None,
            Return | ReturnEmpty | ReturnAtNewAddress => {
                (!self.runs).then_some(Self { runs: true, is_listed: true, ..self })
            }
            LeaveDns => self.is_listed.then_some(Self { is_listed: false, ..self }),
            Partition => (!self.is_cut_off).then_some(Self { is_cut_off: true, ..self }),
        }
    }
}

/// A step with the agents that it hits, and all machines afterwards.
pub(super) struct Effect {
    pub(super) event: Event,
    pub(super) agents: Vec<usize>,
    pub(super) machines: Vec<Machine>,
    pub(super) pause: Duration,
}

impl Effect {
    fn of((event, target, pause): Step, before: &[Machine]) -> Self {
        let mut machines = before.to_vec();
        let mut agents = Vec::new();
        for (agent, machine) in machines.iter_mut().enumerate() {
            let kind = if machine.has_disk { AllOnDisks } else { AllInMemory };
            if [Agent(agent), kind].contains(&target)
                && let Some(changed) = machine.after(event)
            {
                *machine = changed;
                agents.push(agent);
            }
        }
        Self { event, agents, machines, pause: Duration::from_millis(pause) }
    }
}

#[derive(Clone)]
pub(in crate::fleet) struct History {
    pub(super) seed: u64,
    pub(super) source: Source,
    pub(super) layout: Layout,
    pub(super) steps: Vec<Step>,
    pub(super) ending: Ending,
    pub(super) has_slow_links: bool,
}

impl History {
    pub(super) fn new(seed: u64, source: Source, layout: Layout, steps: &[Step], ending: Ending) -> Self {
        Self { seed, source, layout, steps: steps.to_vec(), ending, has_slow_links: false }
    }

    pub(super) fn with_slow_links(self) -> Self {
        Self { has_slow_links: true, ..self }
    }

    pub(super) fn first_machines(&self) -> Vec<Machine> {
        let disks: &[bool] = match self.layout {
            Disks => &[true; 3],
            DisksWithLearner => &[true; 4],
            Memory => &[false; 3],
            LearnersInMemory => &[true, true, true, false, false],
        };
        disks
            .iter()
            .map(|&has_disk| Machine { has_disk, runs: true, is_listed: true, is_cut_off: false })
            .collect()
    }

    pub(super) fn effects(&self) -> Vec<Effect> {
        let mut machines = self.first_machines();
        let mut effects = Vec::new();
        for step in &self.steps {
            let effect = Effect::of(*step, &machines);
            machines.clone_from(&effect.machines);
            effects.push(effect);
        }
        effects
    }

    pub(super) fn last_machines(&self) -> Vec<Machine> {
        self.effects().pop().map_or_else(|| self.first_machines(), |effect| effect.machines)
    }

    /// The steps that can follow: for one of these agents, or for all of one kind.
    pub(super) fn next_steps(&self, agents: &[usize], pause: u64) -> Vec<Step> {
        let machines = self.last_machines();
        let mut events = vec![Stop, Crash, Return, ReturnEmpty, ReturnAtNewAddress, Partition];
        if self.source == Source::Dns {
            events.push(LeaveDns);
        }

        let mut steps = Vec::new();
        for event in events {
            let hits = |target: &Target| Effect::of((event, *target, pause), &machines).agents.len();
            let single = agents.iter().copied().map(Agent).filter(|target| hits(target) == 1);
            let groups = [AllOnDisks, AllInMemory].into_iter().filter(|target| hits(target) > 1);
            steps.extend(single.chain(groups).map(|target| (event, target, pause)));
        }
        steps
    }

    pub(super) fn then(&self, step: Step) -> Self {
        let mut longer = self.clone();
        longer.steps.push(step);
        longer
    }
}

/// A line for a test in `mod.rs`.
impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, source, layout, steps, ending, has_slow_links } = self;
        let links = if *has_slow_links { ".with_slow_links()" } else { "" };
        write!(f, "check(&[History::new({seed}, {source:?}, {layout:?}, &{steps:?}, {ending:?}){links}]);")
    }
}
