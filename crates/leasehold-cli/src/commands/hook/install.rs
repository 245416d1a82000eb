//! `hook --install`: adds the server and the hook to the settings of a project.
//!
//! It only adds. If the files have other settings for leasehold, or can't be understood, it changes none of them.

use std::{
    fs::{self, Permissions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use leasehold::diagnostics::Diagnostic;
use serde_json::{Value, json};

use super::{
    HookArgs,
    args::CodingAgent,
    clients::{CLAUDE_LAYOUT, GEMINI_LAYOUT, Layout},
    json_text, prefix,
};
use crate::{
    args::ConnectArgs,
    commands::claims::{
        checkout,
        project::Project,
        settings::{is_hook_command, value_of},
    },
    connect::Connector,
    credentials,
    error::CliError,
    input::file,
    output::{print_line, quote_for_shell},
    variables,
};

const PROGRAM: &str = "leasehold";
const SERVER_KEYS: [&str; 2] = ["mcpServers", "leasehold"];
/// Ends the command before a tool. A warning stays one. Without the exit code 2, the agent would edit if the program is missing.
const REFUSE_ON_FAILURE: &str = " || exit $(($? == 1 ? 1 : 2))";
/// Ends the other commands. The exit code 2 would make a subagent go on.
const WARN_ON_FAILURE: &str = " || exit 1";

pub(super) fn install(args: &HookArgs, agent: CodingAgent) -> Result<(), CliError> {
    let layout = match agent {
        CodingAgent::Claude => CLAUDE_LAYOUT,
        CodingAgent::Gemini => GEMINI_LAYOUT,
    };
    // Finds mistakes in the flags now, and not before the first edit.
    Connector::new(&args.connect, None)?;
    let project = Project::open(Path::new("."), args.root.as_deref(), "")?;
    let (root, directory) = (project.root(), project.directory());
    let servers = Settings::read(root.join(layout.servers_file))?;
    if matches!(agent, CodingAgent::Gemini) {
        refuse_hidden_secret(&args.connect, &servers)?;
    }
    let own_prefix =
        servers.server_words().map(|words| value_of(&words, "--prefix").unwrap_or_default().to_owned());
    let (prefix, mut remarks) = prefix::choose(&project, args.prefix.as_deref().or(own_prefix.as_deref()));

    let mut files = prepare(&layout, root, &flags(args, args.root.as_deref(), &prefix)?)?;
    let server_program = files[0].get(&SERVER_KEYS).unwrap_or_default()["command"].take();
    if server_program != program()? {
        remarks
            .push(format!("The settings go on using the program {server_program}; upgrade that one, too."));
    }
    if directory != root {
        // Otherwise these settings could make the subfolder a project of its own.
        let needs_root = !checkout::is_top(root) || checkout::is_top(directory);
        let flags = flags(args, args.root.as_deref().or(needs_root.then_some(root)), &prefix)?;
        files.extend(prepare(&layout, directory, &flags)?);
    }
    for file in &files {
        file.write().map_err(|error| CliError::new(format!("can't write {:?}: {error}", file.path)))?;
        print_line(&format!(
            "{}: {}",
            if file.is_changed { "changed" } else { "unchanged" },
            file.path.display()
        ))?;
    }
    remarks.iter().try_for_each(|remark| print_line(remark))?;
    print_line(&format!(
        "{} reads these settings only in the folder in which it starts, and has no hook in a subfolder or worktree without \
         them. To start it there, run this command there, too.",
        layout.name
    ))?;
    print_line("Start the coding agents in this project again, and approve the server leasehold.")
}

/// Gemini CLI starts a server without the variables that have `SECRET` in their names, unless the server's settings list them.
fn refuse_hidden_secret(connect: &ConnectArgs, servers: &Settings) -> Result<(), CliError> {
    const SECRET: &str = "LEASEHOLD_SECRET";
    let has_other_credentials = connect.secret.secret_file.is_some()
        || connect.tls.tls_cert.is_some()
        || credentials::ticket_origin(connect).is_some();
    if connect.local || has_other_credentials || variables::value(SECRET).is_none() {
        return Ok(());
    }

    // The user may have given the server its credentials by hand.
    let server = servers.get(&SERVER_KEYS).unwrap_or_default();
    let words = servers.server_words().unwrap_or_default();
    let has_file = ["--secret-file", "--ticket-file", "--tls-cert", "--config"]
        .iter()
        .any(|flag| value_of(&words, flag).is_some());
    let has_variable = ["SECRET", "SECRET_FILE", "TICKET", "TICKET_FILE", "TLS_CERT", "CONFIG"]
        .iter()
        .any(|name| server["env"].get(format!("LEASEHOLD_{name}")).is_some());
    if has_file || has_variable {
        return Ok(());
    }

    Err(CliError::usage(
        Diagnostic::of("Gemini CLI hides LEASEHOLD_SECRET from MCP servers, so nothing was changed").help(
            "save a ticket or the secret outside of the project, and give --ticket-file or --secret-file",
        ),
    ))
}

/// The files of this folder with the server and the hook. Nothing is written yet.
fn prepare(
    layout: &Layout,
    folder: &Path,
    flags: &[(&str, Option<String>)],
) -> Result<Vec<Settings>, CliError> {
    let mut files = vec![Settings::read(folder.join(layout.servers_file))?];
    if layout.hooks_file != layout.servers_file {
        files.push(Settings::read(folder.join(layout.hooks_file))?);
    }
    let program = program()?;
    let words: Vec<&str> =
        flags.iter().flat_map(|(flag, value)| [Some(*flag), value.as_deref()]).flatten().collect();
    match files[0].server_words() {
        None => files[0]
            .add(&SERVER_KEYS, &json!({ "command": program, "args": ([&["mcp"], &words[..]].concat()) }))?,
        Some(old) if is_same_server(&old, flags) => {}
        Some(_) => return Err(files[0].conflict("server")),
    }

    let command: Vec<String> = [&*program, "hook"].into_iter().chain(words).map(quote_for_shell).collect();
    let command = command.join(" ");
    let last = files.len() - 1;
    files[last].add_hook(layout.event_before_tool, Some(layout.matcher), &command, None)?;
    for (event, timeout) in layout.events_at_end {
        files[last].add_hook(event, None, &command, *timeout)?;
    }
    Ok(files)
}

/// The flags that the server and the hook share.
fn flags(
    args: &HookArgs,
    root: Option<&Path>,
    prefix: &str,
) -> Result<Vec<(&'static str, Option<String>)>, CliError> {
    let connect = &args.connect;
    let switches = [
        ("--local", connect.local),
        // As flags, both would apply, though the ticket may be for another cluster.
        ("--lan", connect.lan && connect.origins.of("lan") >= connect.origins.of("ticket_file")),
        ("--danger-plaintext", connect.tls.danger_plaintext),
    ];
    let mut flags: Vec<_> =
        switches.into_iter().filter(|(_, is_on)| *is_on).map(|(flag, _)| (flag, None)).collect();
    if !connect.connect.is_empty() {
        flags.push(("--connect", Some(connect.connect.join(","))));
    }
    flags.extend(connect.cluster_name.clone().map(|name| ("--cluster-name", Some(name))));
    let paths = [
        ("--ticket-file", &connect.ticket_file),
        ("--secret-file", &connect.secret.secret_file),
        ("--tls-ca", &connect.tls.tls_ca),
        ("--tls-cert", &connect.tls.tls_cert),
        ("--tls-key", &connect.tls.tls_key),
        ("--root", &root.map(Path::to_owned)),
    ];
    for (flag, path) in paths {
        if let Some(path) = path {
            let absolute =
                std::path::absolute(path).map_err(|error| CliError::usage(format!("{flag}: {error}")))?;
            flags.push((flag, Some(absolute.to_string_lossy().into_owned())));
        }
    }
    if !connect.local && !connect.lan && connect.connect.is_empty() && connect.ticket_file.is_none() {
        return Err(CliError::usage("the settings must name the cluster")
            .help("give --local, --lan, --connect or --ticket-file"));
    }
    flags.extend((!prefix.is_empty()).then(|| ("--prefix", Some(prefix.to_owned()))));
    Ok(flags)
}

/// Whether a server with these words has the claims that a hook with these flags looks at.
fn is_same_server(words: &[String], flags: &[(&str, Option<String>)]) -> bool {
    let has = |(flag, value): &(&str, Option<String>)| match value {
        Some(value) => value_of(words, flag) == Some(value),
        None => words.iter().any(|word| word == flag),
    };
    let is_given = |name: &str| flags.iter().any(|(flag, _)| *flag == name);
    flags.iter().all(has)
        && ["--prefix", "--root"].into_iter().all(|flag| is_given(flag) || value_of(words, flag).is_none())
}

/// The name of this program if `PATH` leads to it, so that the settings work on other machines. Otherwise its path.
fn program() -> Result<String, CliError> {
    let own = std::env::current_exe().and_then(fs::canonicalize);
    let own = own.map_err(|error| CliError::new(format!("can't find this program: {error}")))?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).find_map(|folder| folder.join(PROGRAM).canonicalize().ok());
    Ok(if found.as_ref() == Some(&own) { PROGRAM.to_owned() } else { own.to_string_lossy().into_owned() })
}

/// As words, because a flag can be quoted in several ways.
fn flags_of(call: &str) -> Option<Vec<String>> {
    shlex::split(call.split_once(" hook --")?.1)
}

/// A file of settings, which need not exist.
struct Settings {
    path: PathBuf,
    text: String,
    is_changed: bool,
}

impl Settings {
    fn read(path: PathBuf) -> Result<Self, CliError> {
        let is_missing = path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let text =
            if is_missing { Ok(String::new()) } else { file::read_text(&path, file::CONFIG_BYTES_MAX) };
        let text = text.map_err(|cause| CliError::new(format!("can't read {path:?}")).because(cause))?;
        let text = if text.trim().is_empty() { "{}\n".to_owned() } else { text };
        Ok(Self { path, text, is_changed: false })
    }

    fn get(&self, keys: &[&str]) -> Option<Value> {
        let all: Value = serde_json::from_str(&self.text).ok()?;
        keys.iter().try_fold(&all, |value, key| value.get(key)).cloned()
    }

    /// The arguments of the server, if the file has one.
    fn server_words(&self) -> Option<Vec<String>> {
        self.get(&SERVER_KEYS)
            .map(|server| serde_json::from_value(server["args"].clone()).unwrap_or_default())
    }

    fn add(&mut self, keys: &[&str], value: &Value) -> Result<(), CliError> {
        self.text = json_text::add(&self.text, keys, value).map_err(|cause| {
            CliError::new(format!("can't add to {:?}", self.path))
                .because(cause)
                .help("nothing was changed; make the file plain JSON")
        })?;
        self.is_changed = true;
        Ok(())
    }

    /// Only the hook before a tool has a matcher.
    fn add_hook(
        &mut self,
        event: &str,
        matcher: Option<&str>,
        call: &str,
        timeout: Option<u64>,
    ) -> Result<(), CliError> {
        let end = if matcher.is_some() { REFUSE_ON_FAILURE } else { WARN_ON_FAILURE };
        let groups = self.get(&["hooks", event]).unwrap_or_default();
        let is_own = |hook: &Value| {
            hook["command"].as_str().is_some_and(|old| old.starts_with(call) || is_hook_command(old))
        };
        let mut hooks =
            groups.as_array().into_iter().flatten().filter_map(|group| group["hooks"].as_array()).flatten();
        let Some(old) = hooks.find(|hook| is_own(hook)) else {
            let mut group = json!({ "hooks": [{ "type": "command", "command": format!("{call}{end}") }] });
            if let Some(matcher) = matcher {
                group["matcher"] = matcher.into();
            }
            if let Some(timeout) = timeout {
                group["hooks"][0]["timeout"] = timeout.into();
            }
            return self.add(&["hooks", event], &json!([group]));
        };

        // The program stays the same as the server's, even if this one is in another place.
        let old_call = old["command"].as_str().and_then(|command| command.strip_suffix(end));
        if old_call.is_none_or(|old_call| flags_of(old_call) != flags_of(call)) {
            return Err(self.conflict("hook"));
        }
        Ok(())
    }

    fn conflict(&self, what: &str) -> CliError {
        CliError::new(format!(
            "{:?} has a {what} of leasehold with other flags, so nothing was changed",
            self.path
        ))
        .help("give the same flags, or remove it")
    }

    /// Replaces the file in one step. A symbolic link and the permissions stay.
    fn write(&self) -> io::Result<()> {
        if !self.is_changed {
            return Ok(());
        }
        let path = self.path.canonicalize().unwrap_or_else(|_| self.path.clone());
        let folder = path.parent().unwrap_or(Path::new("."));
        fs::create_dir_all(folder)?;

        // Settings can contain secrets, so the permissions come first. Those of a new file are left to the umask.
        let mut file =
            tempfile::Builder::new().permissions(Permissions::from_mode(0o666)).tempfile_in(folder)?;
        if let Ok(old) = fs::metadata(&path) {
            file.as_file().set_permissions(old.permissions())?;
        }
        file.write_all(self.text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        Ok(())
    }
}
