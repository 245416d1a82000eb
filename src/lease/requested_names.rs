//! [`RequestedNames`]: the names of a [`LeaseRequest`](super::LeaseRequest), before they are checked.

use crate::{
    error::AcquireError,
    types::{Name, NameError, NameSet, SetError},
};

/// See the module's documentation.
#[derive(Clone)]
pub(super) enum RequestedNames {
    One(Result<Name, NameError>),
    All { names: Vec<String>, subtrees: Vec<String> },
    Any(Vec<String>),
    Invalid(SetError),
}

fn texts(names: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    names.into_iter().map(|name| name.as_ref().to_owned()).collect()
}

impl RequestedNames {
    pub(super) fn all(names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        Self::All { names: texts(names), subtrees: Vec::new() }
    }

    pub(super) fn any(names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        Self::Any(texts(names))
    }

    pub(super) fn with_subtree(self, root: &str) -> Self {
        match self {
            Self::One(Ok(name)) => Self::all([name.as_str()]).with_subtree(root),
            Self::All { names, mut subtrees } => {
                subtrees.push(root.to_owned());
                Self::All { names, subtrees }
            }
            Self::Any(_) => Self::Invalid(SetError::SUBTREE_OF_ANY),
            invalid @ (Self::One(Err(_)) | Self::Invalid(_)) => invalid,
        }
    }

    /// The first name, and the set if there is more than one plain name.
    pub(super) fn check(&self) -> Result<(Name, Option<NameSet>), AcquireError> {
        let set = match self {
            Self::One(name) => return Ok((name.clone()?, None)),
            Self::All { names, subtrees } => NameSet::all(names, subtrees),
            Self::Any(names) => NameSet::any(names),
            Self::Invalid(error) => Err(error.clone()),
        }?;
        Ok((set.first().clone(), set.unless_plain()))
    }
}
