//! The lines between a host's agent and its worker processes, in the fuzz target `texts` (feature `test-support`).

use futures_util::FutureExt as _;

use super::protocol::Line;

/// A line of the log has no control characters. Any other known line stays the same when it is sent again.
pub(crate) fn host_line(bytes: &[u8]) {
    // A slice and a vector are always ready, so these futures never wait.
    let read = |mut bytes: &[u8]| Line::read(&mut bytes).now_or_never().flatten();

    match read(bytes) {
        None | Some(Line::Unknown) => {}
        Some(Line::Log { text, .. }) => assert!(!text.contains(char::is_control), "{text:?}"),
        Some(line) => {
            let mut sent = Vec::new();
            let _ = line.write(&mut sent).now_or_never();
            assert_eq!(read(&sent), Some(line));
        }
    }
}
