//! Addresses for agents that must know each other before they listen.

use std::sync::atomic::{AtomicU32, Ordering};

/// Addresses that no other test uses.
///
/// A port that the system has chosen is free again until the agent binds it, and another test may get it meanwhile. So on
/// Linux, each process has its own part of the loopback network 127.0.0.0/8, with ports that the system never chooses.
pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let process = std::process::id();
    let next = |_| {
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        if cfg!(target_os = "linux") {
            format!("127.{}.{}.{}:{}", 2 + process % 250, process / 250 % 250, 1 + n % 250, 7101 + n / 250)
        } else {
            std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
        }
    };
    (0..count).map(next).collect()
}
