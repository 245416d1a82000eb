//! Every spelling of a file leads to one claim, or is refused with advice.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use tempfile::TempDir;

use crate::commands::claims::{project::Project, target::fold};

/// A checkout in `project/`, with a worktree beside it and one inside it.
struct Disk(TempDir);

impl Disk {
    fn new() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        let files = [
            ("project/.git/worktrees/w/commondir", "../..\n"),
            ("project/.git/modules/vendor/HEAD", ""),
            ("project/vendor/.git", "gitdir: ../.git/modules/vendor\n"),
            ("project/trees/w/.git", "gitdir: ../../.git/worktrees/w\n"),
            ("worktree/.git", "gitdir: ../project/.git/worktrees/w\n"),
            ("other/.git/HEAD", ""),
        ];
        let empty = ["src/a.py", "src/b.py", "src/README.md", "README.md", "Makefile", "my notes, v2*.txt"];
        let empty = empty.map(|file| (format!("project/{file}"), ""));
        for (path, text) in files.map(|(path, text)| (path.to_owned(), text)).into_iter().chain(empty) {
            fs::create_dir_all(disk.path(&path).parent().unwrap()).unwrap();
            fs::write(disk.path(&path), text).unwrap();
        }
        let links = [
            ("link.py", "src/a.py"),
            ("lib", "src"),
            ("next.py", "src/new.py"),
            ("loop", "loop"),
            ("out", "../other"),
        ];
        for (link, destination) in links {
            symlink(destination, disk.path("project").join(link)).unwrap();
        }
        symlink("project", disk.path("shortcut")).unwrap();
        disk
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn open(&self, directory: &str) -> Project {
        Project::open(&self.path(directory), None, "P/").unwrap()
    }

    /// Replaces `TOP` by the folder that contains all others.
    fn expand(&self, text: &str) -> String {
        text.replace("TOP", self.0.path().to_str().unwrap())
    }
}

fn key(project: &Project, text: &str) -> String {
    let key = project.resolve(text).unwrap().key;
    format!("{}{}", key.name.strip_prefix("P/").unwrap(), if key.is_subtree { "/" } else { "" })
}

fn names(project: &Project, text: &str) -> Vec<String> {
    project.resolve(text).unwrap().extents.into_iter().map(|extent| extent.name).collect()
}

#[test]
fn all_spellings_have_one_key() {
    let disk = Disk::new();
    let project = disk.open("project");
    let spellings: &[(&str, &[&str])] = &[
        ("src/a.py", &["./src/a.py", "src//a.py", "src/./a.py", "src/a.py/", "x/../src/a.py", r".\src\a.py"]),
        ("src/a.py", &["SRC/A.PY", " src/a.py\n", "src./a.py. ", "src/a\u{200d}.py", "../project/src/a.py"]),
        ("src/a.py", &["link.py", "LINK.PY", "lib/a.py", "lib/../src/a.py", "TOP/shortcut/src/a.py"]),
        (
            "src/a.py",
            &[
                "TOP/project/src/a.py",
                "file://TOP/project/src/%61.py",
                "file://localhostTOP/project/src/a.py",
            ],
        ),
        ("src/a.py", &["TOP/worktree/src/a.py", "trees/w/src/a.py"]),
        (
            "src/a.py",
            &["src/a.py:10-20", "src/a.py:3:7", "src/a.py#L10", "src/a.py::C.f", "src/a.py (lines 1-9)"],
        ),
        ("src/new.py", &["next.py", "lib/New.py", "src/new.py:12"]),
        ("makefile", &["Makefile", "Makefile:12"]),
        ("src/", &["src", "src/", "SRC", "lib", "src/.", "src/**", "src/*", "./src/**/*", "src/..."]),
        ("new/", &["new/", "New/**"]),
        ("caf\u{e9}/strasse.rs", &["cafe\u{301}/Straße.rs", "CAFÉ/STRASSE.RS"]),
        ("vendor/x.c", &["TOP/project/vendor/x.c"]),
        ("src/a.py", &["src/a.py::test[a/b]", "src/a.py: fix I/O", "src/a.py@HEAD", "src/a.py@origin/v1.x"]),
        ("src/a.py", &["src/a.py[10:20]", "src/a.py (and/or its test)"]),
        ("src/new.py", &["src/new.py::test[a/b]", "src/new.py (lines 1-9)"]),
        ("my notes, v2*.txt", &["my notes, v2*.txt"]),
    ];
    for (expected, spellings) in spellings {
        for spelling in *spellings {
            assert_eq!(key(&project, &disk.expand(spelling)), *expected, "{spelling:?}");
        }
    }
}

#[test]
fn text_that_would_protect_nothing_is_refused_with_advice() {
    let disk = Disk::new();
    let project = disk.open("project");
    let refusals: &[(&str, &[&str])] = &[
        (
            "is a pattern",
            &["*.py", "src/*.py", "src/**/a.py", "*/x/**", "src/?.py", "src/[ab].py", "src/{a,b}.py"],
        ),
        ("`names`", &["src/b.py, src/a.py", "README.md b.py", "a.py and README.md", "src/;doc/", "src lib"]),
        ("`names`", &["src/x.py src/y.py", "src/x.py\nsrc/y.py"]),
        ("is a pattern", &["./*.py", "TOP/project/*.py", "src/new/*.py", "test_*.py", "my notes*"]),
        ("which is a file", &["src/a.py/x", "link.py/x/y", "Makefile/x/"]),
        ("symbolic link leads there", &["out", "out/x.c", "TOP/shortcut/out/X.c"]),
        ("whole project", &[".", "./", "src/..", "**", "TOP/project", "TOP/worktree/"]),
        ("outside of the project", &["/", "../x", "TOP/other/src/a.py", r"\\host\share\a.py"]),
        ("root of the repository", &["", " ", r"C:\project\a.py", "~bob/a", "$HOME/a", "https://host/a.py"]),
        (
            "root of the repository",
            &["\"src/a.py\"", "`src/a.py`", "@src/a.py", "src%2Fa.py", "LONGFI~1.TXT"],
        ),
        ("loop", &["loop/a"]),
        ("control character", &["a\0b"]),
    ];
    for (advice, texts) in refusals {
        for text in *texts {
            let refusal = project.resolve(&disk.expand(text)).expect_err(text);
            assert!(refusal.contains(advice), "{refusal}");
        }
    }
    for length in [600, 1_000_000] {
        assert!(project.resolve(&"a".repeat(length)).unwrap_err().len() < 1_000);
    }
}

#[test]
fn other_names_stay_as_they_are() {
    let disk = Disk::new();
    let project = disk.open("project");
    let tasks =
        ["deploy:staging", "release 1.2", "issue #12", "db.example.com:5432", "why?", "fix it, then test it"];
    for name in tasks.into_iter().chain(["pages/[id].tsx", "app/(auth)/page.tsx", "my docs/a b.md"]) {
        assert_eq!(names(&project, name), [format!("P/{name}")]);
    }
    let tasks = ["upgrade Node.js to v20.x", "upgrade Node.js now", "Node.js, Vue.js", "GET /api/users?id=1"];
    let files = ["src/Node.js Guide.md", "Makefile (old).txt", "src/icon@2x.png"];
    for name in tasks.into_iter().chain(files).chain(["deploy:*", "is v1.2 ready?"]) {
        assert_eq!(key(&project, name), fold(name));
        assert!(names(&project, name).contains(&format!("P/{name}")), "{name}");
    }
}

#[test]
fn spellings_of_a_url_are_one_task_and_other_urls_are_others() {
    let disk = Disk::new();
    let project = disk.open("project/src");
    for spelling in [
        "https://tracker.invalid/app/issues/12",
        " HTTP://Tracker.invalid:80/App/issues/12/ ",
        "https://ada:secret@tracker.invalid:443/app/issues/12#issuecomment-7",
    ] {
        assert_eq!(names(&project, spelling), ["P/https://tracker.invalid/app/issues/12"]);
        assert!(!project.resolve(spelling).unwrap().path.contains("secret"));
    }
    for task in [
        "https://t.invalid/bug.cgi?id=1",
        "https://t.invalid/#/review/1",
        "https://t.invalid/board#2",
        "https://t.invalid/org/next.js",
        "jira://app-7",
    ] {
        assert_eq!(key(&project, task), task.replace("/#", "#"));
    }
    for (text, advice) in [
        ("https://git.invalid/app/blob/main/src/a.py#L3", "would not protect that file"),
        ("fix https://t.invalid/12", "give its URL and nothing else"),
        ("vscode://file/src/c.py", "no path in this project"),
    ] {
        let refusal = project.resolve(text).unwrap_err();
        assert!(refusal.contains(advice), "{refusal}");
    }
}

#[test]
fn root_below_the_top_is_found_in_every_worktree() {
    let disk = Disk::new();
    fs::create_dir(disk.path("worktree/src")).unwrap();
    for directory in ["project", "worktree/src"] {
        let project = Project::open(&disk.path(directory), Some(&disk.path("project/src")), "P/").unwrap();
        for spelling in ["a.py", "TOP/project/src/a.py", "TOP/worktree/src/a.py"] {
            assert_eq!(key(&project, &disk.expand(spelling)), "a.py");
        }
        assert!(project.resolve(&disk.expand("TOP/worktree/README.md")).unwrap_err().contains("outside"));
    }
}

#[test]
fn claim_covers_the_name_of_the_first_release() {
    let disk = Disk::new();
    let project = disk.open("project");
    assert_eq!(names(&project, "Readme.md"), ["P/readme.md", "P/README.md", "P/Readme.md"]);
    assert_eq!(names(&project, "link.py"), ["P/src/a.py", "P/link.py"]);
    assert_eq!(names(&project, "src/a.py:1"), ["P/src/a.py", "P/src/a.py:1"]);
}

#[test]
fn server_in_a_subfolder_or_another_checkout_uses_paths_from_the_root() {
    let disk = Disk::new();
    let project = disk.open("project/src");
    for spelling in ["src/a.py", "./src/a.py", "a.py", "./a.py", "../src/a.py"] {
        assert_eq!(key(&project, spelling), "src/a.py", "{spelling}");
    }
    assert_eq!(key(&project, "."), "src/");
    assert_eq!(names(&project, "deploy:staging"), ["P/deploy:staging"]);
    // Either file may be meant.
    assert_eq!(names(&project, "new.py"), ["P/new.py", "P/src/new.py"]);
    assert!(names(&project, "README.md").contains(&"P/src/readme.md".to_owned()));
    for directory in ["worktree", "project/trees/w", "project/vendor"] {
        assert_eq!(key(&disk.open(directory), &disk.expand("TOP/project/src/a.py")), "src/a.py");
    }
}

#[test]
fn clone_inside_of_the_project_is_a_part_of_it_unless_it_has_its_own_settings() {
    let disk = Disk::new();
    for clone in ["project/deps/lib", "project/trees/w/deps/lib"] {
        fs::create_dir_all(disk.path(clone).join(".git")).unwrap();
        fs::write(disk.path(clone).join("v.py"), "").unwrap();
        fs::write(disk.path(clone).join(".mcp.json"), "{}").unwrap();
    }
    let settings = r#"{ "mcpServers": { "leasehold": { "command": "leasehold" } } }"#;
    fs::write(disk.path("project/.mcp.json"), settings).unwrap();
    for clone in ["project/deps/lib", "project/trees/w/deps/lib"] {
        assert_eq!(key(&disk.open(clone), "v.py"), "deps/lib/v.py");
    }
    assert!(disk.open("project/trees/w").root().ends_with("trees/w"));
    fs::write(disk.path("project/deps/lib/.mcp.json"), settings).unwrap();
    assert_eq!(key(&disk.open("project/deps/lib"), "v.py"), "v.py");
}
