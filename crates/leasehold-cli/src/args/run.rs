//! The flags of `run`, and its help.

use std::{ffi::OsString, time::Duration};

use clap::{Args, ValueEnum};
use leasehold::environment::values::parse_duration;

use super::ConnectArgs;

pub(super) const HELP: &str = "\
Several names: `leasehold run a b --subtree src -- COMMAND` takes one lease with
one token on all of them, up to 1024. It holds none of them while it waits, so
such commands can't deadlock unless they are nested. A set can be --shared; it
can't have --permits, --lock-delay or --cron. LEASEHOLD_NAMES lists the
names, sorted and one per line, without the names that are in a subtree.
LEASEHOLD_SUBTREES lists the roots, and LEASEHOLD_NAME is the first name or root
in sorted order. With --any, `run` takes only one of the names, and the command
finds it in LEASEHOLD_NAME. --any can't be combined with --subtree.

Nested use: a `run` in the command of another one inherits LEASEHOLD_PROGRAM_ID.
Requests with the same value are one deadlock group: the inner `run` passes the
sets that wait for the outer lease, and doesn't deadlock with them. The Python
package reads the variable, too. Pass the variable on through ssh, sudo and
containers. Remove it for a process that the command doesn't wait for. Otherwise
many such processes can keep a set waiting, and a `run` among them fails instead
of waiting for the outer lease.

Leases are not reentrant. An inner `run` that could get its lease only after the
outer `run` has ended exits with 75 at once, and says why. That happens if the
outer lease excludes the inner lease. It also happens if both are --shared, and
a writer has queued in between; the writer keeps its place. If the outer `run`
has --leave-running, its command may end first, so the inner `run` waits, with a
warning.

Environment: the command gets LEASEHOLD_NAME, LEASEHOLD_TOKEN and
LEASEHOLD_LEASE_ID. The token grows with every grant: pass it to the storage
that the command writes to, and let that refuse smaller tokens. The lease id is
a secret; anyone who has it can release the lease. The command also inherits all
variables of `run`, including LEASEHOLD_SECRET and LEASEHOLD_TICKET. To keep one
from it, run `env -u LEASEHOLD_SECRET COMMAND`.

One machine: with --local, no cluster needs to run. The lease then excludes only
other processes of this user on this machine. The first command starts an agent
in the background, which ends after 10 s without a client, lease or lock delay.

Waiting: `run` waits for a cluster that is down as it does for the lease: for
ever, or up to --wait, which counts from the start of `run`. The first attempt
may take 1 s more, so a free lease is granted however short the wait is. With
--no-wait or --wait 0 it fails after about 10 s, because only the cluster knows
whether the lease is held. Exit code 75 means that others kept the lease; 69
means that no agent answered, or that the cluster has no quorum.

Loop: with --loop, `run` releases the lease when the command has ended or the
lease is lost, and queues again. It pauses for 1 s first, and after failures in
a row for up to 30 s, so that another host takes over. SIGTERM or Ctrl-C ends
the command and the loop. So does a refusal, or a command that can't be started.

Scheduled jobs: let cron start `leasehold run nightly --cron '0 2 * * *'
--timezone ZONE -- JOB` on every host, with the same schedule and zone as in the
crontab. A slot lasts from one time of the schedule to the next, and runs at
most once, also if all agents restart without data directories. `run` asks for
the slot in which it was started. In the last 5 s of a slot, or its last tenth
if that is shorter, it waits for the next one. The command finds the slot's time
in LEASEHOLD_SLOT.
  - One host runs the job. The others exit with 0, and print nothing, except on
    a terminal. `leasehold jobs` shows the last run.
  - A run fails if its exit code isn't 0, if the job is missing on that host, or
    if the host dies. A later start in that slot runs nothing, says why, and
    exits with 79. With --retry-failed, hosts that try during the run wait for
    its result, and one of them repeats a failed run.
  - A slot is missed if it ends while `run` waits for the cluster or an earlier
    run, if it began before the cluster was formed or recovered, if another
    schedule has run under the same name since its start, or if a later slot has
    run, as after a clock was set back. `run` says so, and exits with 79.
  - With --loop, `run` needs no crontab: it waits for each slot, and reports
    those that are missed or have failed. A new job, or a changed schedule or
    zone, first runs at its next time.
  - A `run` without --cron doesn't count for the slot.

Late starts: a host whose clock is ahead of the leader's waits for its slot. A
host that is cut off while it waits, and misses its turn, runs the job when it
is back. If it dies instead, its turn counts as a failed run. The local cluster
and test clusters also run the slot in which they were formed.

Summer time: a fixed time such as `30 2 * * *` runs once on the days when the
clocks change: after the missing hour, or in the first of the two. A time with
* or / in its hour or minute goes on by the clock.

Loss of the lease: if the lease can't be renewed, the command and all its
descendants get SIGTERM, and SIGKILL after the grace period (--grace), both
before the lease expires. The same happens if the lease is revoked, or if
`run` itself is killed or stopped. The grace period is shortened if it doesn't
fit before the expiry. On systems other than Linux, descendants that leave the
process group are not reached, and processes that a failed command leaves behind
get no grace period.

Watchdog: on Linux, a timer of the kernel kills the command before the lease
ends even if `run` is paused with it, as in a frozen container. The kill reaches
the process groups of the command and its descendants. It misses a group that
is younger than a quarter of a second, and other users' processes unless `run`
is root. A command that cgroup v1 has frozen is killed only at the thaw, and can
run for a moment. Without a watchdog, a paused command can wake up and write
after its successor, unless a fence stops it. If Linux refuses the timer, `run`
says so and goes on, unless it has --watchdog.

Other users: `run` can't end processes of another user. So it refuses sudo, su,
doas and pkexec as the command. Use `sudo leasehold run …` instead. If a script
uses them, `run` keeps the lease until they have ended, but can't end them when
the lease is lost.

End of the job: the command inherits a pipe. Its job lasts while a descendant
has that pipe or is in the command's session, such as gzip in
`dump > >(gzip >file)`, and most daemons. After a success, `run` keeps the lease
and waits for the job, and names its processes after a second. Then it names the
other descendants, which go on without the lease, and exits with 0. If the job
outlasts --linger, `run` ends all descendants and exits with 1. SIGTERM, SIGINT,
SIGQUIT and SIGHUP end the wait as they end a command, and after an earlier
SIGTERM it lasts only for the grace period. After a failure, all descendants get
SIGTERM, then SIGKILL after the grace period. With --leave-running, `run`
releases the lease as soon as the command exits, and a service that it has
started lives on. The service is still ended if the lease is lost before that,
or if a signal kills the command. Under systemd, start a service with
`systemctl`, or it ends with the unit.

Signals: SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGWINCH and
SIGCONT are passed on to the command's process group. Signals that were ignored
when `run` started stay ignored, as under nohup. Ctrl-Z stops the command and
`run`; resume them within the ttl, or the lease is lost. If SIGINT, SIGQUIT,
SIGTERM or SIGHUP ends the wait or the command, `run` releases the lease and
ends with 128 plus the signal's number.
  - Ctrl-C stops the script that has started `run`, as with flock. For that,
    SIGINT and SIGQUIT end `run` itself: a shell shows 128 + n, and Python's
    subprocess shows -n.
  - If the command handles the signal and exits with another code than 128 + n,
    `run` exits with that code, and bash goes on with the script.
  - `systemctl stop` leaves no failed unit if `run` is the unit's main process.
    Before systemd 248, or with a script around `run`, the unit needs
    SuccessExitStatus=143.

Terminal: the command has the terminal from its start, if `run` leads the
foreground job and has the terminal as its standard input and output. In a
pipeline or a script, and with --forward-signals command, the command gets it at
its first use. That is too late for a program that handles SIGTTIN or SIGTTOU,
such as top; in a script, give `set -m` first, or start `run` with exec.

Services: with --forward-signals command, only the command gets these signals,
so a reload doesn't end its workers. A script must start the service with exec.
While `run` waits, it ignores SIGHUP, SIGUSR1 and SIGUSR2. Ctrl-Z and SIGCONT
still go to the whole group, and a lost lease still ends all descendants.

Events of --json, on standard error beside the command's own output: each has
event and name (for a set, the first in sorted order).
  queued          waiting_for (a name that is in the way), position, waiters
  acquired        agent, token, ttl_ms, names, subtrees
  lost            reason
  released
  already_ran     last_run (as in `holder`)
  not_acquired    detail
  failed, note    detail

Exit codes: the command's own; 0 if another host runs the job, or has run it in
this slot (--cron); 79 if that run has failed, or the slot is missed; 128 plus
the signal's number if a signal ended it; 69 if the cluster didn't answer; 75 if
the lease was not acquired in time; 76 if it was lost, or if a process couldn't
be killed; 126 if the command can't be executed; 127 if it was not found; 2 for
a wrong command line; 1 for other errors.

Example:
  leasehold run orders --wait 30s --connect app:7100 -- \\
    sh -c 'echo token $LEASEHOLD_TOKEN'";

const LEASE: &str = "The lease";
const SCHEDULE: &str = "When to run";
const COMMAND: &str = "The command";

/// The processes that get the signals which `run` passes on.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SignalTarget {
    /// The command's process group, as from a terminal
    Group,
    /// The command alone, for a service that manages its own workers
    Command,
}

#[derive(Args)]
pub(crate) struct RunArgs {
    /// The name of the lease, or several names for one lease
    ///
    /// A name has 1 to 512 bytes
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,

    /// Wait at most this long [default: forever]
    #[arg(
        long,
        value_parser = parse_duration,
        value_name = "DURATION",
        conflicts_with = "no_wait",
        help_heading = SCHEDULE
    )]
    pub(crate) wait: Option<Duration>,
    /// Fail at once if the lease is held
    #[arg(long, help_heading = SCHEDULE)]
    pub(crate) no_wait: bool,
    /// Queue again whenever the command has ended
    ///
    /// For a command that must always run on one of the hosts
    #[arg(long = "loop", conflicts_with_all = ["wait", "no_wait", "leave_running"], help_heading = SCHEDULE)]
    pub(crate) repeats: bool,
    /// Run each slot of this schedule on one host
    ///
    /// Five fields as in a crontab, or six with the second first
    #[arg(long, value_name = "SCHEDULE", conflicts_with_all = ["shared", "permits"], help_heading = SCHEDULE)]
    pub(crate) cron: Option<String>,
    /// With --cron: its time zone [default: UTC]
    ///
    /// An IANA name, such as Europe/Berlin. Required on a host that is not in UTC, except with --loop, or if the schedule has every hour of every day and each start gets a slot of its own
    #[arg(long, value_name = "ZONE", requires = "cron", help_heading = SCHEDULE)]
    pub(crate) timezone: Option<String>,
    /// With --cron: repeat a failed run
    ///
    /// If the run of the slot failed, the job runs again in that slot
    #[arg(long, requires = "cron", help_heading = SCHEDULE)]
    pub(crate) retry_failed: bool,
    #[arg(long, value_parser = refuse_period, value_name = "DURATION", hide = true)]
    once_per: Option<Duration>,
    #[arg(long, value_parser = refuse_period, num_args = 0, default_missing_value = "true", hide = true)]
    accept_repeats: Option<Duration>,

    /// How long the lease outlives a crash
    ///
    /// [default: the cluster's]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION", help_heading = LEASE)]
    pub(crate) ttl: Option<Duration>,
    /// End a command that runs for longer than this
    ///
    /// It gets SIGTERM then. After --grace, here 10s by default, the lease is lost, and the command gets SIGKILL [default: no limit]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION", help_heading = LEASE)]
    pub(crate) hold_at_most: Option<Duration>,
    /// Share the lease with others that use --shared
    #[arg(long, conflicts_with = "permits", help_heading = LEASE)]
    pub(crate) shared: bool,
    /// Let up to N holders have the lease at once
    ///
    /// All must give the same N
    #[arg(long, value_name = "N", help_heading = LEASE)]
    pub(crate) permits: Option<u32>,
    /// Also cover ROOT, and all names below ROOT/
    ///
    /// Can be repeated
    #[arg(long = "subtree", value_name = "ROOT", help_heading = LEASE)]
    pub(crate) subtrees: Vec<String>,
    /// Take only one of the names
    ///
    /// It is the first that is free, or else the first that becomes free
    #[arg(long, help_heading = LEASE)]
    pub(crate) any: bool,
    /// Keep others out for this long after an expiry
    ///
    /// The lease expires if this process dies
    #[arg(long, value_parser = parse_duration, value_name = "DURATION", help_heading = LEASE)]
    pub(crate) lock_delay: Option<Duration>,
    /// This holder's name, shown to others
    ///
    /// [default: host/pid, or the name in the ticket or certificate]
    #[arg(long = "as", value_name = "NAME", help_heading = LEASE)]
    pub(crate) holder: Option<String>,
    /// Text for others to see beside that name
    ///
    /// Up to 4 KiB
    #[arg(long, value_name = "TEXT", help_heading = LEASE, hide_short_help = true)]
    pub(crate) metadata: Option<String>,

    /// Time between SIGTERM and SIGKILL
    ///
    /// It applies when the command must end [default: 3/16 of the ttl, at most 4.5s]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION", help_heading = COMMAND)]
    pub(crate) grace: Option<Duration>,
    /// Fail if it can't have a watchdog
    ///
    /// On Linux, the command has one whenever the system allows it
    #[arg(long, help_heading = COMMAND)]
    pub(crate) watchdog: bool,
    /// Limit the wait for the processes that it leaves
    ///
    /// After this time, `run` ends them and fails. With 0, it ends them at once, and succeeds [default: no limit]
    #[arg(
        long,
        value_parser = parse_duration,
        value_name = "DURATION",
        conflicts_with = "leave_running",
        help_heading = COMMAND
    )]
    pub(crate) linger: Option<Duration>,
    /// Don't wait for the processes that it leaves
    ///
    /// They go on without the lease, as with flock -o
    #[arg(long, short = 'o', help_heading = COMMAND)]
    pub(crate) leave_running: bool,
    /// Who gets the signals that are passed on
    #[arg(long, value_enum, default_value_t = SignalTarget::Group, value_name = "TO", help_heading = COMMAND)]
    pub(crate) forward_signals: SignalTarget,
    /// Report events on standard error as JSON lines
    #[arg(long, help_heading = COMMAND)]
    pub(crate) json: bool,

    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

fn refuse_period(_: &str) -> Result<Duration, &'static str> {
    Err("--once-per and --accept-repeats are gone; give the job's schedule and its zone instead, as in \
         --cron '0 2 * * *' --timezone Europe/Berlin")
}
