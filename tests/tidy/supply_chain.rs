//! Checks the licences, sources and pinned versions of all packages against `deny.toml`.
//!
//! cargo-deny checks the same and more. These tests also run offline and without an installation. They don't know new
//! advisories: run `cargo deny check advisories` for that.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use serde_json::Value;

/// The packages of this repository.
const OWN_PACKAGES: [&str; 4] = ["benchmarks", "demo", "leasehold", "leasehold-cli"];
const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";
/// Packages whose versions are pinned: each release of an alpha can change its interface, and stored data must stay
/// readable.
const PINNED_PACKAGES: [&str; 6] =
    ["openraft", "openraft-macros", "openraft-rt", "openraft-rt-tokio", "bincode", "sled"];

fn read(file: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap()
}

fn cargo_metadata(extra_args: &[&str]) -> Result<Value, String> {
    let output = Command::new(env!("CARGO"))
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .args(["metadata", "--format-version", "1", "--locked", "--offline"])
        .args(extra_args)
        .output()
        .unwrap();
    match output.status.success() {
        true => Ok(serde_json::from_slice(&output.stdout).unwrap()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// The packages for all features and platforms, and `true`. If some sources are not downloaded, the packages for this
/// platform, and `false`. After a plain `cargo test`, the clients of other systems (`StoreLease`) are not downloaded either.
fn packages() -> (Vec<Value>, bool) {
    let everything = cargo_metadata(&["--all-features"]);
    let has_everything = everything.is_ok();
    let metadata = everything.or_else(|_| {
        let rustc = Command::new("rustc").arg("-vV").output().unwrap();
        let text = String::from_utf8(rustc.stdout).unwrap();
        let host = text.lines().find_map(|line| line.strip_prefix("host: ")).unwrap();
        cargo_metadata(&["--all-features", "--filter-platform", host])
            .or_else(|_| cargo_metadata(&["--filter-platform", host]))
    });
    let mut metadata = metadata.unwrap_or_else(|error| panic!("cargo metadata: {error}"));
    let packages: Vec<Value> = metadata["packages"].as_array_mut().unwrap().drain(..).collect();
    assert!(packages.len() > 80, "only {} packages", packages.len());
    (packages, has_everything)
}

/// The strings of a list in `deny.toml`, without comments. `opening` is the start of the list.
fn toml_list(file: &str, section: &str, opening: &str) -> BTreeSet<String> {
    let section_text = file.split_once(section).unwrap().1;
    let list = section_text.split_once(opening).unwrap().1.split_once("\n]").unwrap().0;
    let lines = list.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split('"').nth(1)).map(str::to_owned).collect()
}

/// Whether the allowed licences satisfy an SPDX expression. `A/B` is the old form of `A OR B`.
fn is_permitted(allowed: &BTreeSet<String>, expression: &str) -> bool {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    let tokens: Vec<&str> = spaced.split_whitespace().collect();
    let (permitted, rest) = parse_or(allowed, &tokens);
    permitted && rest.is_empty()
}

/// Parses the start of an expression. Returns whether it is permitted, and the remaining tokens.
fn parse_or<'a>(allowed: &BTreeSet<String>, tokens: &'a [&'a str]) -> (bool, &'a [&'a str]) {
    let (mut permitted, mut rest) = parse_and(allowed, tokens);
    while let ["OR", tail @ ..] = rest {
        let (other, tail) = parse_and(allowed, tail);
        (permitted, rest) = (permitted | other, tail);
    }
    (permitted, rest)
}

fn parse_and<'a>(allowed: &BTreeSet<String>, tokens: &'a [&'a str]) -> (bool, &'a [&'a str]) {
    let (mut permitted, mut rest) = parse_licence(allowed, tokens);
    while let ["AND", tail @ ..] = rest {
        let (other, tail) = parse_licence(allowed, tail);
        (permitted, rest) = (permitted & other, tail);
    }
    (permitted, rest)
}

fn parse_licence<'a>(allowed: &BTreeSet<String>, tokens: &'a [&'a str]) -> (bool, &'a [&'a str]) {
    match tokens {
        ["(", inner @ ..] => {
            let (permitted, rest) = parse_or(allowed, inner);
            (permitted && rest.first() == Some(&")"), rest.get(1..).unwrap_or_default())
        }
        [licence, "WITH", exception, rest @ ..] => {
            (allowed.contains(&format!("{licence} WITH {exception}")), rest)
        }
        [licence, rest @ ..] => (allowed.contains(*licence), rest),
        [] => (false, tokens),
    }
}

#[test]
fn every_package_is_from_crates_io_and_has_an_allowed_licence() {
    let allowed = toml_list(&read("deny.toml"), "[licenses]", "allow = [");
    let mut faults = Vec::new();
    let mut needed = BTreeSet::new();
    let (packages, has_everything) = packages();
    for package in packages {
        let (name, licence) = (package["name"].as_str().unwrap(), package["license"].as_str().unwrap_or(""));
        if !is_permitted(&allowed, licence) {
            faults.push(format!("{name}: the licence {licence:?} is not allowed"));
        }
        for candidate in &allowed {
            let without: BTreeSet<String> =
                allowed.iter().filter(|other| *other != candidate).cloned().collect();
            if !is_permitted(&without, licence) {
                needed.insert(candidate.clone());
            }
        }
        let source = package["source"].as_str();
        if source != Some(CRATES_IO) && !OWN_PACKAGES.contains(&name) {
            faults.push(format!("{name}: the source {source:?} is not allowed"));
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
    // Packages for other platforms and features may need the other licences.
    assert!(
        !has_everything || needed == allowed,
        "deny.toml allows {allowed:?}, but the packages need only {needed:?}: remove the others"
    );
}

/// The lock file has the packages for all platforms.
#[test]
fn lock_file_has_one_source_and_all_checksums() {
    let lock = read("Cargo.lock");
    let mut count = 0;
    let is_own =
        |package: &&str| OWN_PACKAGES.iter().any(|own| package.contains(&format!("name = \"{own}\"")));
    for package in lock.split("[[package]]").skip(1).filter(|package| !is_own(package)) {
        count += 1;
        assert!(package.contains(&format!("source = \"{CRATES_IO}\"")), "{package}");
        assert!(package.contains("checksum = \""), "{package}");
    }
    assert!(count > 100, "only {count} packages");
}

/// The fuzzer and the Python package must use the versions that the library is tested with. They also have packages of
/// their own.
#[test]
fn other_workspaces_use_the_same_versions_of_packages() {
    const FUZZER_PACKAGES: &[&str] = &["arbitrary", "jobserver", "leasehold-fuzz", "libfuzzer-sys"];
    const PYTHON_PACKAGES: &[&str] = &[
        "leasehold-python",
        "pyo3",
        "pyo3-build-config",
        "pyo3-ffi",
        "pyo3-macros",
        "pyo3-macros-backend",
        "target-lexicon",
    ];
    let ours = read("Cargo.lock");
    // Compares name, version, source and checksum, but not the dependencies.
    let packages = |lock: &str| -> BTreeSet<String> {
        let blocks = lock.split("[[package]]").skip(1);
        blocks.map(|package| package.split("dependencies = [").next().unwrap().trim().to_owned()).collect()
    };
    let ours = packages(&ours);
    for (folder, own_packages) in [("fuzz", FUZZER_PACKAGES), ("bindings/python", PYTHON_PACKAGES)] {
        let theirs = packages(&read(&format!("{folder}/Cargo.lock")));
        assert!(theirs.len() > 100, "only {} packages", theirs.len());
        for package in theirs.difference(&ours) {
            let name = package.split('"').nth(1).unwrap();
            assert!(
                own_packages.contains(&name),
                "copy Cargo.lock to {folder}/Cargo.lock and build there again: {package}"
            );
        }
    }
}

#[test]
fn versions_of_pinned_packages_are_exact() {
    let (manifest, lock) = (read("Cargo.toml"), read("Cargo.lock"));
    let mut versions = BTreeSet::new();
    for name in PINNED_PACKAGES {
        let line = manifest.lines().find(|line| line.starts_with(&format!("{name} = "))).unwrap();
        let version = line.split("version = \"=").nth(1).unwrap_or_else(|| panic!("not pinned: {line}"));
        let version = version.split('"').next().unwrap();
        let locked: Vec<&str> =
            lock.split("[[package]]").filter(|p| p.contains(&format!("name = \"{name}\"\n"))).collect();
        assert_eq!(locked.len(), 1, "{name}");
        assert!(locked[0].contains(&format!("version = \"{version}\"")), "{name}: {}", locked[0]);
        if name.starts_with("openraft") {
            versions.insert(version.to_owned());
        }
    }
    assert_eq!(versions.len(), 1, "{versions:?}");
    let version = versions.first().unwrap();
    assert_eq!(
        read("deny.toml").matches(&format!("{version}\"")).count(),
        2,
        "deny.toml must ban all other versions of openraft"
    );
}

/// The reason begins with the name of the package, which must exist.
#[test]
fn ignored_advisories_have_a_reason_and_a_package() {
    let (deny, lock) = (read("deny.toml"), read("Cargo.lock"));
    let list = deny.split_once("ignore = [").unwrap().1.split_once("\n]").unwrap().0;
    let mut count = 0;
    for line in list.lines().filter(|line| line.contains("id = ")) {
        count += 1;
        let reason = line.split_once("reason = \"").unwrap().1;
        let package = reason.split(' ').next().unwrap();
        assert!(lock.contains(&format!("name = \"{package}\"\n")), "no package {package:?}: {line}");
        assert!(reason.len() > 60, "{line}");
    }
    assert!(count > 0);
}

#[test]
fn licence_expressions_are_evaluated() {
    let allowed = BTreeSet::from(["MIT".to_owned(), "Apache-2.0".to_owned(), "A WITH B".to_owned()]);
    for permitted in ["MIT", "X OR MIT", "X/MIT", "(X OR MIT) AND Apache-2.0", "A WITH B", "X AND Y OR MIT"] {
        assert!(is_permitted(&allowed, permitted), "{permitted}");
    }
    for refused in ["", "X", "MIT AND X", "(MIT OR X) AND Y", "A", "A WITH C", "(MIT", "MIT MIT"] {
        assert!(!is_permitted(&allowed, refused), "{refused}");
    }
}
