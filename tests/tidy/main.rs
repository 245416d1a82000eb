//! Tests of the repository's text, for rules that the compiler can't check.
//!
//! | file | contents |
//! | --- | --- |
//! | `alerts.rs` | the alert rules use only metrics that exist |
//! | `import_order.rs` | a file imports only from folders above its own |
//! | `banned_words.rs` | some words may occur only in certain files |
//! | `code_style.rs` | short files, whitespace |
//! | `docs.rs` | the documents name only things that exist, and have no broken links |
//! | `front_page.rs` | the documentation shows every public type, and few on its front page |
//! | `versions.rs` | all workspaces use the same versions, and pinned ones are exact |
//! | `source_files.rs` | reads the source files |

mod alerts;
mod banned_words;
mod code_style;
mod docs;
mod front_page;
mod import_order;
mod source_files;
mod versions;
