//! The metadata of a lease. Most leases have none, so empty metadata takes only one word of memory.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Data that a holder shows to others. Encoded like [`Bytes`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Metadata(Option<Box<Bytes>>);

impl Metadata {
    /// The length in bytes.
    pub(crate) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |bytes| bytes.len())
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        self.0.as_deref().cloned().unwrap_or_default()
    }
}

impl From<&Bytes> for Metadata {
    fn from(bytes: &Bytes) -> Self {
        Self((!bytes.is_empty()).then(|| Box::new(bytes.clone())))
    }
}

impl Serialize for Metadata {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_bytes().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Metadata {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Bytes::deserialize(deserializer).map(|bytes| Self::from(&bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn metadata_is_encoded_like_bytes() {
        for bytes in [Bytes::new(), Bytes::from_static(b"pid 7")] {
            let metadata = Metadata::from(&bytes);
            assert_eq!((metadata.len(), metadata.to_bytes()), (bytes.len(), bytes.clone()));
            let encoded = codec::encode(&metadata);
            assert_eq!(encoded, codec::encode(&bytes));
            assert_eq!(codec::decode(&encoded), Ok(metadata));
        }
        assert_eq!(size_of::<Metadata>(), 8);
    }
}
