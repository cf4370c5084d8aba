//! `plimsoll config`: creates configurations of nodes, also from Mako's YAML files.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use plimsoll::config::mako::{ConversionOptions, MakoConfig};

use crate::common::print_error;
use plimsoll::local::program::{CommandError, CommandResult, print_line};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Write a folder with configuration and certificates for each host, for clients and for the operator
    Init(crate::init::Arguments),
    /// Convert each locale in Mako's YAML files into a node's configuration; partitions become shards of one cluster
    ImportMako(Import),
}

#[derive(Args, Debug)]
pub(crate) struct Import {
    /// Mako's YAML files, as for its option -f
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Directory for the configurations, PROCESS.toml each; existing files are not overwritten
    #[arg(short, long, value_name = "DIR", default_value = ".")]
    output: PathBuf,
    /// Name of the cluster
    #[arg(long, value_name = "NAME", default_value = "mako")]
    cluster: String,
    /// Lanes of each node, 1 to 256
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    lanes: u16,
    /// Parent of the data directories DIR/PROCESS; a relative path starts at the configuration's directory
    #[arg(long, value_name = "DIR", default_value = "/var/lib/plimsoll")]
    data_dir: PathBuf,
}

pub(crate) fn run(command: &Command) -> Result<CommandResult, CommandError> {
    match command {
        Command::Init(arguments) => crate::init::run(arguments),
        Command::ImportMako(arguments) => import_mako(arguments),
    }
}

fn import_mako(Import { files, output, cluster, lanes, data_dir }: &Import) -> Result<CommandResult, CommandError> {
    let target = ConversionOptions { cluster: cluster.clone(), lanes: *lanes, data_dir: data_dir.clone() };
    let converted = MakoConfig::load(files).and_then(|mako| mako.convert(&target)).map_err(CommandError::new)?;
    let path_of = |process: &str| output.join(format!("{process}.toml"));
    // No file is written if one exists: a mix of old and new configurations would be worse than none.
    if let Some(path) = converted.nodes.iter().map(|(process, _)| path_of(process)).find(|path| path.exists()) {
        return Err(CommandError(format!("{} already exists; remove it, or give another -o", path.display())));
    }
    fs::create_dir_all(output).map_err(CommandError::context(output.display()))?;
    for (process, config) in &converted.nodes {
        let path = path_of(process);
        let text = config.to_toml().map_err(CommandError::new)?;
        let mut file = File::create_new(&path).map_err(CommandError::context(path.display()))?;
        file.write_all(text.as_bytes()).map_err(CommandError::context(path.display()))?;
        let address = config.own_member().map(|me| format!("peers at {}, clients at {}", me.peer, me.client));
        print_line(&format!("{}: node {}, {}", path.display(), config.node, address.unwrap_or_default()));
    }
    for warning in &converted.warnings {
        print_error(&format!("note: {warning}"));
    }
    Ok(CommandResult::Passed)
}
