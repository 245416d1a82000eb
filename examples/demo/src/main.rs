//! Shows in one process what a lease guarantees when the network fails.
//!
//! The demo is also a test: it checks everything that it prints, and fails with an error if something is not true.

#![expect(clippy::disallowed_methods, reason = "a program that uses the library runs in real time")]

use std::{
    error::Error,
    io::{self, Write as _},
    time::Duration,
};

use futures_util::future;
use leasehold::{
    Agent, Fence, Lease, Token,
    errors::FenceError,
    settings::{InProcessNetwork, Timing},
    time::{Clock as _, Moment, SystemClock},
};

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// The agents and their addresses. On an in-process network, addresses are only names.
const AGENTS: [(&str, &str); 3] = [("anna", "anna:1"), ("bert", "bert:1"), ("cleo", "cleo:1")];
const LEASE: &str = "orders.db";
/// Short, so that the demo is.
const TTL: Duration = Duration::from_secs(3);
/// Every step takes less time than this, or the demo has failed.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// Prints the story, and its events with the time since the start.
struct Timeline {
    start: Moment,
}

impl Timeline {
    fn event(&self, who: &str, what: &str) -> Result<()> {
        self.event_at(SystemClock.now(), who, what)
    }

    fn event_at(&self, moment: Moment, who: &str, what: &str) -> Result<()> {
        print_line(&format!("  t=+{:6.3} s  {who:<8} {what}", moment.since(self.start).as_secs_f64()))
    }

    fn explain(&self, text: &str) -> Result<()> {
        print_line(&format!("\n{text}"))
    }
}

/// Fails the demo if something that it shows is not true.
fn ensure(is_true: bool, what: &str) -> Result<()> {
    if is_true { Ok(()) } else { Err(format!("the demo failed, because this is not true: {what}").into()) }
}

async fn within_timeout<T>(step: &str, future: impl Future<Output = T>) -> Result<T> {
    let timed_out = |_| format!("the demo failed: {step} took longer than {STEP_TIMEOUT:?}").into();
    tokio::time::timeout(STEP_TIMEOUT, future).await.map_err(timed_out)
}

/// The storage that the lease protects. Its fence refuses writes with an old token.
struct Store {
    fence: Fence,
    rows: Vec<String>,
}

impl Store {
    fn write(&mut self, token: Token, row: &str) -> Result<(), FenceError> {
        self.fence.admit_then(token, || self.rows.push(row.to_owned()))
    }
}

fn print_line(line: &str) -> Result<()> {
    Ok(writeln!(io::stdout(), "{line}")?)
}

fn main() -> Result<()> {
    // Without `#[tokio::main]`, whose dependencies take a while to compile.
    tokio::runtime::Runtime::new()?.block_on(demo())
}

async fn demo() -> Result<()> {
    print_line("Three agents share a lease, and the network fails.")?;
    let timeline = Timeline { start: SystemClock.now() };
    let network = InProcessNetwork::new(1);
    let agents = start_agents(&timeline, &network).await?;
    let [anna, bert, cleo] = agents.as_slice() else {
        return Err("the demo needs three agents".into());
    };
    let mut store = Store { fence: Fence::in_memory(), rows: Vec::new() };

    let old = acquire(&timeline, anna, &mut store).await?;
    let new = isolate_holder(&timeline, &network, &old, bert, cleo).await?;
    refuse_old_token(&timeline, &mut store, &old, &new)?;
    reconnect(&timeline, &network, anna, &new).await?;
    let last = release(&timeline, anna, new).await?;
    drop((old, last));

    future::join_all(agents.iter().map(Agent::shutdown)).await;
    print_line(
        "\nThe demo has checked that\n\
         \x20 - only one agent held the lease at any time, and the others waited in a queue;\n\
         \x20 - the isolated holder lost the lease by its own clock BEFORE the next one got it;\n\
         \x20 - every grant had a larger token, and the store refused a write with an old one;\n\
         \x20 - a released lease went to the next agent at once.\n\
         \n\
         Next: the README shows the ten lines that your program needs, and\n\
         docs/service.md starts a cluster of your own.",
    )?;
    Ok(())
}

async fn start_agents(timeline: &Timeline, network: &InProcessNetwork) -> Result<Vec<Agent>> {
    timeline.explain(
        "1. Three agents start and form a cluster. Each has a copy of the lease table. A change\n   \
         counts when two of the three have stored it.",
    )?;
    let addresses = AGENTS.map(|(_, address)| address);
    let starts = AGENTS.map(|(name, address)| {
        Agent::builder(name)
            .listen(address)
            .founders(addresses)
            .network(network)
            .timing(Timing::fast_lan())
            .ttl(TTL)
            .start_within(STEP_TIMEOUT)
            .start()
    });
    let agents = future::try_join_all(starts).await?;
    let names = AGENTS.map(|(name, _)| name).join(", ");
    timeline.event("cluster", &format!("{names} are ready"))?;
    Ok(agents)
}

async fn acquire(timeline: &Timeline, anna: &Agent, store: &mut Store) -> Result<Lease> {
    timeline.explain(&format!(
        "2. anna acquires the lease on {LEASE}. It has a ttl of {TTL:?}, and anna renews it in the\n   \
         background. It comes with a token, which anna sends to the store with every write."
    ))?;
    let lease = within_timeout("acquiring the lease", anna.acquire(LEASE)).await??;
    timeline.event("anna", &format!("holds the lease, token {}", lease.token()))?;
    store.write(lease.token(), "anna's first")?;
    timeline.event("anna", "writes to the store")?;
    tokio::time::sleep(TTL * 4 / 3).await;
    ensure(lease.check().is_ok(), "anna holds the lease for longer than its ttl")?;
    timeline
        .event("anna", &format!("still holds the lease after {:?}, because it was renewed", TTL * 4 / 3))?;
    Ok(lease)
}

/// Cuts the holder off, and returns the next holder's lease.
async fn isolate_holder(
    timeline: &Timeline,
    network: &InProcessNetwork,
    old: &Lease,
    bert: &Agent,
    cleo: &Agent,
) -> Result<Lease> {
    timeline.explain("3. bert wants to write, too. anna holds the lease, so bert waits in the queue.")?;
    let refusal = bert.try_acquire(LEASE).await.err().map(|error| error.to_string()).unwrap_or_default();
    ensure(refusal.contains("anna"), "bert learns that anna holds the lease")?;
    timeline.event("bert", &format!("tries, and is refused: {refusal}"))?;
    let next_grant = async {
        let lease = bert.acquire(LEASE).await?;
        Ok::<_, Box<dyn Error + Send + Sync>>((SystemClock.now(), lease))
    };
    let loss = async {
        within_timeout("queueing", wait_for_waiter(cleo)).await??;
        timeline.event("bert", "waits in the queue")?;
        timeline.explain(
            "4. The network fails, and anna is cut off. No message can tell her to stop, but she must stop\n   \
             before bert gets the lease. Clocks see to that: by her own clock, anna's lease ends a little\n   \
             early; by the leader's clock, it ends a little late.",
        )?;
        network.isolate(AGENTS[0].1);
        timeline.event("network", "anna is cut off")?;
        ensure(old.check().is_ok(), "anna still holds the lease right after the cut")?;
        let left = old.remaining().as_secs_f64();
        timeline.event("anna", &format!("still holds the lease, for {left:.1} s without a renewal"))?;
        let lost = old.lost().await;
        let lost_at = SystemClock.now();
        timeline.event_at(lost_at, "anna", &format!("has lost it, by her own clock: {}", lost.reason))?;
        ensure(old.check().is_err(), "anna's check() fails after the loss")?;
        Ok::<_, Box<dyn Error + Send + Sync>>(lost_at)
    };
    // The grant is polled first. So if both are ready at once, its time is the earlier one, and the check below fails.
    let both = future::try_join(next_grant, loss);
    let ((granted_at, new), lost_at) = within_timeout("the next grant", both).await??;
    timeline.event_at(granted_at, "bert", &format!("holds the lease, token {}", new.token()))?;
    ensure(lost_at < granted_at, "anna lost the lease before bert got it")?;
    let gap = granted_at.since(lost_at).as_millis();
    timeline.event("", &format!("=> for {gap} ms nobody held the lease; at no time did both"))?;
    ensure(new.token() > old.token(), "bert's token is larger than anna's")?;
    Ok(new)
}

/// Resolves when an agent waits for the lease.
async fn wait_for_waiter(agent: &Agent) -> Result<()> {
    let mut changes = agent.watch(LEASE).await?;
    while agent.holder(LEASE).await?.is_none_or(|holder| holder.waiters == 0) {
        changes.next().await.ok_or("the demo failed: an agent has stopped")?;
    }
    Ok(())
}

fn refuse_old_token(timeline: &Timeline, store: &mut Store, old: &Lease, new: &Lease) -> Result<()> {
    timeline.explain(
        "5. A write that anna sent before the loss may arrive only now. No clock can stop it, but the\n   \
         token can: the store refuses every token that is smaller than the largest it has seen.",
    )?;
    store.write(new.token(), "bert's first")?;
    timeline.event("bert", "writes to the store")?;
    let Err(refusal @ FenceError::Stale { .. }) = store.write(old.token(), "anna's second, too late") else {
        return Err("the demo failed: the store accepted an old token".into());
    };
    timeline.event("anna", &format!("writes too late, and is refused: {refusal}"))?;
    ensure(store.rows == ["anna's first", "bert's first"], "the store has only the holders' writes")
}

async fn reconnect(timeline: &Timeline, network: &InProcessNetwork, anna: &Agent, new: &Lease) -> Result<()> {
    timeline.explain("6. The network works again, and anna's agent catches up.")?;
    network.rejoin(AGENTS[0].1);
    timeline.event("network", "anna is connected again")?;
    let holder = within_timeout("reading the holder", anna.holder(LEASE)).await??;
    let holder = holder.ok_or("the demo failed: bert doesn't hold the lease")?;
    ensure(holder.token == new.token(), "anna sees bert's lease")?;
    timeline.event("anna", &format!("reads who holds the lease: {holder}"))?;
    Ok(())
}

async fn release(timeline: &Timeline, anna: &Agent, new: Lease) -> Result<Lease> {
    timeline.explain("7. bert releases the lease, and anna can acquire it at once.")?;
    let old_token = new.token();
    within_timeout("releasing the lease", new.release()).await??;
    timeline.event("bert", "releases the lease")?;
    let lease = within_timeout("acquiring the lease", anna.acquire(LEASE)).await??;
    timeline.event("anna", &format!("holds the lease, token {}", lease.token()))?;
    ensure(lease.token() > old_token, "every grant has a larger token")?;
    Ok(lease)
}
