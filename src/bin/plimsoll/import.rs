//! `plimsoll import`.

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::node::Node;

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Directory with the database: the files that the engine's `load` reads, without subdirectories. It may also be
    /// a checkpoint, a backup whose checkpoint holds all its transactions, or a SQLite file for `plimsoll sqlite`
    directory: PathBuf,
    /// Configuration of the new node. It needs engine.streams = true
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Overwrite the block devices for the log, whatever they hold
    #[arg(long)]
    format: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let begun = Instant::now();
    let config = crate::places::load_node(arguments.config.as_deref())?;
    let staged =
        arguments.directory.is_file().then(|| crate::sqlite::stage_import(&arguments.directory)).transpose()?;
    let directory = staged.as_ref().map_or(arguments.directory.as_path(), |staged| staged.path());
    let imported = Node::import(directory, &config, arguments.format).map_err(CommandError::new)?;
    print_line(&format!(
        "imported database {:016x} ({} {}, {} MiB) in {:.1?} to {}\n{}",
        imported.id,
        imported.files,
        if imported.files == 1 { "file" } else { "files" },
        imported.bytes >> 20,
        begun.elapsed(),
        config.data_dir.display(),
        crate::create::next_step(&config)
    ));
    Ok(CommandResult::Passed)
}
