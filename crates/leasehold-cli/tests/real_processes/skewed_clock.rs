//! Agents whose clocks run too fast or too slow. leasehold reads the clock without libc, so a preloaded library can't
//! change it. Instead, these agents are this test program, which gives them a clock of its own.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use leasehold::{
    Agent,
    chaos::ApplyLog,
    time::{Clock, Moment, SystemClock},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

/// This environment variable makes the test program an agent. It has the name, the data directory, the apply_log, the
/// clock's error, the address and the founders, separated by spaces.
pub(crate) const AGENT: &str = "LEASEHOLD_TEST_AGENT";
/// Clocks may be wrong by 1 %, unless a cluster is configured differently. In parts per million.
const ERROR_MAX_PPM: i64 = 10_000;

/// The machine's clock with an error in its rate, in parts per million.
pub(crate) struct SkewedClock(pub(crate) i64);

impl Clock for SkewedClock {
    fn now(&self) -> Moment {
        let true_time = i128::from(SystemClock.now().as_nanos());
        let skewed = true_time + true_time * i128::from(self.0) / 1_000_000;
        Moment::from_nanos(u64::try_from(skewed).unwrap())
    }
}

/// Random clock errors for the agents and for the workers. One of each has the largest error, and one the smallest.
/// `LEASEHOLD_SOAK_PPM` changes the limit; if it is larger than allowed, the test must fail.
pub(crate) fn clock_errors(hosts: usize, seed: u64) -> (Vec<i64>, Vec<i64>) {
    let limit = std::env::var("LEASEHOLD_SOAK_PPM").ok().map(|text| text.parse().unwrap());
    let limit: i64 = limit.unwrap_or(ERROR_MAX_PPM);
    let mut random = StdRng::seed_from_u64(seed ^ 0xC10C);
    let mut draw = || {
        let mut errors: Vec<i64> = (0..hosts).map(|_| random.random_range(-limit..=limit)).collect();
        let fastest = random.random_range(0..hosts);
        errors[fastest] = limit;
        errors[(fastest + 1) % hosts] = -limit;
        errors
    };
    (draw(), draw())
}

/// The file to which such an agent writes the changes that it applies.
pub(crate) fn apply_log(dir: &Path, host: usize) -> PathBuf {
    dir.join(format!("agent-{host}.apply-log"))
}

/// Runs an agent until it fails or is killed. The exit codes are those of `leasehold agent`.
pub(crate) fn run_agent(settings: &str) -> ! {
    let mut settings = settings.split(' ');
    let mut next = || settings.next().unwrap();
    let (name, data_dir, apply_log, error, address) = (next(), next(), next(), next(), next());
    let clock = Arc::new(SkewedClock(error.parse().unwrap()));
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let exit_code = runtime.block_on(async {
        let agent = Agent::builder(name)
            .listen(address)
            .founders(settings)
            .data_dir(Path::new(data_dir))
            .clock(clock)
            .ttl(Duration::from_secs(2))
            // As `leasehold agent` beside it, because all agents need the same timing.
            .danger_holders_gone()
            .danger_plaintext();
        match ApplyLog::append_to(apply_log).unwrap().record(agent).start().await {
            Ok(agent) => {
                let reason = agent.stopped().await;
                tracing::error!("{reason}");
                74
            }
            Err(error) => {
                tracing::error!("{error}");
                1
            }
        }
    });
    std::process::exit(exit_code)
}
