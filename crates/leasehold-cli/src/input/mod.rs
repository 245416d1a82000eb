//! Input as people type and save it. It gives the same result as clean input, or an error that names the real cause.
//!
//! | file | content |
//! | --- | --- |
//! | `file.rs` | reads a file up to its size limit, in the encodings that editors use |
//! | `path.rs` | paths that no shell has expanded |
//! | `toml_pieces.rs` | cuts a large TOML file into pieces that take little memory to parse |
//! | `toml_syntax.rs` | explains syntax errors in TOML |
//! | `names.rs` | warns about names that look like others |

pub(crate) mod file;
pub(crate) mod names;
pub(crate) mod path;
pub(crate) mod toml_pieces;
pub(crate) mod toml_syntax;
