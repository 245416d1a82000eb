//! The default secret: the one that a user's agents and clients share if they have no credentials.
//!
//! Loopback admits every user of the machine. So these processes use TLS, too, with a secret in a file that only their user can
//! read. The first process that needs the file creates it.
//!
//! Rejected: a check of the owner of the peer's socket, which only Linux has, and which both sides would need.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use nix::unistd::geteuid;

use super::Secret;
use crate::{
    runtime::{
        self,
        paths::{PRIVATE_DIRECTORY_VARIABLE, path_from_variable},
        private_directory::{IN_HOME, check_owner, home_of, make_private},
    },
    types::{Diagnostic, text, user},
};

const FILE_NAME: &str = "default-secret";

/// Reads the secret, and creates it if it is missing. Blocks.
pub(super) fn read_or_create() -> Result<Secret, Diagnostic> {
    let chosen = path_from_variable(PRIVATE_DIRECTORY_VARIABLE)
        .map_err(|cause| text!["{PRIVATE_DIRECTORY_VARIABLE} can't be used: {cause}"])?;
    let directory = chosen.map_or_else(directory_in_home, Ok)?;
    read_or_create_in(&directory)
}

fn directory_in_home() -> Result<PathBuf, Diagnostic> {
    let uid = geteuid();
    match home_of(uid) {
        Ok(Some(home)) => Ok(home.join(IN_HOME)),
        Ok(None) => Err(text![
            "user {uid} has no home directory of their own, and LEASEHOLD_LOCAL_DIR names no other one"
        ]),
        Err(error) => Err(text!["can't read the home directory of user {uid}: {error}"]),
    }
}

fn read_or_create_in(directory: &Path) -> Result<Secret, Diagnostic> {
    let unusable = |path: &Path, error: io::Error| text!["can't use ", user(path.display()), ": {error}"];
    make_private(directory).map_err(|error| unusable(directory, error))?;

    let path = directory.join(FILE_NAME);
    let content = match read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => create(&path).and_then(|()| read(&path)),
        content => content,
    };

    // A new secret in its place would shut this process out from those that run.
    content.map_err(|error| unusable(&path, error))?.parse().map_err(|_| {
        text![user(path.display()), " is damaged; delete it, and restart the processes that use it"]
    })
}

fn read(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    // Another user may have put a directory in the place of a deleted one.
    check_owner(&file.metadata()?)?;
    io::read_to_string(file)
}

/// Several agents may start at once. A link shows the whole file or none, and never replaces that of a faster process.
fn create(path: &Path) -> io::Result<()> {
    let draft = path.with_extension(format!("{}-{:016x}", std::process::id(), runtime::random_u64()));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&draft)?;

    let written = writeln!(file, "{}", Secret::generate().reveal()).and_then(|()| file.sync_all());
    let linked = written.and_then(|()| fs::hard_link(&draft, path));
    fs::remove_file(&draft)?;

    match linked {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, os::unix::fs::PermissionsExt as _, sync::Barrier, thread};

    use super::*;

    #[test]
    fn processes_that_start_at_once_get_one_private_secret() {
        let parent = tempfile::tempdir().unwrap();
        let (directory, start) = (parent.path().join("new"), Barrier::new(8));
        let get = || {
            start.wait();
            read_or_create_in(&directory).unwrap().reveal()
        };

        let secrets: BTreeSet<String> =
            thread::scope(|scope| [(); 8].map(|()| scope.spawn(get)).map(|it| it.join().unwrap()).into());

        assert_eq!(secrets.len(), 1);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "no draft stays");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&directory), mode(&directory.join(FILE_NAME))), (0o700, 0o600));
    }

    #[test]
    fn damaged_secret_is_refused_and_stays() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        fs::write(&path, "password").unwrap();

        let error = read_or_create_in(directory.path()).unwrap_err().to_string();
        assert!(error.contains("is damaged") && !error.contains("password"), "{error}");
        assert_eq!(fs::read_to_string(path).unwrap(), "password");
    }

    #[test]
    fn directory_that_others_may_write_to_gets_no_secret() {
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();

        let error = read_or_create_in(directory.path()).unwrap_err().to_string();
        assert!(error.contains("every user may write to it"), "{error}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
