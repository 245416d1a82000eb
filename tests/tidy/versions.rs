//! The versions in the manifests and lock files agree. cargo-deny checks licences, sources and banned packages.

use std::{collections::BTreeSet, fs};

use crate::source_files::repository_root;

/// Packages whose versions are pinned, because stored data must stay readable.
const PINNED_PACKAGES: [&str; 6] =
    ["bincode", "openraft", "openraft-macros", "openraft-rt", "openraft-rt-tokio", "sled"];

fn read(file: &str) -> String {
    fs::read_to_string(repository_root().join(file)).unwrap()
}

/// The fuzzer must use the versions that the library is tested with. It also has packages of its own.
#[test]
fn fuzzer_uses_the_same_versions_of_packages() {
    const FUZZER_PACKAGES: &[&str] = &["arbitrary", "jobserver", "leasehold-fuzz", "libfuzzer-sys"];
    // Compares name, version, source and checksum, but not the dependencies.
    let packages = |lock: &str| -> BTreeSet<String> {
        let blocks = lock.split("[[package]]").skip(1);
        blocks.map(|package| package.split("dependencies = [").next().unwrap().trim().to_owned()).collect()
    };
    let ours = packages(&read("Cargo.lock"));
    let theirs = packages(&read("fuzz/Cargo.lock"));
    assert!(theirs.len() > 100, "only {} packages", theirs.len());

    for package in theirs.difference(&ours) {
        let name = package.split('"').nth(1).unwrap();
        assert!(
            FUZZER_PACKAGES.contains(&name),
            "copy Cargo.lock to fuzz/Cargo.lock and build there again: {package}"
        );
    }
}

#[test]
fn versions_of_pinned_packages_are_exact() {
    let (manifest, lock) = (read("Cargo.toml"), read("Cargo.lock"));
    for name in PINNED_PACKAGES {
        let line = manifest.lines().find(|line| line.starts_with(&format!("{name} = "))).unwrap();
        let version = line.split("version = \"=").nth(1).unwrap_or_else(|| panic!("not pinned: {line}"));
        let version = version.split('"').next().unwrap();
        let locked: Vec<&str> =
            lock.split("[[package]]").filter(|p| p.contains(&format!("name = \"{name}\"\n"))).collect();
        assert_eq!(locked.len(), 1, "{name}");
        assert!(locked[0].contains(&format!("version = \"{version}\"")), "{name}: {}", locked[0]);
    }
}
