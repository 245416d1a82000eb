//! Names that look like other names.
//!
//! Names are compared byte for byte. So `"orders"` and `"orders "` are two leases, and so are two spellings of `café`.
//! This module finds what a reader can't see: spaces around a name, invisible characters, and letters that are not in
//! Unicode's composed form (NFC). It doesn't find letters of different alphabets that look the same.
//!
//! Nothing is trimmed or normalized, and case matters. An acquire logs the [`warning`] through `tracing`; the CLI and the MCP
//! tools warn, too. Tables quote such a name with [`escape`].
//!
//! ```
//! use leasehold::leases::look_alike;
//!
//! assert_eq!(look_alike::warning("orders"), None);
//! assert!(look_alike::warning("orders ").is_some());
//! assert_eq!(look_alike::escape("orders\u{200b}"), r#""orders\u{200b}""#);
//! ```

use std::{
    borrow::Cow,
    collections::BTreeSet,
    fmt::Write as _,
    iter::once,
    sync::{Mutex, PoisonError},
};

/// How many names [`log_warning`] warns of. A program may make any number of them from its input.
const LOGGED_NAMES_MAX: usize = 16;

/// A warning for people if this name looks like another one. It names the cause and the remedy.
#[must_use]
pub fn warning(name: &str) -> Option<String> {
    if super::name::is_ascii_graphic(name) {
        return None;
    }
    let cause = match characters(name).find_map(|(c, hidden)| Some((hidden?, u32::from(c)))) {
        Some((Hidden::Space, code)) => {
            format!("has an unusual space, U+{code:04X}; remove it, or use an ordinary one")
        }
        Some((Hidden::Invisible, 0xFEFF)) => {
            "has an invisible byte order mark (BOM), U+FEFF; remove it".to_owned()
        }
        Some((Hidden::Invisible, code)) => format!("has an invisible character, U+{code:04X}; remove it"),
        Some((Hidden::Combining, code)) => format!(
            "has a letter in decomposed form, with the combining character U+{code:04X}; normalize the name to NFC"
        ),
        Some((Hidden::Duplicate, code)) => {
            format!(
                "has U+{code:04X}, which is another code for a common character; normalize the name to NFC"
            )
        }
        None if name.starts_with(' ') => "begins with a space; remove it".to_owned(),
        None if name.ends_with(' ') => "ends with a space; remove it".to_owned(),
        None => return None,
    };
    Some(format!(
        "the name {} {cause}: names are compared byte for byte, so it differs from a name that looks the same",
        escape(name)
    ))
}

/// The text for a table. An ordinary text stays as it is. Any other is put in double quotes, and the characters that
/// can't be seen are written like `\u{200b}`.
#[must_use]
pub fn escape(text: &str) -> Cow<'_, str> {
    // A text with quotes of its own would look like an escaped one.
    let has_plain_ends = !text.starts_with([' ', '"']) && !text.ends_with(' ');
    if has_plain_ends && characters(text).all(|(_, hidden)| hidden.is_none()) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::from('"');
    for (c, hidden) in characters(text) {
        let _ = match c {
            '"' | '\\' | '\n' | '\r' | '\t' => write!(escaped, "{}", c.escape_default()),
            _ if hidden.is_some() => write!(escaped, "{}", c.escape_unicode()),
            _ => escaped.write_char(c),
        };
    }
    escaped.push('"');
    Cow::Owned(escaped)
}

/// Logs the [`warning`], but not each time that a program uses the same name.
pub(crate) fn log_warning(name: &str) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let Some(warning) = warning(name) else { return };
    let mut logged = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    if logged.contains(name) || logged.len() == LOGGED_NAMES_MAX {
        return;
    }
    logged.insert(name.to_owned());
    drop(logged);
    tracing::warn!("{warning}");
}

/// Why a reader can't tell that a character is there.
#[derive(Clone, Copy)]
enum Hidden {
    Space,
    Invisible,
    /// It forms one letter with the character before it.
    Combining,
    /// Normalization replaces it, as the Kelvin sign by K.
    Duplicate,
}

fn characters(text: &str) -> impl Iterator<Item = (char, Option<Hidden>)> {
    once('\0').chain(text.chars()).zip(text.chars()).map(|(before, c)| (c, classify(before, c)))
}

/// The ranges follow the Unicode Character Database. Its complete tables would be a dependency of every program, so an
/// accent counts as decomposed even on the few letters that have no composed form.
fn classify(before: char, c: char) -> Option<Hidden> {
    match (u32::from(before), u32::from(c)) {
        (_, 0x20..=0x7E) => None,
        _ if c.is_control() => Some(Hidden::Invisible),
        _ if c.is_whitespace() => Some(Hidden::Space),
        // Code points that are ignorable by default, marks for annotations, and the empty Braille cell.
        (_, 0xAD | 0x34F | 0x61C | 0x115F..=0x1160 | 0x17B4..=0x17B5 | 0x180B..=0x180F | 0x200B..=0x200F)
        | (_, 0x202A..=0x202E | 0x2060..=0x206F | 0x2800 | 0x3164 | 0xFE00..=0xFE0F | 0xFEFF | 0xFFA0)
        | (_, 0xFFF0..=0xFFFB | 0x1BCA0..=0x1BCA3 | 0x1D173..=0x1D17A | 0xE0000..=0xE0FFF) => {
            Some(Hidden::Invisible)
        }
        // Accents, the voicing marks of kana, and the parts of Hangul syllables.
        (_, 0x300..=0x36F | 0x3099..=0x309A | 0x1161..=0x1175 | 0x11A8..=0x11C2)
        // In Arabic and in the scripts of South Asia, these marks also follow letters that they don't combine with.
        | (0x627, 0x653..=0x655)
        | (0x648 | 0x64A | 0x6C1 | 0x6D2 | 0x6D5, 0x654)
        | (0x928 | 0x930 | 0x933, 0x93C)
        | (0x9C7, 0x9BE | 0x9D7)
        | (0xB47, 0xB3E | 0xB56 | 0xB57)
        | (0xB92 | 0xBC6, 0xBD7)
        | (0xBC6 | 0xBC7, 0xBBE)
        | (0xC46, 0xC56)
        | (0xCBF | 0xCC6 | 0xCCA, 0xCD5)
        | (0xCC6, 0xCC2 | 0xCD6)
        | (0xD46 | 0xD47, 0xD3E)
        | (0xD46, 0xD57)
        | (0xDD9, 0xDCA | 0xDCF | 0xDDF)
        | (0xDDC, 0xDCA)
        | (0x1025, 0x102E)
        | (0x1B05 | 0x1B07 | 0x1B09 | 0x1B0B | 0x1B0D | 0x1B11, 0x1B35)
        | (0x1B3A | 0x1B3C | 0x1B3E | 0x1B3F | 0x1B42, 0x1B35) => Some(Hidden::Combining),
        (_, 0x374 | 0x37E | 0x387 | 0x958..=0x95F | 0x9DC | 0x9DD | 0x9DF | 0xA33 | 0xA36 | 0xA59..=0xA5B)
        | (_, 0xA5E | 0xB5C | 0xB5D | 0xF43 | 0xF4D | 0xF52 | 0xF57 | 0xF5C | 0xF69 | 0xF73 | 0xF75 | 0xF76)
        | (_, 0xF78 | 0xF81 | 0xF93 | 0xF9D | 0xFA2 | 0xFA7 | 0xFAC | 0xFB9 | 0x1F71 | 0x1F73 | 0x1F75)
        | (_, 0x1F77 | 0x1F79 | 0x1F7B | 0x1F7D | 0x1FBB | 0x1FBE | 0x1FC9 | 0x1FCB | 0x1FD3 | 0x1FDB)
        | (_, 0x1FE3 | 0x1FEB | 0x1FEE | 0x1FEF | 0x1FF9 | 0x1FFB | 0x1FFD | 0x2126 | 0x212A | 0x212B)
        | (_, 0x2329 | 0x232A | 0x2ADC | 0xF900..=0xFA0D | 0xFA10 | 0xFA12 | 0xFA15..=0xFA1E | 0xFA20)
        | (_, 0xFA22 | 0xFA25 | 0xFA26 | 0xFA2A..=0xFAD9 | 0xFB1D | 0xFB1F | 0xFB2A..=0xFB4E)
        | (_, 0x2F800..=0x2FA1D) => Some(Hidden::Duplicate),
        _ => None,
    }
}
