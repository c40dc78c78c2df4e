//! Entry point of the program `weft`.

use std::process::ExitCode;

fn main() -> ExitCode {
    weft::cli::run_with_commit(weft_commit::commit!())
}
