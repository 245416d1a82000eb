//! Text from the bytes of a file, as editors and PowerShell save it: UTF-8, or UTF-16 with a byte order mark.

use std::borrow::Cow;

use encoding_rs::UTF_8;

/// Why bytes are no text. It never quotes them, because they may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// No file of settings has the character U+0000.
    #[error(
        "it has zero bytes, so it is not a text file, or is in UTF-32, or in UTF-16 without a byte order mark; save the whole file as UTF-8"
    )]
    ZeroBytes,
    /// Some bytes are no character.
    #[error(
        "line {line} is not valid {encoding}, as in a file in ANSI (Windows-1252); save the file as UTF-8"
    )]
    Invalid {
        /// Counts from 1.
        line: usize,
        /// The encoding in which the file was read.
        encoding: &'static str,
    },
}

/// The text without its byte order mark. Its line ends stay as they are.
///
/// # Errors
/// [`NotText`].
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, encoding, has_errors) = UTF_8.decode(bytes);
    if text.contains('\0') {
        return Err(NotText::ZeroBytes);
    }

    // With a replaced character, a name would silently be another one.
    if has_errors {
        let index = text.lines().position(|line| line.contains(char::REPLACEMENT_CHARACTER));
        return Err(NotText::Invalid { line: index.unwrap_or(0) + 1, encoding: encoding.name() });
    }
    Ok(text)
}

/// The lines of a PEM file, in the only form that its parser knows. The parser would silently skip a certificate whose
/// first line is indented, or has the end or the byte order mark of a joined file before it.
///
/// Invalid bytes are no error here: they may be in a comment, and the parser refuses them anywhere else.
pub fn pem_lines(bytes: &[u8]) -> String {
    let (text, ..) = UTF_8.decode(bytes);
    let mut text = text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ");

    // An environment variable often has its line breaks as escapes.
    if !text.trim().contains('\n') {
        text = text.replace("\\r", "\r").replace("\\n", "\n");
    }
    text.split(['\r', '\n']).flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Checks that the parser, which has found so many certificates in this PEM file, has skipped none. It takes everything
/// that it doesn't know for a comment.
///
/// # Errors
/// The cause and the remedy.
pub(crate) fn check_pem_is_whole(bytes: &[u8], certificates: usize) -> Result<(), &'static str> {
    // DER and UTF-16 have zero bytes. In a file that begins in UTF-16, anything else turns into foreign characters.
    let text = pem_lines(bytes);
    let is_utf_16 = UTF_8.decode(bytes).1 != UTF_8;
    let is_mixed = if is_utf_16 { !text.is_ascii() } else { text.contains('\0') };
    if is_mixed {
        return Err(
            "a part of it may be in UTF-16 or DER, and would be skipped; save each certificate as PEM in UTF-8, and join them again",
        );
    }

    // Each certificate has a first and a last line.
    if text.matches("CERTIFICATE-----").count() > 2 * certificates || text.contains("PKCS7-----") {
        return Err(
            "one of its certificates would be skipped; each must begin with a line that has only -----BEGIN CERTIFICATE-----",
        );
    }
    Ok(())
}
