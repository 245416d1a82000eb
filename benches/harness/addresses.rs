//! Addresses for the processes of a benchmark.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    sync::{Mutex, PoisonError},
};

use crate::Result;

/// Addresses on 127.0.0.1 that are not in use. No address is returned twice, because the process that got it may not
/// listen yet, or may start again.
pub fn free_addresses(count: usize) -> Result<Vec<SocketAddr>> {
    static RETURNED: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    let mut returned = RETURNED.lock().unwrap_or_else(PoisonError::into_inner);
    // They stay open until the end, so that the system offers another port each time.
    let mut listeners = Vec::new();
    let mut addresses = Vec::new();
    while addresses.len() < count {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        if returned.insert(address) {
            addresses.push(address);
        }
        listeners.push(listener);
    }
    Ok(addresses)
}
