//! Secrets and tickets as one word of text: a prefix, fields in Base64, and a checksum, with dots between them.
//!
//! The prefix lets people and scanners recognize the text. The checksum finds a text that was cut off or mistyped, and
//! refuses one that a person has made up. No error quotes the text.
//!
//! Users keep these texts, so every later release must read them.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

/// What a text contains.
#[derive(Clone, Copy)]
pub(super) enum TextForm {
    Secret,
    Ticket,
}

/// Why a text can't be decoded.
pub(super) enum TextMistake {
    Empty,
    /// It is a ticket instead of a secret, or the reverse.
    OtherForm,
    NoPrefix,
    Damaged,
}

impl TextForm {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Secret => "leasehold-secret-v1.",
            Self::Ticket => "leasehold-ticket-v1.",
        }
    }

    /// Whether a secret or a ticket is somewhere in this text.
    pub(super) fn occurs_in(text: &str) -> bool {
        [Self::Secret, Self::Ticket].iter().any(|form| text.contains(form.prefix()))
    }

    pub(super) fn encode(self, fields: &[&[u8]]) -> String {
        let fields: Vec<String> = fields.iter().map(|field| URL_SAFE_NO_PAD.encode(field)).collect();
        let text = format!("{}{}", self.prefix(), fields.join("."));
        format!("{text}.{}", checksum(&text))
    }

    pub(super) fn decode<const FIELDS: usize>(self, text: &str) -> Result<[Vec<u8>; FIELDS], TextMistake> {
        if text.is_empty() {
            return Err(TextMistake::Empty);
        }
        if !text.starts_with(self.prefix()) {
            return Err(match (text.contains(self.prefix()), Self::occurs_in(text)) {
                (true, _) => TextMistake::Damaged,
                (false, true) => TextMistake::OtherForm,
                (false, false) => TextMistake::NoPrefix,
            });
        }
        let fields = || {
            let (checked, _) = text.rsplit_once('.').filter(|(checked, sum)| checksum(checked) == *sum)?;
            let fields = checked.strip_prefix(self.prefix())?.splitn(FIELDS, '.');
            let fields: Option<Vec<_>> = fields.map(|field| URL_SAFE_NO_PAD.decode(field).ok()).collect();
            fields?.try_into().ok()
        };
        fields().ok_or(TextMistake::Damaged)
    }
}

fn checksum(text: &str) -> String {
    format!("{:08x}", crc32fast::hash(text.as_bytes()))
}
