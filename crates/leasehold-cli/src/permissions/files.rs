//! [`Files`]: the texts from which the permissions were made, so that a change shows without parsing them.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use leasehold::diagnostics::Diagnostic;

use crate::input::file;

/// The result of reading each file.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Files(BTreeMap<PathBuf, Content>);

#[derive(Clone, PartialEq)]
struct Content {
    text: Result<String, Diagnostic>,
    bytes_max: usize,
    /// A pipe or a device can be read only once.
    is_stream: bool,
}

impl Content {
    fn of(path: &Path, bytes_max: usize) -> Self {
        let is_stream = path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir());
        Self { text: file::read_text(path, bytes_max), bytes_max, is_stream }
    }
}

impl Files {
    /// The text of a file, which is only read if it is new. Blocks.
    pub(super) fn text(&mut self, path: &Path, bytes_max: usize) -> Result<String, Diagnostic> {
        self.0.entry(path.to_owned()).or_insert_with(|| Content::of(path, bytes_max)).text.clone()
    }

    /// The present content of the same files. Blocks.
    pub(crate) fn read_again(mut self) -> Self {
        for (path, content) in &mut self.0 {
            if !content.is_stream {
                *content = Content::of(path, content.bytes_max);
            }
        }
        self
    }
}
