//! A counter in a folder that all peers share. It stands for your database.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use leasehold::{Fence, Token};

pub struct Counter {
    folder: PathBuf,
    fence: Fence,
}

impl Counter {
    pub fn open(folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder).with_context(|| format!("can't create {}", folder.display()))?;
        Ok(Self { folder: folder.to_owned(), fence: Fence::in_file(folder.join("fence"))? })
    }

    /// Adds one, unless a writer with a larger token has written before. This process may have paused after it checked
    /// its lease, and only the fence protects the counter then. Blocks.
    pub fn increment(&self, token: Token) -> Result<u64> {
        let write = || self.add_one().inspect(|value| println!("counted {value} with token {token}"));
        let written =
            self.fence.admit_then(token, write).inspect_err(|error| println!("refused: {error}"))?;
        written.with_context(|| format!("can't increment the counter in {}", self.folder.display()))
    }

    fn add_one(&self) -> Result<u64> {
        let (path, new_path) = (self.folder.join("value"), self.folder.join("value.new"));
        let value = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => 1,
            text => text?.trim().parse::<u64>()? + 1,
        };
        let mut file = File::create(&new_path)?;
        writeln!(file, "{value}")?;
        file.sync_all()?;
        fs::rename(new_path, path)?;
        File::open(&self.folder)?.sync_all()?;
        Ok(value)
    }
}
