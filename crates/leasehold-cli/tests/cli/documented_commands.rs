//! The commands in the documents work when they are pasted, and print what the documents say.
//!
//! A fenced `sh` block below a comment that begins with `<!-- run by` is run by this test, in any document. The blocks of one
//! document run as one script in an empty directory. Only their addresses are replaced, and nothing waits between their commands.
//!
//! The script must print each block below `<!-- output -->` as adjacent lines. Only the order of its words may differ, and those
//! with digits.

use std::{
    fs,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::harness::{Output, Process, command, free_addresses, has_tool, program_path};

const MARK: &str = "<!-- run by";
const OUTPUT_MARK: &str = "<!-- output -->";
/// The ports that documents use on 127.0.0.1. The last one is for HTTP.
const PORTS: [u16; 5] = [7101, 7102, 7103, 7104, 7180];
/// Above the longest wait in a block.
const SCRIPT_TIME_LIMIT: Duration = Duration::from_secs(3 * 60);

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Run,
    Output,
}

/// A fenced block of shell commands, or of their output.
struct Block {
    text: String,
    kind: Kind,
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The Markdown files at the root and in `docs/`.
fn documents() -> Vec<PathBuf> {
    let files = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let mut documents: Vec<PathBuf> = files(repository()).chain(files(repository().join("docs"))).collect();
    documents.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    documents.sort();
    documents
}

fn blocks(document: &Path) -> Vec<Block> {
    let text = fs::read_to_string(document).unwrap();
    let mut blocks = Vec::new();
    let mut line_before = "";
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if let Some((indent, language)) = line.split_once("```") {
            let content = lines.by_ref().take_while(|line| line.trim() != "```");
            let content: Vec<&str> = content.map(|line| line.strip_prefix(indent).unwrap_or(line)).collect();
            let kind = match language {
                "sh" | "bash" | "console" if line_before.starts_with(MARK) => Some(Kind::Run),
                _ => (line_before == OUTPUT_MARK).then_some(Kind::Output),
            };
            blocks.extend(kind.map(|kind| Block { text: content.join("\n"), kind }));
        }
        if !line.is_empty() {
            line_before = line.trim();
        }
    }
    blocks
}

fn texts(document: &Path, kind: Kind) -> Vec<String> {
    blocks(document).into_iter().filter(|block| block.kind == kind).map(|block| block.text).collect()
}

/// Returns the script, and the addresses of its agents.
fn with_free_addresses(script: &str) -> (String, Vec<String>) {
    let addresses = free_addresses::<{ PORTS.len() }>();
    let mut script = script.to_owned();
    for (port, address) in PORTS.iter().zip(&addresses) {
        script = script.replace(&format!("127.0.0.1:{port}"), address);
    }
    assert!(!script.contains("127.0.0.1:7"), "a port is none of {PORTS:?}:\n{script}");
    let [agents @ .., _http] = addresses;
    let agents = agents.into_iter().filter(|address| script.contains(address)).collect();
    (script, agents)
}

/// Killed when dropped.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

/// Runs a script that must succeed, and ends its background jobs.
fn paste(script: &str) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let programs = Path::new(program_path()).parent().unwrap();
    let mut bash = command("bash");
    bash.args(["-ec", script]).current_dir(dir.path()).process_group(0);
    bash.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
    bash.env("LEASEHOLD_LOCAL_DIR", dir.path().join("local"));

    let shell = Process::spawn(&mut bash);
    let _jobs = ProcessGroup(Pid::from_raw(shell.pid()).unwrap());
    let output = shell.wait_at_most(SCRIPT_TIME_LIMIT);
    assert_eq!(output.code, 0, "{script}\n{}{}", output.stdout, output.stderr);
    output
}

/// The tokens in the lines of the form "token 7", and in the tables of `holder`. They must grow.
fn growing_tokens(output: &Output) -> Vec<u64> {
    let token = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["token", token] | [_, _, token, _, _, "held"] => Some(token.parse().unwrap()),
        _ => None,
    };
    let tokens: Vec<u64> = output.stdout.lines().filter_map(token).collect();
    assert!(tokens.is_sorted_by(|a, b| a < b), "{output:?}");
    tokens
}

/// What two runs have in common. In the table of `status`, any agent can have any address and role.
fn stable_words<'a>(lines: &[&'a str]) -> Vec<&'a str> {
    let words = lines.iter().flat_map(|line| line.split_whitespace());
    let mut words: Vec<&str> =
        words.map(|word| if word.contains(|c: char| c.is_ascii_digit()) { "#" } else { word }).collect();
    words.sort_unstable();
    words
}

/// Checks what the text around the commands promises.
fn check_document(document: &Path) {
    let (script, agents) = with_free_addresses(&texts(document, Kind::Run).join("\n"));
    for tool in ["curl", "openssl"] {
        if script.contains(tool) && !has_tool(&format!("the commands of {}", document.display()), tool) {
            return;
        }
    }

    let output = paste(&script);
    let printed = &output.stdout;
    let has_tokens = !growing_tokens(&output).is_empty();
    assert!(has_tokens || !script.contains("token $LEASEHOLD_TOKEN"), "{script}\n{printed}");
    // curl exits with 0 also if the answer is an error, or only a place in the queue.
    for failure in ["\"effect\"", "\"waiting\""] {
        assert!(!printed.contains(failure), "{script}\n{printed}");
    }
    for (command, promised) in [("/v1/acquire", "\"held\""), ("leasehold certs ", ".crt")] {
        assert!(printed.contains(promised) || !script.contains(command), "{script}\n{printed}");
    }
    // Agents print their line at any time.
    let lines: Vec<&str> = printed.lines().filter(|line| !line.starts_with("ready agent=")).collect();
    for agent in agents {
        let is_listed = lines.iter().any(|line| line.split_whitespace().nth(1) == Some(&agent));
        assert!(is_listed, "`status` doesn't list {agent}:\n{script}\n{printed}");
    }
    for shown in texts(document, Kind::Output) {
        let shown_lines: Vec<&str> = shown.lines().collect();
        let is_printed =
            lines.windows(shown_lines.len()).any(|it| stable_words(it) == stable_words(&shown_lines));
        assert!(is_printed, "{} shows\n{shown}\nbut the output is\n{printed}", document.display());
    }
}

#[test]
fn the_marked_blocks_of_every_document_work_as_they_stand() {
    let mut documents = documents();
    documents.retain(|document| !texts(document, Kind::Run).is_empty());
    assert!(documents.len() >= 4, "only {documents:?} were found");
    // Side by side, because each new cluster waits for the leases of an earlier one.
    std::thread::scope(|scope| {
        for document in &documents {
            scope.spawn(move || check_document(document));
        }
    });
}

#[test]
fn cluster_of_the_tutorial_grants_until_its_last_agent_ends() {
    const ENDING: &str = r#"
        for agent in $(jobs -p); do
            leasehold run orders -- sh -c 'echo "token $LEASEHOLD_TOKEN"'
            kill $agent
            wait $agent
        done"#;
    let blocks = texts(&repository().join("docs/install.md"), Kind::Run);
    let start = blocks.iter().find(|block| block.contains("leasehold agent ")).unwrap();
    let (script, _) = with_free_addresses(&format!("{start}{ENDING}"));
    let output = paste(&script);
    assert_eq!(growing_tokens(&output).len(), 3, "{output:?}");
    assert_eq!(output.stdout.matches("ready agent=").count(), 3, "{output:?}");
    assert!(output.stdout.contains("3 of 3 voters up"), "{output:?}");
}

/// The worked example, as a module of this test. It checks what it prints.
#[path = "../../../../examples/embedded_database.rs"]
mod embedded_database;

#[test]
fn the_embedded_database_example_works() {
    embedded_database::main().unwrap();
}
