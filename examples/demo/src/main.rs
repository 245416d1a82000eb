//! Runs the demo without the dependencies of the command line.

#[path = "../../../crates/leasehold-cli/src/commands/demo.rs"]
mod demo;

use std::io::{self, Write as _};

fn main() -> demo::Result<()> {
    // Without `#[tokio::main]`, whose dependencies take a while to compile.
    tokio::runtime::Runtime::new()?.block_on(demo::demo(|line| Ok(writeln!(io::stdout(), "{line}")?)))
}
