//! The flags of `chaos exec`, and its help.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::Args;
use leasehold::environment::values::parse_duration;

pub(super) const HELP: &str = "\
Each replica runs COMMAND on a host with a network of its own. After the
bootstrap wait and the first grant, rounds of faults alternate with quiet
phases, in which a lease must be granted or renewed. At the end, the replicas
are stopped, and --check runs.

Hosts: they are replica-1, replica-2 and so on, at 10.78.0.1, 10.78.0.2 and so
on. They reach each other by these names, with IPv4, on any port, and all can
listen on the same port. Broadcast and multicast are not forwarded. The default
route leads to a router that refuses everything, so no packet leaves the hosts.
All hosts run as your user, in this directory, and share your files. Unix
sockets are shared, too, and have no faults. For a file that only one replica
may use, put the host name into its path. Several runs can go in parallel, each
in its own directory.

Variables on a replica, with which `from_env` forms or finds the cluster:
  LEASEHOLD_DISCOVER   the addresses of all replicas, with port 7100
  LEASEHOLD_EXPECT     the number of replicas
  LEASEHOLD_CONNECT    with --agents: the same, beginning with this replica's
  LEASEHOLD_SECRET     a new secret, so the cluster has TLS
  LEASEHOLD_DATA_DIR   a directory that outlives restarts, but not the run
  LEASEHOLD_LOCAL_DIR  another such directory
  LEASEHOLD_TTL        3s, so that more leases expire; not set if you set a
                       ttl, a longest ttl or a profile
  HOSTNAME             the name of the replica
  PYTHONUNBUFFERED     1, for the timeline
  NO_COLOR             1, for the timeline

Your environment is passed on, except for the variables for proxies and those of
leasehold, which belong to another cluster. These are passed on all the same:
LEASEHOLD_TTL, LEASEHOLD_TTL_MAX, LEASEHOLD_PROFILE, LEASEHOLD_CLUSTER_NAME,
LEASEHOLD_DEAD_AFTER, LEASEHOLD_FORGET_AFTER, LEASEHOLD_VOTERS_MAX,
LEASEHOLD_VOTERS_MIN, LEASEHOLD_QUOTA, LEASEHOLD_HTTP, LEASEHOLD_HTTP_TOKEN_FILE
and LEASEHOLD_LOG_FORMAT.

Faults: the main fault of a round hits a holder, and outlasts its ttl by 3 to
4.5 s. One or two more faults overlap it, and hit the next holder, the leader or
any replica. Two faults together can leave the cluster without a quorum.
  pause              SIGSTOP for all processes, for longer than the ttl
  kill, restart      SIGKILL for all processes; a new start after some seconds,
                     or at once
  stop               SIGTERM for the first process, and SIGKILL for the rest
                     when it has ended, or after 10 s; then a new start
  partition          a replica or a minority is cut off from the other replicas
  one-way partition  a replica can't send, or can't receive
  partial partition  one link is cut, in one direction or in both
  delay              a replica's packets take up to 300 ms, and are reordered
  loss               up to 30 % of its packets are lost, and as many duplicated
These faults seldom fall between a check of the lease and the next write. To
find a write without a fence, run your database with --service and give
--service-faults, or widen the window with a sleep.

Finding the holders: a client's name must contain its host name, as the default
name does. An agent may also have any name that no other agent has. Otherwise
the command warns, and hits holders only by chance. A lease whose name contains
its replica, such as a lease for presence, draws faults only while there is no
other lease. The other names take turns, and a group such as jobs/* shares one
turn. Each hit shows the lease that it was aimed at. The run ignores
GROUP/shards/workers, the library's own lease for a worker's presence.

The report goes to standard output, and progress to standard error. The report
ends with the command that repeats the schedule. Its table has a row for each
name, or for each group of names if there are more than eight:
  GRANTS         all grants
  TAKEOVERS      grants to another replica, after an expiry or a holder's stop
  HITS           pauses, kills, stops and partitions of a holder
  LATE REQUESTS  held requests that reached the service on an open connection,
                 when the next holder had begun to use it

Ctrl-C and SIGTERM stop the service and end the run, with a timeline, but
without the check. No process stays behind, not even a daemon, and not even
after `kill -9`, which leaves only an empty timeline and an empty temporary
directory.

Requirements: Linux with the kernel module veth, /bin/sh, and root or user
namespaces. In a container, it needs root with the capabilities SYS_ADMIN,
NET_ADMIN and NET_RAW, and no AppArmor profile.

Exit codes:
  0    the program has passed, and a pause, kill, stop or partition has hit a
       holder
  1    --check failed; or a replica without --restart, an agent or the service
       ended by itself, with any exit code; or no lease was granted or renewed
       in a quiet phase
  2    a mistake on the command line; or COMMAND or a script can't be run; or
       the timeline can't be written
  3    the run has shown nothing: the service wasn't ready, no lease was
       granted, no holder was hit, or the ttl is longer than the run and no
       lease has expired; the message lists the likely causes
  69   this system can't create the hosts; the message says what is missing

Example:
  leasehold chaos exec --replicas 3 --for 2m --seed 7 --check ./verify.sh \\
    -- python app.py";

const VERDICT: &str = "The verdict";
const SERVICE: &str = "A service, such as a database";

/// No span is longer, so that sums of them can't overflow.
pub(super) const SPAN_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The default of `--grants-within`.
pub(super) const GRANTS_WITHIN: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(super) struct ExecArgs {
    /// The number of replicas, from 2 to 9
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=9), value_name = "N")]
    pub(super) replicas: u8,
    /// Begin rounds of faults for this long, from the first grant
    ///
    /// The last round runs to its end. A lease whose holder was hit then has up to two ttls to expire,
    /// unless its ttl is longer than this duration
    #[arg(long = "for", default_value = "2m", value_parser = parse_span, value_name = "DURATION")]
    pub(super) length: Duration,
    /// The seed of the schedule of faults [default: a random one]
    ///
    /// With the same release, a seed gives the same faults in the same order, with the same lengths and kinds of
    /// targets. The processes are real, so another replica may be the holder
    #[arg(long, value_name = "N")]
    pub(super) seed: Option<u64>,
    /// A shell command that checks the results
    ///
    /// It exits with 0 if the program's results are correct. It runs once, on the host "service", after the
    /// replicas have stopped, and has no time limit. The service and the agents of --agents still run then. Let it
    /// print the token of a wrong write, or the older token of two writes that conflict. The report then shows the
    /// story of that lease; otherwise it shows the last leases that expired
    #[arg(long, value_parser = parse_script, value_name = "SCRIPT", help_heading = VERDICT)]
    pub(super) check: Option<String>,
    /// Run an agent on each replica
    ///
    /// For a program that is only a client, such as `leasehold run job -- ./job` with --restart. `from_env` and the
    /// leasehold commands find these agents. For a program that speaks HTTP, also set LEASEHOLD_HTTP=127.0.0.1:7180
    /// and LEASEHOLD_HTTP_TOKEN_FILE. The program starts when the agents are ready. After a kill, it may start
    /// while the cluster has no quorum, so let it retry its connect. A pause, kill or stop hits the program of a
    /// holder, the agent of the leader, and both on any other replica
    #[arg(long)]
    pub(super) agents: bool,
    /// A shell command for the host "service"
    ///
    /// For example a database server. It must stay in the foreground, and listen on all addresses, not only on
    /// 127.0.0.1. Partitions leave the way to the service open, so a holder that is cut off from the cluster can
    /// still write. At the end, all its processes get SIGTERM, and after 10 s SIGKILL with a warning. System V
    /// shared memory ends with the run in any case
    #[arg(long, value_parser = parse_script, value_name = "SCRIPT", help_heading = SERVICE)]
    pub(super) service: Option<String>,
    /// A shell command that waits for the service
    ///
    /// It can also set the service up. It is repeated until it exits with 0, for at most --grants-within, and then
    /// the replicas start. Without it, they start a second after the service listens on a TCP port
    #[arg(long, requires = "service", help_heading = SERVICE, value_parser = parse_script, value_name = "SCRIPT")]
    pub(super) service_ready: Option<String>,
    /// Deliver requests late, and lose answers
    ///
    /// Six of seven rounds then wait for a holder's request to the service, over TCP or UDP. For a late request, the
    /// holder is cut off from the cluster. Its packets reach the service before the next holder's first write, which
    /// waits for up to 2 s, or right after that write, or some writes later. If the service has closed the connection
    /// meanwhile, the round resets another one, and holds back its replacement. In a lost answer, the service answers,
    /// but the connection is reset instead.
    ///
    /// No protocol is parsed. A request is taken for a write if it contains the holder's token, as decimal text or as
    /// 8 bytes. Some rounds aim by position instead, and all do if no token is visible. Requests without a break of
    /// 150 ms are an exchange, such as a transaction. These rounds aim at its first request and its last three, and
    /// later at the others, so a long exchange needs a longer run
    #[arg(long, requires = "service", help_heading = SERVICE)]
    pub(super) service_faults: bool,
    /// Start a program again when it ends
    ///
    /// It starts after a second, as under a service manager
    #[arg(long)]
    pub(super) restart: bool,
    /// How long a grant may take [default: 30s]
    ///
    /// It applies to the first grant and to one after each round, beyond the bootstrap wait or the ttl. Raise it
    /// for a program that starts slowly or seldom acquires. With --service-faults, a round waits 10 s for its
    /// request before it takes another request, 10 s beyond the ttl for the next holder, and 10 s for that holder's
    /// token. This flag replaces these times
    #[arg(long, value_parser = parse_span, value_name = "DURATION", help_heading = VERDICT)]
    pub(super) grants_within: Option<Duration>,
    /// The HTML file for the timeline
    ///
    /// Its chart shows the leases, the leadership and the faults of each replica. A click on a bar leads to that
    /// moment in a list of all events and output. The times of leases are the cluster's: a holder that is cut off
    /// has lost its lease earlier. A line of output has the time of its arrival, so let your program flush each
    /// line. The timeline keeps the last 20,000 lines of each command, with 1,000 bytes each, and the last 10,000
    /// leases that were released.
    ///
    /// [default: chaos-SEED.html]
    #[arg(long, value_name = "FILE", help_heading = VERDICT)]
    pub(super) out: Option<PathBuf>,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
}

fn parse_span(text: &str) -> Result<Duration, String> {
    let span = parse_duration(text).map_err(|error| error.to_string())?;
    if span.is_zero() || span > SPAN_MAX {
        Err("it must be more than 0, and at most 7d".to_owned())
    } else {
        Ok(span)
    }
}

/// An empty check, as from a shell variable that isn't set, would pass every run.
fn parse_script(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() {
        Err("it is empty; give a command, or leave the flag out")
    } else {
        Ok(text.to_owned())
    }
}
