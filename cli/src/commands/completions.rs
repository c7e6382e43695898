//! `completions` and `man`: generate shell completions and man pages from the command-line definitions.

use std::fs;
use std::path::Path;

use clap_complete::{Shell, generate};

use crate::args::help::command;
use crate::context::Context;
use crate::exit::{CliError, Result};

pub(super) fn run(context: &Context, shell: Shell) -> Result<()> {
    let mut script = Vec::new();
    generate(shell, &mut command(), "attic-node", &mut script);
    context.ui.text(&String::from_utf8_lossy(&script))
}

pub(super) fn write_man_pages(dir: &Path) -> Result<()> {
    let written = fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command(), dir));
    written.map_err(CliError::file("write into", dir))
}
