//! For the command line and the Python package, whose ports must behave alike. Not part of the public interface.

use std::time::Duration;

/// The limits of the buckets of all histograms, in seconds. The alert rules need buckets.
pub const BUCKETS: [f64; 12] = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0, 30.0];
/// The exporter for Prometheus keeps the values of histograms until its next upkeep.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest bearer token, in bytes. Shorter ones can be guessed.
pub const TOKEN_BYTES_MIN: usize = 16;

/// The bearer token in a text, without the white space around it.
///
/// # Errors
/// What is wrong with the text, such as "is empty". No error contains the token.
pub fn parse_bearer_token(text: &str) -> Result<&str, String> {
    let token = text.trim();
    Err(match token.chars().find(|c| !c.is_ascii_graphic()) {
        _ if token.is_empty() => "is empty".to_owned(),
        _ if token.contains('\n') => "has several lines".to_owned(),
        Some(' ' | '\t') => "has a space inside its text".to_owned(),
        Some(c) => format!("has the character U+{:04X}, which is not printable ASCII", u32::from(c)),
        None if token.len() < TOKEN_BYTES_MIN => format!("has only {} characters", token.len()),
        None => return Ok(token),
    })
}
