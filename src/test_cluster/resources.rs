//! The ports, the secret and the temporary directory of a test cluster.

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use tokio::net::TcpSocket;

use crate::{
    runtime::{self, paths::absolute_path},
    transport::test_port::TestPort,
};

/// See the module's documentation.
pub(super) struct Resources {
    addresses: Vec<String>,
    /// Before the reservations, so that each file goes while its port is still ours.
    _announcements: Vec<TestPort>,
    /// Bound to the addresses, without listening. So the system gives the port of a killed agent to no other test.
    _reservations: Vec<TcpSocket>,
    directory: PathBuf,
}

impl Resources {
    pub(super) fn new(size: usize) -> io::Result<Self> {
        let reserved: io::Result<Vec<_>> = (0..size).map(|_| reserve_port()).collect();
        let reserved = reserved.map_err(|error| io::Error::other(format!("no port on loopback: {error}")))?;
        let (addresses, mut reservations): (Vec<_>, Vec<_>) = reserved.into_iter().unzip();

        // The agents find the secret there, too, as they have no credentials.
        let secret = cfg_select! {
            feature = "tls" => { crate::transport::Secret::generate().reveal() }
            _ => { String::new() }
        };
        let announcements: io::Result<_> =
            addresses.iter().map(|address| TestPort::announce(*address, &secret)).collect();
        let announcements = announcements.map_err(|error| {
            io::Error::other(format!("can't create a temporary file: {error}; check TMPDIR"))
        })?;

        // Only Linux lets an agent listen beside such a socket.
        if !cfg!(target_os = "linux") {
            reservations.clear();
        }
        let directory = absolute_path(std::env::temp_dir())
            .join(format!("leasehold-test-{:016x}", runtime::random_u64()));
        fs::create_dir(&directory).map_err(|error| {
            io::Error::other(format!("can't create {}: {error}; check TMPDIR", directory.display()))
        })?;

        let addresses = addresses.iter().map(SocketAddr::to_string).collect();
        Ok(Self { addresses, _announcements: announcements, _reservations: reservations, directory })
    }

    pub(super) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    pub(super) fn data_dir(&self, index: usize) -> PathBuf {
        self.directory.join(index.to_string())
    }

    pub(super) fn delete_data(&self) {
        match fs::remove_dir_all(&self.directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(dir = %self.directory.display(), %error, "the data of a test cluster was not deleted");
            }
            _ => {}
        }
    }
}

fn reserve_port() -> io::Result<(SocketAddr, TcpSocket)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(cfg!(target_os = "linux"))?;
    socket.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
    Ok((socket.local_addr()?, socket))
}
