//! The flags of `hook`, and its help.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::args::ConnectArgs;

pub(crate) const HELP: &str = "\
A coding agent runs this command before it edits a file, and passes the call of
its tool as JSON on standard input. The command refuses the edit if another
coding agent has claimed the file with `leasehold mcp`. It reads the input of
Claude Code, Codex, Gemini CLI, Cursor and VS Code. Give it the same cluster,
--prefix, --root and --as as the server. It doesn't see what a shell command
changes, except for a patch in it.

With --install, it adds itself and the server to the settings of the project in
the working directory, and leaves everything else in those files as it is. In a
subfolder, it also adds them there, for coding agents that start there. With
--local, that is the whole set-up for all sessions on this machine. For several
machines, give --ticket-file, or --connect and a certificate, instead. If one of
the files isn't plain JSON, or already runs leasehold with other flags, the
command changes nothing and says so. After an upgrade, --install updates its
hooks, and keeps their flags. If the hook is missing in a subfolder, a server
that starts there warns in its first answer.

The prefix: without --prefix, --install takes the prefix in the project's
settings, for any coding agent and in any worktree. Otherwise it makes a new
prefix, such as shop-5d41402a/, from a name and a digest of the remote `origin`.
Without a remote, the digest is of the machine and the folder. --install warns
if a worktree has another prefix, but it can't see other clones.

Callers: if the hook also runs before the server's tools, it sets their argument
`caller` from the ids of the session and the subagent. In Claude Code, it also
approves these calls. If the client sends no id of a subagent, the hook uses the
id of the session, followed by the `caller` that the model has given. The claims
of such callers exclude each other. But an edit carries no `caller`, so the hook
lets each of them edit what the others have claimed.

Own claims: the editor may change a claimed file if the claim's `caller` is the
value that the hook sets for this editor. A claim without `caller` belongs to
the editor if the server has the same --as as the hook, or else if it is the
only server that the coding agent's process has started. So never give two
sessions the same --as. If the hook can't tell, it refuses the edit, and names
the `caller` with which to claim again.

Checked files: an unknown tool is checked if its name or arguments say that it
edits, as with write_file of another server. In a workspace with several roots,
each file is checked in its own project, with the prefix in that project's
settings. If a client completes a partial path, the hook searches the nearest
5,000 folders for the file.

Lost claims: at an edit, the hook adds the notice of a lost claim to the model's
context. Gemini CLI and Cursor have no way for that, so there the hook refuses
one edit with the notice.

End of a session: when a session or subagent ends, the hook tells the server,
which releases its claims and ends its waits at once. If the hook can't reach
the server, for example in another container, it revokes the claims; with
--permissions, that needs `revoke`. If other callers share all names of a claim,
a revocation would end their claims, too. Such a claim stays until its server
ends, and the hook tells the user what to release, and with which `caller`.

Cursor: put this into hooks.json in the folder .cursor, with the flags of your
server:
  {
    \"version\": 1,
    \"hooks\": {
      \"preToolUse\": [{
        \"command\": \"leasehold hook --local --prefix my-project/\",
        \"matcher\":
          \"^(Write|Delete|MCP:(claim|wait|release|hand_over|holder|list))$\"
      }],
      \"sessionEnd\": [{
        \"command\": \"leasehold hook --local --prefix my-project/\"
      }]
    }
  }

Codex: the events are PreToolUse, SubagentStop and SessionEnd, and the tools are
apply_patch, Bash and mcp__leasehold__.* as a pattern.

Separate claims: in Claude Code, each session and subagent has its own claims
until it ends, so a subagent can't edit what its parent has claimed. In Codex,
each session has its own, and each subagent if Codex sends its id. In Gemini CLI
and VS Code, each session has its own, and a subagent only if it passes
`caller`. In Cursor, each chat has its own.

Not enforced:
  Claude Code  a session that starts in a folder without the settings
  Gemini CLI   the same; subagents can edit each other's files, and their claims
               stay until the session ends
  Codex        it doesn't pass the folder of a shell command, so a patch there
               may change another file of the same name; the hook warns
  Cursor       completions with Tab; the end of a subagent, which has no id
  VS Code      the end of a session: claims stay until they are released or the
               server ends; it uses the settings of Claude Code
The hook misses the claims of a workspace root that uses another cluster. Two
hard links to one file are two claims. If leasehold is only in the user's
settings, a clone inside the project has its own root: give its server and hook
--root.

Credentials: all sessions that use one ticket or certificate appear under its
name. Gemini CLI hides LEASEHOLD_SECRET from its servers, so it needs
--ticket-file or --secret-file.

Differences between clients:
  Gemini CLI  paths that it completes, such as a.py or @src/a.py, are checked
  Codex       patches in a shell command are checked, also after `cd`
  Cursor      it doesn't name the server of a tool, so another server's `list`
              or `release` also gets `caller` if its arguments fit
  VS Code     the hook runs before every tool; searches pass, and the terminal
              passes with a warning and the exit code 0

Exit codes:
  0  the tool may run: the file is free, the editor's own or outside of the
     project, or the tool is known to edit nothing
  1  a warning, and the tool runs: the hook can't tell which files a shell or an
     unknown tool changes, the event is unknown, or the claims of a session that
     has ended could not be freed; with --install, an error
  2  the edit is refused: another coding agent has a claim on the file (also a
     shared claim), the editor has lost a claim, the cluster doesn't answer
     within 15 s, the edit can't be read, or an editing tool comes at another
     event; standard error says which

Example:
  leasehold hook --install --local";

#[derive(Args)]
pub(crate) struct HookArgs {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// The prefix of the server's names
    #[arg(long, value_name = "TEXT")]
    pub(crate) prefix: Option<String>,
    /// The project's folder
    ///
    /// [default: the top of the checkout in which the coding agent works]
    #[arg(long, value_name = "DIR")]
    pub(crate) root: Option<PathBuf>,
    /// The name of this coding agent's server, if it has --as
    #[arg(long = "as", value_name = "NAME", conflicts_with = "install")]
    pub(crate) holder: Option<String>,
    /// Add this hook and `leasehold mcp` to the project's settings for a coding agent [default: claude]
    #[arg(long, value_name = "AGENT", num_args = 0..=1, default_missing_value = "claude")]
    pub(crate) install: Option<CodingAgent>,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum CodingAgent {
    Claude,
    Gemini,
}
