//! The counter loses no write at a takeover.

#![cfg(unix)]

#[path = "../src/counter.rs"]
mod counter;

use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
    process::{self, Command},
    sync::mpsc,
    thread,
    time::Duration,
};

use counter::Counter;
use leasehold::Token;

#[test]
fn old_write_between_the_read_and_the_write_is_refused() -> anyhow::Result<()> {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("counter-{}", process::id()));
    let old = Counter::open(&folder)?;
    let new = Counter::open(&folder)?;

    // A pipe in place of the value holds the new writer in its read.
    let value = folder.join("value");
    assert!(Command::new("mkfifo").arg(&value).status()?.success());
    let new_write = thread::spawn(move || new.increment(Token::new(9)));
    let mut pipe = File::options().write(true).open(&value)?;
    fs::remove_file(&value)?;

    let (sender, old_write) = mpsc::channel();
    thread::spawn(move || sender.send(old.increment(Token::new(7))));
    assert!(old_write.recv_timeout(Duration::from_secs(1)).is_err(), "the old writer waits for the fence");

    pipe.write_all(b"0")?;
    drop(pipe);
    assert_eq!(new_write.join().unwrap()?, 1);
    assert!(old_write.recv()?.unwrap_err().to_string().contains("is stale"));
    Ok(fs::remove_dir_all(folder)?)
}
