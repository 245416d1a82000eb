//! Acknowledged writes survive a power loss.
//!
//! A child process (this binary again) opens a journal and makes random calls from a seed. It prints which calls were
//! acknowledged. `shim.c` is preloaded into it. It records every operation on the journal's files, and kills the
//! process before the n-th. `disk.rs` computes from that what a disk may contain after a power loss at that moment.
//! The journal must recover the state after *some prefix* of the calls that includes every acknowledged one. The next
//! child continues from there, so that recovery is interrupted as well.
//!
//! Sometimes the power stays on, and only the process ends. Then the next child reads also what was never synced, and
//! acknowledges it by continuing from there.
//!
//! Without `fdatasync` the same test must find lost writes. Otherwise it would prove nothing.
//!
//! A failing or full disk is tested in the same way: one operation fails, and the later ones succeed again. The
//! journal must not acknowledge anything after the failure.
//!
//! To test with more power failures: `LEASEHOLD_POWER_CUTS=1000 cargo test --test integration power_loss`. For failing
//! disks, set `LEASEHOLD_POWER_FAILURES`.

mod disk;

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use bytes::Bytes;
use leasehold::{
    errors::StorageError,
    testing::{Journal, RecoveredState},
};

use self::disk::{DiskModel, Loss};
use crate::effort::{Effort, effort};

/// The number of calls that a child makes if it isn't killed.
const CALLS: u64 = 400;
/// The environment variable with the data directory of a child.
const CHILD_DATA_DIR: &str = "LEASEHOLD_POWER_LOSS_CHILD";

/// A random number generator: the same seed gives the same run.
pub(crate) struct Random(u64);

impl Random {
    fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x1234_5678_9abc_def1)
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 16
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    fn coin(&mut self) -> bool {
        self.below(2) == 0
    }
}

/// A call of the journal.
#[derive(Debug, Clone)]
enum Call {
    Append(Vec<(u64, Bytes)>),
    SaveVote(Bytes),
    SaveCommitted(Bytes),
    TruncateAfter(Option<u64>),
    Purge(u64, Bytes),
    SaveSnapshot(Bytes, Bytes),
}

/// The expected content of a journal, and its next calls. Parent and child compute the same.
struct JournalModel {
    state: RecoveredState,
    random: Random,
    /// The number of calls so far.
    number: u64,
}

impl JournalModel {
    fn new(state: RecoveredState, seed: u64) -> Self {
        Self { state, random: Random::new(seed), number: 0 }
    }

    /// A value that differs from call to call.
    fn value(&self) -> Bytes {
        Bytes::from(format!("call {} {:x}", self.number, self.random.0))
    }

    /// Chooses the next call and applies it to the state.
    fn next_call(&mut self) -> Call {
        self.number += 1;
        let begin = self.state.purged.as_ref().map_or(0, |(upto, _)| upto + 1);
        let end = self.state.entries.last().map_or(begin, |(index, _)| index + 1);
        match self.random.below(40) {
            0..=25 => {
                let count = 1 + self.random.below(9);
                let mut entries = Vec::new();
                for index in end..end + count {
                    let size =
                        [20, 90, 300, 2_000, 14_000][[0, 0, 1, 1, 1, 2, 3, 4][self.random.below(8) as usize]];
                    let mut entry = format!("{index} {:x} ", self.random.next()).into_bytes();
                    entry.resize(size, self.random.next() as u8);
                    entries.push((index, Bytes::from(entry)));
                }
                self.state.entries.extend(entries.iter().cloned());
                Call::Append(entries)
            }
            26..=29 => {
                self.state.vote = Some(self.value());
                Call::SaveVote(self.value())
            }
            30..=33 => {
                self.state.committed = Some(self.value());
                Call::SaveCommitted(self.value())
            }
            34..=35 => {
                // Mostly the last few entries, as with a new leader.
                let back = self.random.below(12).min(end - begin);
                let after = if self.random.below(10) == 0 { begin } else { end - back };
                self.state.entries.retain(|(index, _)| *index < after);
                Call::TruncateAfter(after.checked_sub(1))
            }
            36..=38 => {
                let upto = begin + self.random.below((end - begin).max(1));
                self.state.purged = Some((upto, self.value()));
                self.state.entries.retain(|(index, _)| *index > upto);
                Call::Purge(upto, self.value())
            }
            _ => {
                let data = Bytes::from(vec![self.number as u8; self.random.below(40_000) as usize]);
                self.state.snapshot = Some((self.value(), data.clone()));
                Call::SaveSnapshot(self.value(), data)
            }
        }
    }
}

/// The child process that [`TestBench::run_child`] starts. Does nothing in an ordinary test run.
#[test]
fn child() {
    let Ok(path) = std::env::var(CHILD_DATA_DIR) else { return };
    let seed = std::env::var("POWER_SEED").unwrap().parse().unwrap();
    let fdatasync = std::env::var("POWER_FDATASYNC").unwrap() == "true";
    let report = |number: u64| writeln!(std::io::stdout(), "acknowledged {number}").unwrap();
    let run = async {
        let (journal, recovered) = match Journal::open(Path::new(&path), fdatasync) {
            Ok(opened) => opened,
            Err(StorageError::Io { .. }) => return,
            // This would advise to give up the data.
            Err(error) => panic!("after a failed operation: {error}"),
        };
        report(0);
        let mut model = JournalModel::new(recovered, seed);
        let mut failed = false;
        for _ in 0..CALLS {
            let call = model.next_call();
            let number = model.number;
            let outcome = match call {
                // Not awaited: other calls are made while the append is under way.
                Call::Append(entries) => {
                    let callback = move |result: std::io::Result<()>| {
                        if result.is_ok() {
                            report(number);
                        }
                    };
                    journal.append(entries, callback).await
                }
                Call::SaveCommitted(committed) => journal.save_committed(committed).await,
                Call::SaveVote(vote) => journal.save_vote(vote).await.map(|()| report(number)),
                Call::TruncateAfter(last) => journal.truncate_after(last).await.map(|()| report(number)),
                Call::Purge(last, log_id) => journal.purge(last, log_id).await.map(|()| report(number)),
                Call::SaveSnapshot(meta, data) => {
                    journal.save_snapshot(meta, data).await.map(|()| report(number))
                }
            };
            // The first error is final.
            assert!(outcome.is_err() || !failed, "call {number} succeeded after a failure");
            assert!(
                outcome.is_ok() || journal.failure().is_some(),
                "{outcome:?}, and the journal still accepts calls"
            );
            failed |= outcome.is_err();
        }
        let failed_before = journal.failure().is_some();
        match journal.close().await {
            Ok(()) => {
                assert!(!failed_before, "closing a failed journal must fail");
                report(CALLS);
            }
            Err(error) => println!("failed: {error}"),
        }
    };
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(run);
}

/// A process that is killed on drop, so that a failed test leaves none behind.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The faults of one child.
#[derive(Debug)]
struct FaultPlan {
    /// The seed of its calls.
    seed: u64,
    /// The power is lost before this file operation; 0 for after the last one.
    cut: u64,
    /// The power is lost after the first rename of a file to this name.
    cut_after: Option<&'static str>,
    /// This file operation fails; 0 for none.
    fail: u64,
    /// Only the syncs of the threads with this name are counted for `fail`.
    fail_sync_of: Option<&'static str>,
    errno: i32,
    loss: Loss,
    fdatasync: bool,
}

impl FaultPlan {
    fn random(mode: Mode, random: &mut Random) -> Self {
        let seed = random.next();
        // All calls take about 500 file operations. The fault is often early, during creation and recovery, and
        // sometimes after the last operation.
        let at = match random.below(10) {
            0..=2 => 1 + random.below(60),
            3..=8 => 1 + random.below(450),
            _ => 1 + random.below(900),
        };
        let (cut, fail) = if mode == Mode::FailingDisk { (0, at) } else { (at, 0) };
        let errno = [libc_errno::EIO, libc_errno::ENOSPC, libc_errno::EINVAL][random.below(3) as usize];
        let loss = [Loss::All, Loss::Half, Loss::NewNames, Loss::None][random.below(4) as usize];
        let fdatasync = mode != Mode::NoFdatasync;
        Self { seed, cut, cut_after: None, fail, fail_sync_of: None, errno, loss, fdatasync }
    }

    /// The power is lost before this file operation, with all that was not synced.
    fn power_loss(cut: u64, seed: u64) -> Self {
        Self {
            seed,
            cut,
            cut_after: None,
            fail: 0,
            fail_sync_of: None,
            errno: 0,
            loss: Loss::All,
            fdatasync: true,
        }
    }

    /// This sync of the threads with this name fails, and the power is lost after the last call.
    fn failed_sync(thread: &'static str, number: u64, seed: u64) -> Self {
        let fail_sync_of = Some(thread);
        Self { fail: number, fail_sync_of, errno: libc_errno::EIO, ..Self::power_loss(0, seed) }
    }

    /// A number of random faults, for the children that use one data directory.
    fn several(mode: Mode, seed: u64, times: usize) -> Vec<Self> {
        let mut random = Random::new(seed);
        (0..times).map(|_| Self::random(mode, &mut random)).collect()
    }
}

/// Error numbers of Linux.
mod libc_errno {
    pub(crate) const EIO: i32 = 5;
    pub(crate) const EINVAL: i32 = 22;
    pub(crate) const ENOSPC: i32 = 28;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    PowerLoss,
    /// A power loss, with a journal that doesn't call `fdatasync`.
    NoFdatasync,
    FailingDisk,
}

/// A temporary directory for the data directories, and the compiled shim in it.
struct TestBench {
    dir: tempfile::TempDir,
    shim: PathBuf,
}

impl TestBench {
    fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("leasehold-power-").tempdir().unwrap();
        let shim = dir.path().join("shim.so");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/power_loss/shim.c");
        let built = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-o"])
            .args([&shim, &source])
            .args(["-lpthread"])
            .status();
        assert!(built.unwrap().success(), "cc can't compile {source:?}");
        Self { dir, shim }
    }

    /// Runs a child on this data directory, and makes its changes to the disk. Returns the number of the last
    /// acknowledged call; 0 if it only opened the journal, and `None` if it didn't.
    fn run_child(&self, data: &Path, disk: &mut DiskModel, plan: &FaultPlan) -> Option<u64> {
        let trace = self.dir.path().join("trace");
        let _ = fs::remove_file(&trace);
        // sled panics when it closes a failed disk. The journal catches that, but the message looks like a failed test.
        let errors = self.dir.path().join("errors");
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["power_loss::child", "--exact", "--nocapture", "--test-threads=1"])
            .env(CHILD_DATA_DIR, data)
            .env("POWER_SEED", plan.seed.to_string())
            .env("POWER_FDATASYNC", plan.fdatasync.to_string())
            .env("POWER_ROOT", data)
            .env("POWER_TRACE", &trace)
            .env("POWER_CUT", plan.cut.to_string())
            .env("POWER_FAIL", plan.fail.to_string())
            .env("POWER_ERRNO", plan.errno.to_string())
            .envs(plan.cut_after.map(|name| ("POWER_CUT_AFTER", name)))
            .envs(plan.fail_sync_of.map(|thread| ("POWER_FAIL_SYNC_OF", thread)))
            .env("LD_PRELOAD", &self.shim)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(fs::File::create(&errors).unwrap())
            .spawn()
            .unwrap();
        let mut child = KillOnDrop(child);
        let mut acknowledged = None;
        for line in BufReader::new(child.0.stdout.take().unwrap()).lines() {
            // The test harness writes to the same pipe, so a line may start with its text.
            let line = line.unwrap();
            if let Some((_, number)) = line.split_once("acknowledged ") {
                let number = Some(number.parse().unwrap());
                assert!(number >= acknowledged, "{number:?} was acknowledged after {acknowledged:?}");
                acknowledged = number;
            }
        }
        let status = child.0.wait().unwrap();
        use std::os::unix::process::ExitStatusExt as _;
        let errors = fs::read_to_string(errors).unwrap();
        assert!(status.success() || status.signal() == Some(9), "the child failed: {status}\n{errors}");
        disk.replay(&fs::read(&trace).unwrap_or_default());
        acknowledged
    }
}

/// Recovers the state from a copy of `data`. The original stays as the power loss left it.
fn recover_copy(data: &Path, copy: &Path) -> Result<RecoveredState, String> {
    DiskModel::scan(data).write_after_loss(Loss::None, &mut Random::new(0), copy);
    let (journal, recovered) = Journal::open(copy, true).map_err(|error| error.to_string())?;
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(journal.close()).map_err(|error| error.to_string())?;
    fs::remove_dir_all(copy).unwrap();
    Ok(recovered)
}

/// The last child that opened the journal.
struct LastRun {
    /// The state that it opened.
    before: RecoveredState,
    /// The seed of its calls.
    seed: u64,
    /// The number of its last acknowledged call.
    acknowledged: u64,
}

impl LastRun {
    /// Checks that the recovered state is the one after some prefix of the calls that includes every acknowledged one.
    fn check_recovered(&self, recovered: &RecoveredState) -> Result<(), String> {
        let mut model = JournalModel::new(self.before.clone(), self.seed);
        let mut snapshots = Vec::new();
        let mut is_expected = false;
        loop {
            if model.number >= self.acknowledged {
                let RecoveredState { vote, committed, purged, entries, snapshot } = &model.state;
                // Snapshots are not written by the writer thread, so a snapshot may be newer than the rest.
                snapshots.push(snapshot.clone());
                is_expected |= (vote, committed, purged, entries)
                    == (&recovered.vote, &recovered.committed, &recovered.purged, &recovered.entries);
            }
            if model.number == CALLS {
                break;
            }
            model.next_call();
        }
        if !snapshots.contains(&recovered.snapshot) {
            return Err("the snapshot is older than the acknowledged one, or was never written".to_owned());
        }
        if !is_expected {
            return Err(format!(
                "no state after {} or more calls has vote {:?}, committed {:?}, purged {:?} and the {} entries to {:?}",
                self.acknowledged,
                recovered.vote,
                recovered.committed,
                recovered.purged,
                recovered.entries.len(),
                recovered.entries.last().map(|(index, _)| index)
            ));
        }
        Ok(())
    }
}

/// Counts over many rounds.
#[derive(Debug, Default)]
struct Statistics {
    rounds: usize,
    acknowledged: u64,
    /// Rounds in which no call was acknowledged.
    faults_during_recovery: usize,
    /// Rounds in which every call was acknowledged.
    faults_after_the_end: usize,
}

/// Runs one child after the other in a new data directory, each with its fault.
fn run_rounds(bench: &TestBench, plans: &[FaultPlan], statistics: &mut Statistics) -> Result<(), String> {
    let data_dir = |round| bench.dir.path().join(format!("data-{round}"));
    let copy = bench.dir.path().join("copy");
    let mut data = data_dir(0);
    fs::create_dir(&data).unwrap();
    let mut disk = DiskModel::scan(&data);
    let mut recovered = RecoveredState::default();
    let mut last_run = None;
    for (round, plan) in (1..).zip(plans) {
        let acknowledged = bench.run_child(&data, &mut disk, plan);
        if let Some(acknowledged) = acknowledged {
            last_run = Some(LastRun { before: recovered, seed: plan.seed, acknowledged });
        }
        if plan.loss != Loss::None {
            fs::remove_dir_all(&data).unwrap();
            data = data_dir(round);
            disk.write_after_loss(plan.loss, &mut Random::new(plan.seed), &data);
            disk = DiskModel::scan(&data);
        }
        let context = |error| format!("round {round}, {plan:?}: {error}");
        let _ = fs::remove_dir_all(&copy);
        recovered = recover_copy(&data, &copy).map_err(context)?;
        match &last_run {
            Some(run) => run.check_recovered(&recovered).map_err(context)?,
            None => {
                assert!(recovered == RecoveredState::default(), "a journal that was never open has content")
            }
        }
        let acknowledged = acknowledged.unwrap_or(0);
        statistics.rounds += 1;
        statistics.acknowledged += acknowledged;
        statistics.faults_during_recovery += usize::from(acknowledged == 0);
        statistics.faults_after_the_end += usize::from(acknowledged == CALLS);
    }
    fs::remove_dir_all(&data).unwrap();
    Ok(())
}

fn number_from_env(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

const ROUNDS_PER_DIRECTORY: usize = 10;

/// `LEASEHOLD_POWER_CUTS` sets the number of power losses, `LEASEHOLD_POWER_SEED` the first seed.
#[test]
fn acknowledged_writes_survive_power_loss() {
    let bench = TestBench::new();
    let rounds = if effort() == Effort::Full { 60 } else { 10 };
    let directories = number_from_env("LEASEHOLD_POWER_CUTS", rounds).div_ceil(ROUNDS_PER_DIRECTORY as u64);
    let first = number_from_env("LEASEHOLD_POWER_SEED", 1);
    let mut statistics = Statistics::default();
    for seed in first..first + directories {
        let plans = FaultPlan::several(Mode::PowerLoss, seed, ROUNDS_PER_DIRECTORY);
        if let Err(error) = run_rounds(&bench, &plans, &mut statistics) {
            panic!("seed {seed}, {error}");
        }
    }
    println!("{statistics:?}");
    // With fewer rounds or acknowledgements the test would prove little.
    assert!(statistics.rounds >= 50 || directories < 5, "{statistics:?}");
    assert!(statistics.acknowledged as usize > 10 * statistics.rounds, "{statistics:?}");
    assert!(statistics.faults_during_recovery > 0 || directories < 5, "{statistics:?}");
}

/// Shows that these tests detect lost writes.
#[test]
fn acknowledged_writes_are_lost_without_fdatasync() {
    const DIRECTORIES: u64 = 10;
    let bench = TestBench::new();
    let mut statistics = Statistics::default();
    let error = (1..=DIRECTORIES)
        .map(|seed| FaultPlan::several(Mode::NoFdatasync, seed, 4))
        .find_map(|plans| run_rounds(&bench, &plans, &mut statistics).err());
    println!("{statistics:?}, then: {error:?}");
    assert!(error.is_some(), "no lost write was found in {} rounds", statistics.rounds);
}

#[test]
fn nothing_is_acknowledged_after_a_failed_write() {
    let bench = TestBench::new();
    let mut statistics = Statistics::default();
    let rounds = if effort() == Effort::Full { 30 } else { 10 };
    let directories =
        number_from_env("LEASEHOLD_POWER_FAILURES", rounds).div_ceil(ROUNDS_PER_DIRECTORY as u64);
    for seed in 1..=directories {
        let plans = FaultPlan::several(Mode::FailingDisk, seed, ROUNDS_PER_DIRECTORY);
        if let Err(error) = run_rounds(&bench, &plans, &mut statistics) {
            panic!("seed {seed}, {error}");
        }
    }
    println!("{statistics:?}");
    // Some failures must come after recovery and before the last call.
    let elsewhere = statistics.faults_during_recovery + statistics.faults_after_the_end;
    assert!(elsewhere < statistics.rounds, "{statistics:?}");
}

/// The error for damaged files advises to give up the data. The child fails if it gets that error.
#[test]
fn failed_write_during_opening_is_not_reported_as_damage() {
    let bench = TestBench::new();
    // The operations before these create the files.
    for fail in 30..=60 {
        let plan = FaultPlan { fail, errno: libc_errno::EIO, ..FaultPlan::power_loss(0, 1) };
        run_rounds(&bench, &[plan], &mut Statistics::default()).unwrap();
    }
}

/// sled truncates and syncs its file on a thread of its own, and ignores the result at first.
#[test]
fn nothing_is_acknowledged_after_a_failed_sync_of_sled() {
    let bench = TestBench::new();
    for seed in 4..7 {
        let plan = FaultPlan::failed_sync("sled-io", 1, seed);
        run_rounds(&bench, &[plan], &mut Statistics::default()).unwrap();
    }
}

/// After a failed sync, Linux keeps the data in its cache and never writes it. So a restarted agent continues from data
/// that isn't on the device.
#[test]
fn restart_after_a_failed_sync_makes_the_data_durable() {
    let bench = TestBench::new();
    let failure = FaultPlan { loss: Loss::None, ..FaultPlan::failed_sync("leasehold-stora", 30, 1) };
    let power_loss = FaultPlan::power_loss(80, 2);
    let mut statistics = Statistics::default();
    run_rounds(&bench, &[failure, power_loss], &mut statistics).unwrap();
    assert_eq!(statistics.faults_during_recovery, 0, "{statistics:?}");
}

#[test]
fn nothing_is_lost_with_the_power_during_opening() {
    /// Opening takes fewer file operations.
    const OPERATIONS: u64 = 60;
    let bench = TestBench::new();
    let step = if effort() == Effort::Full { 1 } else { 5 };
    for cut in (step..=OPERATIONS).step_by(step as usize) {
        // The first process leaves writes that were never synced. The next one loses power while it opens them.
        let ended = FaultPlan { loss: Loss::None, ..FaultPlan::power_loss(115 + cut / 4, 1) };
        let power_loss = FaultPlan { loss: Loss::NewNames, ..FaultPlan::power_loss(cut, 2) };
        run_rounds(&bench, &[ended, power_loss], &mut Statistics::default()).unwrap();
    }
}

/// The next process finds the new snapshot and removes the old one.
#[test]
fn snapshot_survives_if_its_process_ended_before_its_name_was_durable() {
    let bench = TestBench::new();
    let cut_after = Some("snapshot-0000000000000002");
    let ended = FaultPlan { cut_after, loss: Loss::None, ..FaultPlan::power_loss(0, 1) };
    let power_loss = FaultPlan { loss: Loss::NewNames, ..FaultPlan::power_loss(60, 2) };
    run_rounds(&bench, &[ended, power_loss], &mut Statistics::default()).unwrap();
}
