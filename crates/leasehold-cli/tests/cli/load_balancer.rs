//! A client that knows only a TCP load balancer. `tests/real_hosts/` also has one that can't reach the agents themselves.

use std::{
    io,
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use rustix::process::Signal;

use crate::{
    harness::{Cluster, Process, leasehold, pause},
    replicas::{UNTIL_ENDED, first_line, printed},
};

/// Passes each new connection to the next of the backends, until the test program ends. Returns its address.
fn balance(backends: Arc<Mutex<Vec<String>>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for front in listener.incoming().flatten() {
            let mut backends = backends.lock().unwrap();
            let Ok(back) = TcpStream::connect(&backends[0]) else { continue };
            backends.rotate_left(1);
            for (from, to) in [(&front, &back), (&back, &front)] {
                let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Write)));
            }
        }
    });
    address
}

/// A new connection to the stopped agent would wait for its handshake until the lease is lost.
#[test]
fn run_finds_another_agent_in_time_when_its_own_hangs_and_the_load_balancer_still_chooses_it() {
    let cluster = Cluster::start("10s");
    let (leader, addresses) = (cluster.leader(), cluster.addresses());
    let hung = (leader + 1) % 3;
    let backends = Arc::new(Mutex::new(vec![addresses[hung].clone()]));
    let balancer = balance(backends.clone());
    let mut run = Process::spawn(leasehold(&["run", "job", "--connect", &balancer]).args(UNTIL_ENDED));
    first_line(&mut run);
    // A second after its start, a client looks for a newer cluster. That connection would use up the turn of the hung agent.
    pause(Duration::from_millis(1_500));

    cluster.signal(hung, Signal::STOP);
    backends.lock().unwrap().push(addresses[leader].clone());
    printed(&mut leasehold(&["revoke", "job", "--reason", "maintenance", "--connect", &addresses[leader]]));
    // Only another agent can tell it that, and only before its deadline.
    run.wait().assert(76, &["maintenance"]);
}
