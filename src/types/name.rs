//! The names of leases and agents.

use std::{borrow::Borrow, cell::Cell, fmt, str::FromStr, sync::Arc};

use serde::{
    Deserialize, Serialize,
    de::{self, Unexpected, Visitor},
};

use crate::types::{
    Diagnose, Diagnostic,
    limits::{AGENT_NAME_BYTES_MAX, NAME_BYTES_MAX},
    text,
};

/// Why a text can't be a name.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum NameError {
    /// The text is empty.
    Empty {
        /// The purpose of the name.
        what: &'static str,
        /// The maximum length in bytes.
        max: usize,
    },
    /// The text is too long.
    TooLong {
        /// The purpose of the name.
        what: &'static str,
        /// Its length in bytes.
        bytes: usize,
        /// The maximum length in bytes.
        max: usize,
    },
    /// The text has a control character.
    Control {
        /// The purpose of the name.
        what: &'static str,
        /// The text.
        text: String,
        /// The position of the character in bytes.
        at: usize,
    },
}

impl Diagnose for NameError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Empty { what, max } => {
                text!["{what} is empty"].help(text!["it must have 1 to {max} bytes of UTF-8"])
            }
            Self::TooLong { what, bytes, max } => text!["{what} has {bytes} bytes, the limit is {max}"]
                .help("use a shorter one, such as a hash of a long key"),
            Self::Control { what, text, at } => text!["{what} {text:?} has a control character at byte {at}"]
                .help("remove it, because names are printed in tables and logs"),
        }
    }
}

/// Whether the text is ASCII without spaces and control characters, as most names are.
pub(super) fn is_ascii_graphic(text: &str) -> bool {
    // Unlike `all`, this lets the compiler test many bytes at once.
    let is_graphic = |bytes: &[u8]| bytes.iter().fold(true, |all, byte| all & byte.is_ascii_graphic());

    // It would test what is left after the whole chunks byte by byte. The last chunk covers that.
    let bytes = text.as_bytes();
    let Some(last) = bytes.last_chunk::<16>() else { return is_graphic(bytes) };
    is_graphic(last) && bytes.as_chunks::<16>().0.iter().all(|chunk| is_graphic(chunk))
}

pub(super) fn validate(what: &'static str, text: &str, max: usize) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty { what, max });
    }
    if text.len() > max {
        return Err(NameError::TooLong { what, bytes: text.len(), max });
    }
    if is_ascii_graphic(text) {
        return Ok(());
    }
    match text.char_indices().find(|(_, c)| c.is_control()) {
        Some((at, _)) => Err(NameError::Control { what, text: text.to_owned(), at }),
        None => Ok(()),
    }
}

/// Makes a name from the decoder's own text, which saves a copy.
struct NameVisitor<N>(fn(&str) -> Result<N, NameError>);

impl<N> Visitor<'_> for NameVisitor<N> {
    type Value = N;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<N, E> {
        self.0(text).map_err(E::custom)
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<N, E> {
        let text = str::from_utf8(bytes).map_err(|_| E::invalid_value(Unexpected::Bytes(bytes), &self))?;
        self.visit_str(text)
    }
}

macro_rules! name_type {
    ($(#[$doc:meta])* $type:ident, $what:literal, $max:expr, $decode:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $type(Arc<str>);

        impl $type {
            /// Checks the text.
            ///
            /// # Errors
            /// [`NameError`] when it is empty, too long, or has a control character.
            pub fn new(text: impl AsRef<str>) -> Result<Self, NameError> {
                let text = text.as_ref();
                validate($what, text, $max)?;
                Ok(Self(text.into()))
            }

            /// A valid name that the library itself contains.
            pub(crate) fn literal(text: &'static str) -> Self {
                debug_assert!(validate($what, text, $max).is_ok());
                Self(text.into())
            }

            /// The text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_str(NameVisitor($decode))
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&*self.0, f)
            }
        }

        impl Borrow<str> for $type {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $type {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::new(text)
            }
        }

        impl TryFrom<String> for $type {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                Self::new(text)
            }
        }

        impl TryFrom<&str> for $type {
            type Error = NameError;
            fn try_from(text: &str) -> Result<Self, NameError> {
                Self::new(text)
            }
        }

        impl From<$type> for String {
            fn from(name: $type) -> String {
                name.0.as_ref().to_owned()
            }
        }
    };
}

name_type! {
    /// The name of a lease: 1 to [`NAME_BYTES_MAX`] bytes of UTF-8, no control characters.
    ///
    /// Names are compared byte for byte; see [`look_alike`](crate::leases::look_alike).
    Name, "the lease's name", NAME_BYTES_MAX, |text| Name::new(text)
}

name_type! {
    /// The name of an agent or client: 1 to [`AGENT_NAME_BYTES_MAX`] bytes of UTF-8, no control characters.
    ///
    /// Reports show it as the holder of a lease. The protocol identifies members by their
    /// [`NodeId`](crate::members::NodeId).
    AgentName, "the agent's name", AGENT_NAME_BYTES_MAX, decode_agent_name
}

/// The commands of a batch usually come from one agent, and then share one allocation for its name.
fn decode_agent_name(text: &str) -> Result<AgentName, NameError> {
    thread_local! {
        static LAST: Cell<Option<AgentName>> = const { Cell::new(None) };
    }
    let name = match LAST.take() {
        Some(last) if last.as_str() == text => last,
        _ => AgentName::new(text)?,
    };
    LAST.set(Some(name.clone()));
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoded_names_of_one_agent_share_their_text() {
        let [first, again, other] = ["a", "a", "b"].map(|text| decode_agent_name(text).unwrap());
        assert!(Arc::ptr_eq(&first.0, &again.0));
        assert_eq!(other.as_str(), "b");
        assert!(decode_agent_name("").is_err());
    }

    #[test]
    fn name_has_1_to_512_bytes_without_control_characters() {
        assert!(matches!(Name::new(""), Err(NameError::Empty { .. })));
        assert!(Name::new("x").is_ok());
        assert!(Name::new("x".repeat(NAME_BYTES_MAX)).is_ok());
        let long = Name::new("x".repeat(NAME_BYTES_MAX + 1)).unwrap_err();
        assert!(long.to_string().contains("513 bytes") && long.to_string().contains("512"), "{long}");
        assert!(matches!(Name::new("a\nb"), Err(NameError::Control { at: 1, .. })));
        assert!(Name::new("ställe/№ 5").is_ok());
    }

    #[test]
    fn control_character_is_found_at_every_position() {
        for (before, after) in (0..40).flat_map(|before| (0..40).map(move |after| (before, after))) {
            let name = Name::new(format!("{}\t{}", "x".repeat(before), "x".repeat(after)));
            assert!(matches!(name, Err(NameError::Control { at, .. }) if at == before), "{before}, {after}");
        }
    }

    #[test]
    fn decoded_name_is_checked() {
        let bytes = crate::codec::encode(&"a\tb".to_owned());
        assert!(crate::codec::decode::<Name>(&bytes).is_err());
    }
}
