//! `hook --install` gives one project one prefix, in real checkouts of git.

use std::{fs, path::PathBuf};

use serde_json::Value;
use tempfile::TempDir;

use super::hook::run;
use crate::harness::{command, leasehold};

struct Disk(TempDir);

impl Disk {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn git(&self, words: &str) {
        let mut git = command("git");
        git.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).current_dir(self.0.path());
        git.args(["-c", "user.name=test", "-c", "user.email=test@example.invalid"]).args(words.split(' '));
        run(&mut git, &"").assert(0, &[]);
    }

    fn create(&self, folder: &str) {
        self.git(&format!("init {folder}"));
        self.git(&format!("-C {folder} commit --allow-empty -m first"));
    }

    /// The prefix, and what the command has printed.
    fn install(&self, folder: &str, flags: &[&str]) -> (String, String) {
        let output =
            run(leasehold(&["hook", "--local", "--install"]).args(flags).current_dir(self.path(folder)), &"");
        output.assert(0, &[]);
        let file = if flags.contains(&"gemini") { ".gemini/settings.json" } else { ".mcp.json" };
        let settings: Value = fs::read_to_string(self.path(folder).join(file)).unwrap().parse().unwrap();
        let words = settings["mcpServers"]["leasehold"]["args"].as_array().unwrap();
        (words.last().unwrap().as_str().unwrap().to_owned(), output.stdout)
    }
}

#[test]
fn prefix_of_any_worktree_and_any_coding_agent_is_used_again() {
    let disk = Disk::new();
    disk.create("shop");
    for worktree in ["login", "cart", "old"] {
        disk.git(&format!("-C shop worktree add ../{worktree}"));
    }
    disk.install("login", &["gemini", "--prefix", "mine/"]);
    for folder in ["login", "cart", "shop"] {
        let (prefix, text) = disk.install(folder, &[]);
        assert!(
            prefix == "mine/" && !text.contains("clones") && !text.contains("Warning"),
            "{prefix} {text}"
        );
    }
    disk.install("old", &["--prefix", "old/"]);
    let (prefix, text) = disk.install("old", &[]);
    assert!(
        prefix == "old/" && text.contains(r#"has the prefix "mine/", and not "old/""#),
        "{prefix} {text}"
    );

    // A clone that has only the committed hook.
    disk.git("clone shop copy");
    fs::rename(disk.path("shop/.claude"), disk.path("copy/.claude")).unwrap();
    assert_eq!(disk.install("copy", &[]).0, "mine/");
}

#[test]
fn new_prefix_is_the_same_in_clones_and_differs_between_projects() {
    let disk = Disk::new();
    let remotes = [
        ("a/app", None),
        ("b/app", None),
        ("c/app", Some("git@forge.invalid:ada/app.git")),
        ("d/work", Some("https://token@forge.invalid/Ada/app/")),
        ("e/app", Some("ssh://git@forge.invalid:2222/bob/app.git")),
    ];
    for (folder, remote) in remotes {
        disk.create(folder);
        remote.into_iter().for_each(|url| disk.git(&format!("-C {folder} remote add origin {url}")));
    }
    disk.git("clone a/app clone");
    fs::create_dir_all(disk.path("f/app")).unwrap();
    let [a, b, c, d, e, f, clone] =
        ["a/app", "b/app", "c/app", "d/work", "e/app", "f/app", "clone"].map(|folder| {
            let (prefix, text) = disk.install(folder, &[]);
            assert!(prefix.starts_with("app-") && text.contains("Older clones"), "{prefix} {text}");
            prefix
        });
    assert_eq!((&a, &c), (&clone, &d));
    assert_eq!(std::collections::BTreeSet::from([a, b, c, e, f]).len(), 5);
}
