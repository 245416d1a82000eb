//! The stored form of a fenced object: one line of ASCII, and then the content.
//!
//! ```text
//! leasehold-fenced-object 1 token=9 write=5c1e07a2d9b3f468 bytes=4 replaced=0b7d2f91c4e6a835,e2a4906b1f7c3d58
//! idle
//! ```
//!
//! | field | meaning |
//! | --- | --- |
//! | `1` | the version of this format |
//! | `token` | the largest token that has opened the object |
//! | `write` | the random id of this revision |
//! | `bytes` | the length of the content, or `none` before the first write |
//! | `replaced` | the ids of the revisions that the last 16 openings have replaced, the newest first |
//!
//! The Python package has the same format in `_object_layout.py`. Both are tested with `tests/golden/fenced_object/`.

use bytes::Bytes;

use crate::{runtime::random_u64, types::Token};

const MAGIC: &str = "leasehold-fenced-object ";
const FORMAT: u32 = 1;
const REPLACED_MAX: usize = 16;
const HEADER_BYTES_MAX: usize = 512;

/// Whether the object claims to be fenced. It may still be damaged.
pub(super) fn is_fenced(body: &[u8]) -> bool {
    body.starts_with(MAGIC.as_bytes())
}

/// What one write or one opening stores.
pub(super) struct Revision {
    pub(super) token: Token,
    pub(super) id: u64,
    pub(super) replaced: Vec<u64>,
    pub(super) content: Option<Bytes>,
}

impl Revision {
    pub(super) fn first(token: Token, content: Option<Bytes>) -> Self {
        Self { token, id: random_u64(), replaced: Vec::new(), content }
    }

    pub(super) fn after_opening(mut self, token: Token) -> Self {
        self.replaced.insert(0, self.id);
        self.replaced.truncate(REPLACED_MAX);
        Self { token, id: random_u64(), ..self }
    }

    pub(super) fn after_write(&self, content: Bytes) -> Self {
        Self { token: self.token, id: random_u64(), replaced: self.replaced.clone(), content: Some(content) }
    }

    pub(super) fn encode(&self) -> Bytes {
        let content = self.content.as_deref().unwrap_or_default();
        [self.header(content.len()).as_bytes(), b"\n", content].concat().into()
    }

    /// # Errors
    /// A description of the damage.
    pub(super) fn decode(body: &Bytes) -> Result<Self, String> {
        let start = String::from_utf8_lossy(&body[..body.len().min(HEADER_BYTES_MAX)]);
        if let Some(Ok(format)) = start.split(' ').nth(1).map(str::parse::<u32>)
            && format != FORMAT
        {
            return Err(format!(
                "its format is version {format}, but this program supports version {FORMAT}"
            ));
        }

        let damaged = || "its first line is damaged".to_owned();
        let (header, _) = start.split_once('\n').ok_or_else(damaged)?;
        let (mut revision, length) = Self::parse_header(header).ok_or_else(damaged)?;

        let rest = body.slice(header.len() + 1..);
        if rest.len() != length {
            return Err("its length does not match its first line".to_owned());
        }
        if let Some(content) = &mut revision.content {
            *content = rest;
        }
        Ok(revision)
    }

    fn header(&self, length: usize) -> String {
        let Self { token, id, .. } = self;
        let bytes = if self.content.is_some() { length.to_string() } else { "none".to_owned() };
        let replaced: Vec<_> = self.replaced.iter().map(|id| format!("{id:016x}")).collect();
        format!("{MAGIC}{FORMAT} token={token} write={id:016x} bytes={bytes} replaced={}", replaced.join(","))
    }

    /// The revision without the bytes of its content, and their number.
    fn parse_header(header: &str) -> Option<(Self, usize)> {
        let mut values = header.split(' ').filter_map(|field| Some(field.split_once('=')?.1));
        let parse_id = |text| u64::from_str_radix(text, 16).ok();

        let token = Token::new(values.next()?.parse().ok()?);
        let id = parse_id(values.next()?)?;
        let (content, length) = match values.next()? {
            "none" => (None, 0),
            digits => (Some(Bytes::new()), digits.parse().ok()?),
        };
        let replaced = values.next()?.split_terminator(',').map(parse_id).collect::<Option<_>>()?;
        let revision = Self { token, id, replaced, content };

        // Only one spelling is valid, so that both languages accept the same objects.
        if revision.header(length) != header || revision.replaced.len() > REPLACED_MAX {
            return None;
        }
        Some((revision, length))
    }
}
