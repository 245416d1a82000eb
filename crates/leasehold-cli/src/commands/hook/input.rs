//! [`Input`]: what a coding agent tells its hook. All of them use nearly the same keys; `clients/` has the differences.

use std::{
    io::Read as _,
    path::{Path, PathBuf},
};

use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use super::{
    clients::{Format, ToolKind, format_of, kind_of},
    patch, unknown_tool,
};

/// The largest input. It contains the new text of the file.
const INPUT_BYTES_MAX: u64 = 64 << 20;
/// How many files one tool may change.
pub(super) const FILES_MAX: usize = 10_000;

const EVENTS_BEFORE_TOOL: [&str; 3] = ["PreToolUse", "BeforeTool", "preToolUse"];
/// Arguments with a path, or with a list of paths or of further arguments.
const PATH_KEYS: [&str; 13] = [
    "file_path",
    "filePath",
    "notebook_path",
    "path",
    "relative_path",
    "target_file",
    "target_notebook",
    "source",
    "destination",
    "files",
    "paths",
    "filePaths",
    "replacements",
];
/// Arguments with a patch or a shell command.
const TEXT_KEYS: [&str; 4] = ["command", "cmd", "input", "patch"];
/// Arguments with the folder of a shell command.
const FOLDER_KEYS: [&str; 3] = ["workdir", "working_directory", "dir_path"];

#[derive(Deserialize)]
pub(super) struct Input {
    hook_event_name: Option<String>,
    session_id: Option<String>,
    /// The manual of VS Code also has these two spellings.
    #[serde(rename = "hookEventName")]
    other_event_name: Option<String>,
    #[serde(rename = "sessionId")]
    other_session_id: Option<String>,
    pub(super) conversation_id: Option<String>,
    /// Only in a subagent.
    pub(super) agent_id: Option<String>,
    pub(super) turn_id: Option<IgnoredAny>,
    pub(super) timestamp: Option<IgnoredAny>,
    cwd: Option<PathBuf>,
    #[serde(default)]
    pub(super) workspace_roots: Vec<PathBuf>,
    pub(super) tool_name: Option<String>,
    #[serde(default)]
    pub(super) tool_input: Value,
}

/// What the coding agent is about to do.
pub(super) enum Action<'a> {
    Edit(Edit),
    /// It changes no file, and ends no caller.
    Nothing,
    /// It calls this tool of `leasehold mcp`.
    OwnTool(&'a str),
    /// The hook can't tell, for this reason.
    Unchecked(String),
    /// A session or a subagent has ended.
    EndCaller,
}

pub(super) struct Edit {
    pub(super) files: Vec<EditedFile>,
    /// Whether the tool is unknown. Then a text that is no path is no reason to refuse it.
    pub(super) is_guess: bool,
    /// Why the tool may change other files, too.
    pub(super) warning: Option<String>,
}

pub(super) struct EditedFile {
    pub(super) path: String,
    /// The folder from which the path counts. It counts from the working directory itself.
    pub(super) folder: PathBuf,
    /// Whether the path of a missing file may be the end of another one.
    pub(super) is_searched: bool,
}

impl EditedFile {
    pub(super) fn at(path: &str) -> Self {
        Self { path: path.to_owned(), folder: PathBuf::new(), is_searched: false }
    }
}

impl Input {
    /// Reads standard input to its end.
    pub(super) fn read() -> Result<Self, String> {
        let mut bytes = Vec::new();
        std::io::stdin()
            .take(INPUT_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| error.to_string())?;
        if bytes.len() as u64 > INPUT_BYTES_MAX {
            return Err(format!("it has more than {} MiB", INPUT_BYTES_MAX >> 20));
        }
        let json = leasehold::text::decode(&bytes).map_err(|cause| cause.to_string())?;
        let mut input: Self =
            serde_json::from_str(&json).map_err(|error| format!("it is not the JSON of a hook: {error}"))?;
        // Cursor passes the arguments of a server's tool as text.
        if let Some(Ok(arguments @ Value::Object(_))) = input.tool_input.as_str().map(str::parse) {
            input.tool_input = arguments;
        }
        Ok(input)
    }

    pub(super) fn format(&self) -> &'static Format {
        format_of(self)
    }

    pub(super) fn event(&self) -> Option<&str> {
        self.hook_event_name.as_deref().or(self.other_event_name.as_deref())
    }

    pub(super) fn session(&self) -> Option<&String> {
        self.conversation_id.as_ref().or(self.session_id.as_ref()).or(self.other_session_id.as_ref())
    }

    /// An error is the reason to refuse a tool that may edit.
    pub(super) fn action(&self) -> Result<Action<'_>, String> {
        match self.event() {
            Some("SessionEnd" | "sessionEnd") => Ok(Action::EndCaller),
            Some("SubagentStop" | "subagentStop") => Ok(match self.caller() {
                Some(caller) if caller.contains('/') => Action::EndCaller,
                // Cursor never says which one it is. The claims of its session must stay.
                _ if self.conversation_id.is_some() => Action::Nothing,
                _ => Action::Unchecked(
                    "no claims were freed, because the input has no id of the subagent".to_owned(),
                ),
            }),
            Some(event) if !EVENTS_BEFORE_TOOL.contains(&event) => {
                let why = format!("the hook is not for this event, {event:?}");
                match self.tool_name.as_deref().and_then(kind_of) {
                    Some(ToolKind::Editing) => Err(why),
                    _ => Ok(Action::Unchecked(format!(
                        "{why}, so no claim was checked; see `leasehold hook --help`"
                    ))),
                }
            }
            _ => self.action_of(self.tool_name.as_deref().ok_or("it has no tool_name")?),
        }
    }

    fn action_of<'a>(&self, tool: &'a str) -> Result<Action<'a>, String> {
        if let Some(own) = (self.format().own_tool)(tool, &self.tool_input) {
            return Ok(Action::OwnTool(own));
        }
        let kind = kind_of(tool);
        let edit = match kind {
            Some(ToolKind::Other) => return Ok(Action::Nothing),
            Some(ToolKind::Editing) => Edit { files: self.named_files(), is_guess: false, warning: None },
            None if unknown_tool::seems_to_edit(tool, &self.tool_input) => {
                Edit { files: self.named_files(), is_guess: true, warning: None }
            }
            Some(ToolKind::Shell) | None => self.edit_of_shell(tool),
        };
        match edit.files.len() {
            0 if matches!(kind, Some(ToolKind::Editing)) => {
                Err(format!("the tool_input of {tool} names no file"))
            }
            0 => Ok(Action::Unchecked(format!(
                "can't tell which files {tool:?} changes, so no claim was checked"
            ))),
            1..=FILES_MAX => Ok(Action::Edit(edit)),
            _ => Err(format!("{tool} changes more than {FILES_MAX} files")),
        }
    }

    fn named_files(&self) -> Vec<EditedFile> {
        let mut paths = Vec::new();
        add_paths(&self.tool_input, &mut paths);
        let named = paths.into_iter().flat_map(|path| (self.format().complete)(self, path));
        named.chain(patch::files_of_patch(&self.text())).collect()
    }

    /// Codex doesn't pass the folder of a command, so a relative path is never certain.
    fn edit_of_shell(&self, tool: &str) -> Edit {
        let command = self.text();
        let folder = FOLDER_KEYS.iter().find_map(|key| self.tool_input.get(key)?.as_str());
        let files = patch::files_of_command(&command, Path::new(folder.unwrap_or_default()));
        let is_certain =
            patch::is_only_patch(&command) && files.iter().all(|file| file.path.starts_with('/'));
        let warning = (!is_certain).then(|| {
            format!(
                "the files of this patch seem to be free, but {tool:?} may run in another folder or change other files, so \
                 not all claims were checked; the tool `apply_patch` is checked completely"
            )
        });
        Edit { files, is_guess: false, warning }
    }

    /// The patch or command of the tool. The words of a command may be a list.
    fn text(&self) -> String {
        let value = TEXT_KEYS.iter().find_map(|key| self.tool_input.get(key)).unwrap_or(&self.tool_input);
        items(value).iter().filter_map(Value::as_str).collect::<Vec<_>>().join("\n")
    }

    /// The folder from which the tool's relative paths count.
    pub(super) fn working_directory(&self) -> PathBuf {
        let given = self.cwd.iter().chain(&self.workspace_roots).find(|path| path.is_absolute());
        given.cloned().or_else(|| std::env::current_dir().ok()).unwrap_or_default()
    }

    /// The folder in which the coding agent has started the server. It may have left it since.
    pub(super) fn start_directory(&self) -> PathBuf {
        let named = ["CLAUDE_PROJECT_DIR", "GEMINI_PROJECT_DIR"].into_iter().filter_map(std::env::var_os);
        let mut folders = named.map(PathBuf::from).chain(self.workspace_roots.clone());
        folders.find(|path| path.is_absolute()).unwrap_or_else(|| self.working_directory())
    }
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn add_paths<'a>(arguments: &'a Value, paths: &mut Vec<&'a str>) {
    for item in PATH_KEYS.iter().filter_map(|key| arguments.get(key)).flat_map(items) {
        match item.as_str() {
            Some("") => {}
            Some(path) => paths.push(path),
            None => add_paths(item, paths),
        }
    }
}
