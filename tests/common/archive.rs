//! Unpacks fixtures without the program `xz`, which a minimal system lacks.

use std::{fs, path::Path, process::Command};

/// A temporary directory with the contents of a `.tar.xz`.
pub(crate) fn unpack(archive: impl AsRef<Path>) -> tempfile::TempDir {
    let mut tar = tempfile::NamedTempFile::new().unwrap();
    lzma_rs::xz_decompress(&mut fs::read(archive).unwrap().as_slice(), &mut tar).unwrap();

    let root = tempfile::tempdir().unwrap();
    let status = Command::new("tar").arg("-xf").arg(tar.path()).arg("-C").arg(root.path()).status();
    assert!(status.unwrap().success());
    root
}
