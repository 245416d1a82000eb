//! Input as people type and save it. It gives the same result as clean input, or an error that names the real cause.
//!
//! | file | content |
//! | --- | --- |
//! | `file.rs` | reads a file up to its size limit |
//! | `path.rs` | relative paths in files of settings |
//! | `toml_syntax.rs` | parses TOML, and says where a mistake is |
//! | `names.rs` | warns about names that look like others |

pub(crate) mod file;
pub(crate) mod names;
pub(crate) mod path;
pub(crate) mod toml_syntax;
