//! What `mcp` and `hook` must agree on: the leases that stand for a file, and whose they are.
//!
//! | file | content |
//! | --- | --- |
//! | `target.rs` | a file, folder or other thing, and the names of its leases |
//! | `project.rs` | finds a path in the project |
//! | `checkout.rs`, `settings.rs` | what git and the settings of coding agents say about a folder |
//! | `spelling.rs`, `url.rs` | what language models write instead of a path |
//! | `party.rs` | the caller behind a lease |
//! | `overlaps.rs` | reads the leases and waiters that touch some names |
//! | `records.rs`, `hook_request.rs` | how the servers and hooks of one machine find and ask each other |
//! | `text.rs` | sentences about claims |
//! | `digest.rs`, `file_list.rs`, `shell_words.rs` | small tools |

pub(super) mod checkout;
pub(super) mod digest;
pub(super) mod file_list;
pub(super) mod hook_request;
pub(super) mod overlaps;
pub(super) mod party;
pub(super) mod project;
pub(super) mod records;
pub(super) mod settings;
pub(super) mod shell_words;
mod spelling;
pub(super) mod target;
pub(super) mod text;
pub(super) mod url;
