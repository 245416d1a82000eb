//! The figures of each peer, and their tables.

use std::{collections::BTreeMap, thread};

use harness::{Error, Samples};

use crate::{options::Options, peers::Peer, schedule::HANDOVER_TASKS};

/// The node that gets the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum At {
    Leader,
    Follower,
}

/// Something that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Figure {
    /// In ms.
    AcquireP50(At),
    /// In ms.
    AcquireP99(At),
    /// Per second, with this number of tasks.
    Pairs(At, usize),
    /// The CPU time of the least busy node under that load, in percent of the busiest one's. A replica that has fallen behind
    /// for good leaves its share of the cores to the others.
    LeastBusyNode(At, usize),
    /// Per second.
    Handovers,
    /// In ms.
    Failover,
    /// In percent of a core, for all nodes together.
    IdleCpu,
    /// In MiB, for all nodes together.
    IdleMemory,
    /// In MiB, for all nodes together.
    MemoryAfterLoad,
}

/// What was measured for one peer.
pub(crate) struct Results {
    pub(crate) peer: &'static Peer,
    pub(crate) version: String,
    /// Why the peer was stopped early.
    pub(crate) error: Option<String>,
    samples: BTreeMap<Figure, Samples>,
}

impl Results {
    pub(crate) fn new(peer: &'static Peer) -> Self {
        Self { peer, version: String::new(), error: None, samples: BTreeMap::new() }
    }

    /// Also prints the value at once, because a run takes minutes.
    pub(crate) fn add(&mut self, figure: Figure, value: f64) {
        eprintln!("  {}: {figure:?} {}", self.peer.name, number(value));
        self.samples.entry(figure).or_default().add(value);
    }

    /// Records why the peer was stopped.
    pub(crate) fn fail(&mut self, step: &str, error: &Error) {
        let error = format!("{} was stopped at \"{step}\": {error}", self.peer.name);
        eprintln!("  {error}");
        self.error = Some(error);
    }

    fn median(&self, figure: Figure) -> String {
        self.samples.get(&figure).map_or_else(|| "–".to_owned(), |samples| number(samples.p50()))
    }

    fn median_and_range(&self, figure: Figure) -> String {
        match self.samples.get(&figure).filter(|samples| samples.len() > 1).map(Samples::range) {
            Some((min, max)) => format!("{} ({}–{})", self.median(figure), number(min), number(max)),
            None => self.median(figure),
        }
    }

    fn latency(&self, at: At) -> String {
        let [p50, p99] = [Figure::AcquireP50(at), Figure::AcquireP99(at)];
        match self.samples.contains_key(&p50) {
            true => format!("{} / {}", self.median(p50), self.median(p99)),
            false => self.median(p50),
        }
    }
}

/// Two significant digits below 100, and three from there on, with commas between thousands.
fn number(value: f64) -> String {
    if value < 100.0 {
        let decimals = usize::from(value < 10.0) + usize::from(value < 1.0) + usize::from(value < 0.1);
        return if value == 0.0 { "0".to_owned() } else { format!("{value:.decimals$}") };
    }
    let unit = 10_f64.powf(value.log10().floor() - 2.0);
    let mut digits = format!("{:.0}", (value / unit).round() * unit);
    for at in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
        digits.insert(at, ',');
    }
    digits
}

/// A heading, and the cell of a peer below it.
type Column<'a> = (&'a str, &'a dyn Fn(&Results) -> String);

fn table(all: &[Results], corner: &str, columns: &[Column<'_>]) -> String {
    let row = |first: &str, cell: &dyn Fn(&Column<'_>) -> String| {
        format!("| {first} | {} |", columns.iter().map(cell).collect::<Vec<_>>().join(" | "))
    };
    let head = [row(corner, &|(heading, _)| (*heading).to_owned()), row("---", &|_| "---".to_owned())];
    let rows = all.iter().map(|results| row(results.peer.name, &|(_, cell)| cell(results)));
    head.into_iter().chain(rows).collect::<Vec<_>>().join("\n")
}

/// All results, and the errors of peers that were stopped.
pub(crate) fn markdown(all: &[Results], options: &Options) -> String {
    let (cores, rounds) = (thread::available_parallelism().map_or(0, usize::from), options.rounds);
    let handovers = format!("handovers among {HANDOVER_TASKS} tasks");
    let settings: [Column<'_>; 3] = [
        ("version", &|it| it.version.clone()),
        ("setting", &|it| it.peer.setting.to_owned()),
        ("guarantee", &|it| it.peer.guarantee.to_owned()),
    ];
    let times: [Column<'_>; 3] = [
        ("acquire at the leader, p50 / p99", &|it| it.latency(At::Leader)),
        ("at a follower", &|it| it.latency(At::Follower)),
        ("from the leader's death to the next grant", &|it| it.median_and_range(Figure::Failover)),
    ];
    let rates: [Column<'_>; 4] = [
        ("pairs, 64 tasks at the leader", &|it| it.median_and_range(Figure::Pairs(At::Leader, 64))),
        ("512 tasks", &|it| it.median_and_range(Figure::Pairs(At::Leader, 512))),
        ("64 tasks at a follower", &|it| it.median_and_range(Figure::Pairs(At::Follower, 64))),
        (&handovers, &|it| it.median_and_range(Figure::Handovers)),
    ];
    let usage: [Column<'_>; 3] = [
        ("idle CPU, % of a core", &|it| it.median(Figure::IdleCpu)),
        ("idle memory, MiB", &|it| it.median(Figure::IdleMemory)),
        ("memory after the load, MiB", &|it| it.median(Figure::MemoryAfterLoad)),
    ];
    let shares: [Column<'_>; 2] = [
        ("64 tasks at the leader", &|it| it.median_and_range(Figure::LeastBusyNode(At::Leader, 64))),
        ("512 tasks at the leader", &|it| it.median_and_range(Figure::LeastBusyNode(At::Leader, 512))),
    ];
    let parts = [
        format!("Cores: {cores}. Rounds: {rounds}. Times and rates are medians, with the range in brackets."),
        table(all, "peer", &settings),
        table(all, "ms", &times),
        table(all, "per second", &rates),
        table(all, "CPU time of the least busy node, % of the busiest", &shares),
        table(all, "all nodes together", &usage),
    ];
    let errors = all.iter().filter_map(|results| results.error.clone());
    parts.into_iter().chain(errors).collect::<Vec<_>>().join("\n\n")
}
