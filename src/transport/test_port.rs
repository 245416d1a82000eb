//! [`TestPort`]: how a test cluster admits the other processes of its user, which have no settings and perhaps no home directory.
//!
//! For each of its ports, the cluster keeps a private file among the temporary ones. The file has the cluster's own secret, or is
//! empty in a build without TLS. It counts only if it belongs to the reader's user, and only while it is locked: a killed test
//! leaves its files behind, and any program may get their ports.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use crate::{
    config::split_address,
    runtime::{file_system::is_granted, paths::absolute_path},
};

/// The file of one port. Dropping it deletes the file.
pub(crate) struct TestPort {
    path: PathBuf,
    _locked: File,
}

impl TestPort {
    /// Tells this user's processes the secret of a port on 127.0.0.1, which the caller must have bound.
    pub(crate) fn announce(address: SocketAddr, secret: &str) -> io::Result<Self> {
        let [usual, other] = paths(address.port());
        Self::create(usual, secret).or_else(|_| Self::create(other, secret))
    }

    fn create(path: PathBuf, secret: &str) -> io::Result<Self> {
        // The caller has the port, so a file with this name is left from a killed test.
        let _ = fs::remove_file(&path);

        let mut options = File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.read(true).write(true).create_new(true).open(&path)?;
        file.write_all(secret.as_bytes())?;

        // On Windows, an exclusive lock would keep the readers out.
        file.lock_shared()?;
        Ok(Self { path, _locked: file })
    }

    /// The secret, if a test cluster of this user has this address. Blocks.
    pub(super) fn secret_at(address: &str) -> io::Result<Option<String>> {
        let is_own_host =
            |host: &str| host.parse() == Ok(Ipv4Addr::LOCALHOST) || host.eq_ignore_ascii_case("localhost");
        let Some((_, port)) = split_address(address).filter(|(host, _)| is_own_host(host)) else {
            return Ok(None);
        };
        paths(port).iter().find_map(|path| read_if_locked(path).transpose()).transpose()
    }
}

impl Drop for TestPort {
    fn drop(&mut self) {
        // A file that stays has no lock, so it doesn't count.
        let _ = fs::remove_file(&self.path);
    }
}

/// The places of a port's file. `/tmp` comes first, because a test may start a process with another `TMPDIR`.
fn paths(port: u16) -> [PathBuf; 2] {
    let temporary = absolute_path(std::env::temp_dir());
    let (usual, name) = cfg_select! {
        unix => { (PathBuf::from("/tmp"), format!("leasehold-test-port-{port}-{}", own_uid())) }
        _ => { (temporary.clone(), format!("leasehold-test-port-{port}")) }
    };
    [usual.join(&name), temporary.join(&name)]
}

fn read_if_locked(path: &Path) -> io::Result<Option<String>> {
    match open_own_file(path)? {
        Some(file) if !is_granted(file.try_lock())? => io::read_to_string(file).map(Some),
        _ => Ok(None),
    }
}

/// Another user may have put anything there, such as a link, or a pipe that never opens.
#[cfg(unix)]
fn open_own_file(path: &Path) -> io::Result<Option<File>> {
    use std::os::unix::fs::MetadataExt as _;

    use rustix::{
        fs::{Mode, OFlags},
        io::Errno,
    };

    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(file) => File::from(file),
        // The file may exist, and the caller would go on with a wrong secret.
        Err(error @ (Errno::MFILE | Errno::NFILE)) => return Err(error.into()),
        Err(_) => return Ok(None),
    };

    let found = file.metadata()?;
    Ok((found.is_file() && found.uid() == own_uid() && found.mode() & 0o077 == 0).then_some(file))
}

/// Each user has their own temporary directory.
#[cfg(not(unix))]
fn open_own_file(path: &Path) -> io::Result<Option<File>> {
    Ok(File::open(path).ok())
}

#[cfg(unix)]
fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn secret_counts_only_for_its_address_and_while_its_cluster_lives() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let secret_at = |host: &str| TestPort::secret_at(&format!("{host}:{}", address.port())).unwrap();

        let announced = TestPort::announce(address, "text").unwrap();
        assert_eq!(secret_at("127.0.0.1").as_deref(), Some("text"));
        assert_eq!(secret_at("localhost").as_deref(), Some("text"));
        assert_eq!(secret_at("127.0.0.2"), None);

        // As after a kill.
        announced._locked.unlock().unwrap();
        assert_eq!(secret_at("127.0.0.1"), None);

        let path = announced.path.clone();
        drop(announced);
        assert!(!path.exists());
    }
}
