//! [`Target`]: a file, folder or other thing that can be claimed, and the names of its leases.
//!
//! Names of leases are compared byte for byte, and names of files are not. So every claim has a lease on the [folded](fold)
//! path, where all spellings meet. It also covers the path as it is written and as it is on the disk, because
//! `leasehold run` takes those names.
//!
//! The mapping from files to names can never change, because the servers of two releases must exclude each other.

use unicode_normalization::UnicodeNormalization as _;

#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// The text that the caller has given.
    pub(crate) written: String,
    /// The path from the root of the project. That of a folder ends with a slash.
    pub(crate) path: String,
    /// The same for all spellings.
    pub(crate) key: Extent,
    /// The key of a second path that the caller may mean: the one from its working directory.
    pub(crate) other_key: Option<Extent>,
    /// All that a claim takes, in this order. Usually the key is first.
    pub(crate) extents: Vec<Extent>,
    pub(crate) exists: bool,
}

impl Target {
    pub(crate) fn is_folder(&self) -> bool {
        self.key.is_subtree
    }

    pub(crate) fn overlaps(&self, extent: &Extent) -> bool {
        self.extents.iter().any(|own| own.overlaps(extent))
    }

    pub(crate) fn overlaps_any(&self, others: &[Self]) -> bool {
        others.iter().flat_map(|other| &other.extents).any(|extent| self.overlaps(extent))
    }

    /// Whether a claim on this protects all of `other`, whichever path that means.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.keys().all(|key| self.keys().any(|own| own.includes(key)))
    }

    fn keys(&self) -> impl Iterator<Item = &Extent> {
        std::iter::once(&self.key).chain(&self.other_key)
    }

    pub(crate) fn add(&mut self, extent: Extent) {
        if !self.extents.iter().any(|own| own.includes(&extent)) {
            self.extents.push(extent);
        }
    }
}

/// The name of a lease, or a subtree of names. It includes the prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Extent {
    pub(crate) name: String,
    pub(crate) is_subtree: bool,
}

impl Extent {
    pub(crate) fn plain(name: impl Into<String>) -> Self {
        Self { name: name.into(), is_subtree: false }
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        match other.name.strip_prefix(&self.name) {
            Some("") => self.is_subtree || !other.is_subtree,
            Some(rest) => self.is_subtree && rest.starts_with('/'),
            None => false,
        }
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.includes(other) || other.includes(self)
    }
}

pub(crate) fn extents_of(targets: &[Target]) -> Vec<Extent> {
    targets.iter().flat_map(|target| target.extents.iter().cloned()).collect()
}

/// One text for all paths that are the same file on some common file system. macOS and Windows ignore case. macOS ignores the
/// normal form of Unicode, and HFS+ some invisible characters. Windows ignores dots and spaces at the end.
///
/// All releases must fold alike. Otherwise their claims don't meet.
pub(crate) fn fold(path: &str) -> String {
    let fold_part = |part: &str| -> String {
        let visible: String = part.chars().filter(|c| !is_ignorable(*c)).collect();
        let trimmed = visible.trim_start().trim_end_matches(|c: char| c == '.' || c.is_whitespace());
        let part = if trimmed.is_empty() { part } else { trimmed };
        // The way through upper case joins letters such as ς and σ, or ß and ss.
        let upper = part.nfd().flat_map(char::to_lowercase).flat_map(char::to_uppercase);
        upper.flat_map(char::to_lowercase).nfc().collect()
    };
    path.split('/').map(fold_part).collect::<Vec<_>>().join("/")
}

fn is_ignorable(c: char) -> bool {
    matches!(c, '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{206a}'..='\u{206f}' | '\u{feff}')
}
