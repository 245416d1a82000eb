//! The text that `--help` and the man page of the program show after the list of flags. That of a command is beside its code.
//!
//! `-h` has only the dangers and examples of such a text. Lines fit a terminal of 80 columns. Each text ends with an example; a test
//! (`crates/leasehold-cli/tests/cli/manual.rs`) runs all of them.

/// The width of help texts, in columns.
pub(crate) const WIDTH: usize = 80;

pub(crate) const PROGRAM: &str = "\
Example of a cluster, whose replicas are behind the DNS name `app`:
  export LEASEHOLD_SECRET=$(leasehold secret)       # once; keep it safe
  leasehold agent --discover app:7100 --expect 3    # on every replica
  leasehold run nightly --connect app:7100 -- ./job

Exit codes:
  0    success
  1    an error; standard error says what failed and what to do
  2    a mistake on the command line, in a variable or in the --config file
  3    chaos exec: no lease was granted, or no holder was hit
  69   run, is-current: no agent answered, or no majority of them is connected
       chaos exec: this system can't create the hosts
  74   agent: the storage failed or is full, and the agent stopped
  75   run: the lease was not acquired in time
  76   run: the lease was lost, and the command was ended
       is-current: the token is not current
  126  run: the command can't be executed
  127  run: the command was not found
Otherwise `run` exits like its command: with the same code, or with 128 plus
the number of the signal that ended it.

Durations are written as in Go and systemd: 500ms, 1.5s, 1h30m, 2min 30s, 7d or
infinity. Only 0 needs no unit. The units are ns, us, ms; s, sec, seconds; m,
min, minutes; h, hr, hours; d, days; w, weeks; M, months (30.44 days); and y,
years (365.25 days).

Configuration file:
  --config FILE reads flags from a TOML file. A key is the name of a long flag
  without its dashes. Keys at the top apply to every command with such a flag;
  keys in a table such as [run] apply to that command. Only `wait` at the top
  doesn't apply to `status`. Each command checks the whole file.

Variables: a blank variable counts as not set. A switch is true, false, 1, 0,
yes, no, on or off. An unknown variable that begins with LEASEHOLD_ gets a
warning, unless `run` or Kubernetes sets it, such as LEASEHOLD_PORT.

Precedence: a flag comes before a variable, and a variable before the file. That
also holds for settings that exclude each other: --founder replaces
LEASEHOLD_DISCOVER, and --local replaces LEASEHOLD_CONNECT. At the same level:
  - a ticket wins over a secret or certificates;
  - --local with addresses, a ticket or --lan is an error;
  - --lan with --connect is an error.
LEASEHOLD_LOCAL=true is an error beside a setting of a cluster from any source,
unless the command line has --local, addresses, a ticket or --lan.
A client uses the addresses of --connect, else those in its ticket, else
LEASEHOLD_DISCOVER. Without any address or --lan, it fails, and never falls back
to --local. With --lan, it also uses a ticket's addresses; a ticket that takes
precedence replaces --lan. With a secret and certificates, it uses both. A
secret or ticket in a flag or in the file is refused, and never quoted.

Lists: commas separate items, and the flag can be repeated. Spaces or semicolons
also separate addresses. Outer spaces and empty items are ignored. But an empty
item may come from an unset shell variable. So --founder and --discover refuse
it, because agents with shorter lists could form two clusters, and the --allow
flags need at least one name. The names of `run` and the values of --subtree are
not lists, because a name can contain a comma.

Paths: a path that exists is used as written. Otherwise a leading ~, and each
$NAME or ${NAME} is expanded, also in variables and files. An unset variable,
~user, a $ that is left, quotes, outer spaces or a backslash in a missing path
are errors. A relative path starts at the working directory. If a configuration
or permissions file names a file that isn't there, leasehold also looks beside
the naming file; that doesn't apply to data-dir.

Files: text is UTF-8, or UTF-16 with a byte order mark, and lines end with LF or
CRLF. The size limits are 1 MiB for --config and for each secret, certificate or
key file, 4 MiB for --permissions, and 64 KiB for a bearer token or a ticket. A
secret, certificate or key can't be a pipe. The other files can, but are then
never read again. A named pipe must be opened for writing in 3 s.

Standard error: `agent`, `run`, `watch` and `mcp` never wait for its reader.
While a pipe is full, they buffer the latest 1 MiB, and drop older lines; a
warning later gives their number. At the end, they wait 1 s for the reader.

Example:
  leasehold run nightly --local -- ./job            # one machine, no set-up";
