//! [`NameSet`]: the names and subtrees of one request.

use std::{collections::BTreeSet, fmt, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::types::{
    Diagnose, Diagnostic, Mode, Name, NameError,
    limits::{SET_BYTES_MAX, SET_NAMES_MAX},
    text,
};

/// A name, or the subtree with this root: the name itself, and all names that begin with it and a slash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SetMember {
    pub(crate) name: Name,
    pub(crate) is_subtree: bool,
}

/// The names and subtrees that a request needs all of, or the names that it needs any one of. Cheap to clone.
///
/// It is never empty, and no member covers another one. The members of the first kind are sorted; those of the second are in
/// the order of preference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Members", into = "Members")]
pub(crate) struct NameSet(Arc<Members>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Members {
    members: Vec<SetMember>,
    is_any: bool,
}

/// Says that a lease or a waiter has more names than the one under which it is reported.
///
/// | call | shows a set |
/// | --- | --- |
/// | `holder`, `inspect`, `watch` or `history` of a name | under that name, if the set covers it |
/// | `leases`, `waiters`, `watch_prefix` | once for each of its names and subtrees with the prefix; a subtree above the prefix appears under the prefix itself |
///
/// The rows of one lease have the same token, and the rows of one waiter have the same `queued_at`. A waiting set has a position
/// in the queue of each of its names and subtrees. The position farthest from the front is its overall position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SetInfo {
    /// The root of the subtree through which it covers the reported name. `None` if it has asked for this name itself.
    pub subtree: Option<Name>,
    /// The number of all its names and subtrees.
    pub size: u32,
    /// Whether it waits for any one of its names, instead of all.
    pub is_any: bool,
}

/// Why names and subtrees can't be requested together.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum SetError {
    /// A name or the root of a subtree is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// There is no name and no subtree.
    Empty,
    /// There are too many names and subtrees.
    TooManyNames {
        /// Their number.
        count: usize,
    },
    /// The names are too long together.
    TooLarge {
        /// Their length in bytes.
        bytes: usize,
    },
    /// The root of a subtree ends like a pattern.
    Pattern {
        /// The root.
        root: String,
    },
    /// An option makes no sense for this request.
    Option {
        /// The option.
        option: &'static str,
        /// For which requests it is not possible, why, and what to do.
        reason: &'static str,
    },
}

impl Diagnose for SetError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Name(error) => error.diagnostic(),
            Self::Empty => text!["the request has no name and no subtree"].help("give at least one"),
            Self::TooManyNames { count } => {
                text!["the request has {count} names and subtrees, the limit is {SET_NAMES_MAX}"]
                    .help("ask for a subtree that covers several of them")
            }
            Self::TooLarge { bytes } => {
                text!["the names of the request have {bytes} bytes together, the limit is {SET_BYTES_MAX}"]
                    .help("use shorter ones, or a subtree that covers several of them")
            }
            Self::Pattern { root } => text![
                "the subtree {root:?} looks like a pattern, but would cover only names with these very \
                 characters"
            ]
            .help("give its root alone, such as \"src\" for \"src/**\""),
            Self::Option { option, reason } => text!["{option} is not possible {reason}"],
        }
    }
}

/// The roots of all subtrees that cover this name, the name itself last.
pub(crate) fn roots_above(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('/').map(|(at, _)| &name[..at]).chain([name])
}

/// Whether a name begins with this root and a slash.
pub(crate) fn is_below(name: &[u8], root: &[u8]) -> bool {
    name.strip_prefix(root).is_some_and(|rest| rest.starts_with(b"/"))
}

impl SetMember {
    /// One name alone.
    pub(crate) fn plain(name: &Name) -> Self {
        Self { name: name.clone(), is_subtree: false }
    }

    fn subtree(root: &str) -> Result<Self, SetError> {
        // A shell completes the name of a folder with a slash.
        let trimmed = root.trim_end_matches('/');
        if matches!(trimmed.rsplit('/').next(), Some("*" | "**")) {
            return Err(SetError::Pattern { root: root.to_owned() });
        }
        Ok(Self { name: Name::new(trimmed)?, is_subtree: true })
    }

    pub(crate) fn covers(&self, name: &str) -> bool {
        let own = self.name.as_str();
        own == name || self.is_subtree && is_below(name.as_bytes(), own.as_bytes())
    }
}

impl NameSet {
    /// All of these names and subtrees.
    pub(crate) fn all(
        names: impl IntoIterator<Item = impl AsRef<str>>,
        subtrees: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Self, SetError> {
        let names = names.into_iter().map(|name| Ok(SetMember::plain(&Name::new(name)?)));
        let subtrees = subtrees.into_iter().map(|root| SetMember::subtree(root.as_ref()));
        Self::new(names.chain(subtrees).collect::<Result<_, _>>()?, false)
    }

    /// Any one of these names.
    pub(crate) fn any(names: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, SetError> {
        let names = names.into_iter().map(|name| Name::new(name).map(|name| SetMember::plain(&name)));
        Self::new(names.collect::<Result<_, _>>()?, true)
    }

    /// Drops the members that others cover, and checks the limits.
    fn new(mut members: Vec<SetMember>, is_any: bool) -> Result<Self, SetError> {
        let roots: BTreeSet<Name> =
            members.iter().filter(|member| member.is_subtree).map(|member| member.name.clone()).collect();
        if is_any && !roots.is_empty() {
            return Err(SetError::SUBTREE_OF_ANY);
        }
        let mut seen = BTreeSet::new();
        members.retain(|member| {
            let is_itself = |root: &str| member.is_subtree && root == member.name.as_str();
            let is_covered =
                roots_above(member.name.as_str()).any(|root| !is_itself(root) && roots.contains(root));
            !is_covered && seen.insert(member.clone())
        });
        if !is_any {
            members.sort_unstable();
        }
        members.shrink_to_fit();
        let set = Self(Arc::new(Members { members, is_any }));
        match (set.len(), set.bytes()) {
            (0, _) => Err(SetError::Empty),
            (count, _) if count > SET_NAMES_MAX => Err(SetError::TooManyNames { count }),
            (_, bytes) if bytes > SET_BYTES_MAX => Err(SetError::TooLarge { bytes }),
            _ => Ok(set),
        }
    }

    pub(crate) fn members(&self) -> &[SetMember] {
        &self.0.members
    }

    /// The name under which a request for this set appears where there is room for only one.
    pub(crate) fn first(&self) -> &Name {
        &self.0.members[0].name
    }

    pub(crate) fn is_any(&self) -> bool {
        self.0.is_any
    }

    pub(crate) fn len(&self) -> usize {
        self.members().len()
    }

    /// The length of all names.
    pub(crate) fn bytes(&self) -> usize {
        self.members().iter().map(|member| member.name.as_str().len()).sum()
    }

    /// `None` if this is one name alone, which needs no set.
    pub(crate) fn unless_plain(self) -> Option<Self> {
        (!matches!(self.members(), [SetMember { is_subtree: false, .. }])).then_some(self)
    }

    pub(crate) fn covers(&self, name: &str) -> bool {
        self.members().iter().any(|member| member.covers(name))
    }

    /// What a report says of this set under a name that it covers through this subtree, or has itself.
    pub(crate) fn info(&self, subtree: Option<&Name>) -> SetInfo {
        SetInfo { subtree: subtree.cloned(), size: self.len() as u32, is_any: self.is_any() }
    }

    /// The same under this name. `None` if it doesn't cover the name.
    pub(crate) fn info_at(&self, name: &Name) -> Option<SetInfo> {
        let member = self.members().iter().find(|member| member.covers(name.as_str()))?;
        Some(self.info(member.is_subtree.then_some(&member.name)))
    }

    /// Each name and root, with what a report says of the set there.
    pub(crate) fn infos(&self) -> impl Iterator<Item = (&Name, SetInfo)> {
        self.members()
            .iter()
            .map(|member| (&member.name, self.info(member.is_subtree.then_some(&member.name))))
    }

    /// Checks that the options of a request make sense for this set.
    pub(crate) fn check_options(
        &self,
        mode: Mode,
        has_lock_delay: bool,
        is_job: bool,
    ) -> Result<(), SetError> {
        let (option, reason) = match mode {
            _ if is_job => (
                "a schedule",
                "with several names or a subtree, because the last run is remembered under one name; give the job one name, and acquire the others in it",
            ),
            _ if self.is_any() => return Ok(()),
            Mode::Permits { .. } => (
                "a permit",
                "on several names or a subtree, because permits are counted for one name; use an exclusive or a shared lease",
            ),
            _ if has_lock_delay => (
                "a lock delay",
                "on several names or a subtree, because it reserves one name; use a longer ttl, or check the fencing token",
            ),
            _ => return Ok(()),
        };
        Err(SetError::Option { option, reason })
    }
}

impl SetError {
    pub(crate) const SUBTREE_OF_ANY: Self = Self::Option {
        option: "a subtree",
        reason: "in a request for any one of several names, because one name is granted; list the names",
    };
    pub(crate) const TRANSFER: Self = Self::Option {
        option: "a transfer",
        reason: "for a lease on several names or a subtree, because each name has its own waiters; release or revoke the lease instead",
    };

    /// Whether trying again can help: never.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        false
    }
}

/// A decoded set is checked like a new one.
impl TryFrom<Members> for NameSet {
    type Error = SetError;

    fn try_from(Members { members, is_any }: Members) -> Result<Self, SetError> {
        if members.len() > SET_NAMES_MAX {
            return Err(SetError::TooManyNames { count: members.len() });
        }
        Self::new(members, is_any)
    }
}

impl From<NameSet> for Members {
    fn from(set: NameSet) -> Self {
        Arc::unwrap_or_clone(set.0)
    }
}

/// Words that follow those about a lease or a waiter.
impl fmt::Display for SetInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.subtree, self.size) {
            (_, size) if self.is_any => write!(f, "as any one of {size} names"),
            (None, size) => write!(f, "in a set of {size}"),
            (Some(root), 1) => write!(f, "through the subtree {root:?}"),
            (Some(root), size) => write!(f, "through the subtree {root:?}, in a set of {size}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};

    const NONE: [&str; 0] = [];

    fn shown(set: &NameSet) -> Vec<String> {
        let show =
            |member: &SetMember| format!("{}{}", member.name, if member.is_subtree { "/" } else { "" });
        set.members().iter().map(show).collect()
    }

    #[test]
    fn set_is_sorted_and_has_nothing_twice() {
        let set = NameSet::all(["z", "src", "src/a", "src2", "a", "z"], ["src/x", "src/", "src"]).unwrap();
        assert_eq!(shown(&set), ["a", "src/", "src2", "z"]);
        assert_eq!(shown(&NameSet::any(["z", "a", "z"]).unwrap()), ["z", "a"]);
        assert_eq!(NameSet::all(["a", "a"], NONE).unwrap().unless_plain(), None);
        assert!(NameSet::all(NONE, ["a"]).unwrap().unless_plain().is_some());
    }

    #[test]
    fn subtree_covers_its_root_and_the_names_below_it() {
        let set = NameSet::all(["a"], ["src"]).unwrap();
        assert!(["a", "src", "src/", "src/a/b"].iter().all(|name| set.covers(name)));
        assert!(!["a/b", "sr", "src2", "src.rs", "x/src"].iter().any(|name| set.covers(name)));
    }

    #[test]
    fn set_is_limited_in_names_and_bytes() {
        let names = |count: usize, length: usize| (0..count).map(move |n| format!("{n:length$}"));
        assert!(NameSet::all(names(SET_NAMES_MAX, 64), NONE).is_ok());
        let count = SET_NAMES_MAX + 1;
        assert_eq!(NameSet::any(names(count, 4)), Err(SetError::TooManyNames { count }));
        assert_eq!(NameSet::all(names(257, 256), NONE), Err(SetError::TooLarge { bytes: 257 * 256 }));
        assert_eq!(NameSet::any(NONE), Err(SetError::Empty));
        assert!(matches!(NameSet::all(NONE, ["/"]), Err(SetError::Name(_))));
        for root in ["src/**", "src/*/", "*"] {
            assert_eq!(NameSet::all(NONE, [root]), Err(SetError::Pattern { root: root.to_owned() }));
        }
    }

    #[test]
    fn decoded_set_is_checked() {
        let set = NameSet::all(["a"], ["src"]).unwrap();
        assert_eq!(decode(&encode(&set)), Ok(set.clone()));
        for wrong in [Members { members: vec![], is_any: false }, Members { is_any: true, ..set.into() }] {
            assert!(decode::<NameSet>(&encode(&wrong)).is_err(), "{wrong:?}");
        }
    }
}
