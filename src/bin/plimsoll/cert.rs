//! `plimsoll cert`: creates and renews the certificates of a cluster's nodes, operator and clients.

use std::path::{Path, PathBuf};

use clap::Args;
use plimsoll::config::{Config, RoleConfig};
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::node::authority::{Authority, Holder, Provision};
use plimsoll::security::{Credentials, EXPIRY_NOTICE};

use crate::common::{print_error, toml_string};
use crate::places;

/// The clients that every cluster gets, with their roles.
pub(crate) const CLIENTS: [(&str, &str); 2] = [("operator", "operator"), ("client", "writer")];

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Directory for the files. An authority that is there signs the new certificates
    directory: PathBuf,
    /// Configuration of any node of the cluster [default: $PLIMSOLL_CONFIG, or /etc/plimsoll/node.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Create only a certificate for a client with this name
    #[arg(long, value_name = "NAME")]
    client: Option<String>,
    /// Also renew the certificates that have more than 30 days left
    #[arg(long)]
    renew: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let config = places::load_node(arguments.config.as_deref())?;
    let directory = std::path::absolute(&arguments.directory).map_err(CommandError::context("the directory"))?;
    if directory.to_str().is_none() {
        return Err(CommandError(format!("no configuration can name {directory:?}; give a path in UTF-8")));
    }
    if arguments.client.is_some() && config.security.is_enabled() && !directory.join("ca.pem").exists() {
        return Err(not_the_authority(&directory));
    }
    let authority = Authority::open(&directory, &config.cluster).map_err(CommandError::new)?;
    let days = authority.time_left().as_secs() / 86_400;
    let expires = format!(
        "the authority {} has {days} days left. Run `plimsoll cert` with a new directory, and change to that authority as \
         docs/security.md says",
        directory.join("ca.pem").display()
    );
    if authority.time_left().is_zero() {
        return Err(CommandError(expires));
    }
    match &arguments.client {
        Some(client) => provide_client(&authority, &config, client, arguments.renew)?,
        None => provide_all(&authority, &config, arguments.renew)?,
    }
    if authority.time_left() >= EXPIRY_NOTICE {
        return Ok(CommandResult::Passed);
    }
    print_error(&expires);
    // The warnings of the nodes would go on.
    Ok(if arguments.client.is_some() { CommandResult::Passed } else { CommandResult::Failed })
}

fn provide_client(authority: &Authority, config: &Config, client: &str, must_renew: bool) -> Result<(), CommandError> {
    if client.strip_prefix("node").is_some_and(|id| id.parse::<u32>().is_ok()) {
        return Err(CommandError(format!("the name {client:?} belongs to a node; choose another")));
    }
    let files = provide(authority, &Holder::Client(client.to_owned()), must_renew)?;
    if !is_accepted(config, &files) {
        return Err(not_the_authority(files.certificate.parent().unwrap_or(Path::new("."))));
    }
    let name = authority.name_of(client);
    if config.security.roles.contains_key(&name) {
        print_line(&format!("# {} has its role in [security.roles] already.", toml_string(&name)));
        return Ok(());
    }
    let role = CLIENTS.iter().find(|(known, _)| *known == client).map_or("writer", |(_, role)| role);
    print_line("# Add this to [security.roles] of every node, and send the nodes SIGHUP:");
    print_line(&format!("{} = \"{role}\"", toml_string(&name)));
    Ok(())
}

fn provide_all(authority: &Authority, config: &Config, must_renew: bool) -> Result<(), CommandError> {
    let mut roles = Vec::new();
    let mut own = None;
    for member in &config.members {
        let holder = format!("node{}", member.id);
        let host = member.kafka.as_ref().unwrap_or(&member.client).host().to_string();
        let files = provide(authority, &Holder::Node(holder.clone(), Some(host)), must_renew)?;
        own = own.or((member.id == config.node).then_some(files));
        roles.push((authority.name_of(&holder), "node"));
    }
    let own = own.expect("a configuration has its own node among the members");
    let lacking = roles.iter().find(|(name, _)| config.security.roles.get(name) != Some(&RoleConfig::Node));
    if !is_accepted(config, &own) {
        print_error("note: the configuration names another authority; docs/security.md says how to change to this one");
    } else if let (Some((name, _)), true) = (lacking, config.security.is_enabled()) {
        print_error(&format!("note: {name} needs the role \"node\" in [security.roles] of every node"));
    }
    for (client, role) in CLIENTS {
        provide(authority, &Holder::Client(client.to_owned()), must_renew)?;
        roles.push((authority.name_of(client), role));
    }
    for user in config.kafka.users.keys() {
        if roles.iter().all(|(name, _)| name != user) {
            roles.push((user.clone(), "writer"));
        }
    }
    let [ca, certificate, key] =
        [&own.authorities[0], &own.certificate, &own.key].map(|path| toml_string(&path.to_string_lossy()));
    print_line(&format!(
        "# Add this to the configuration of node {}, and to those of the other nodes with their own files. Keep ca.key \
         elsewhere.\n[security]\nca = [{ca}]\ncertificate = {certificate}\nkey = {key}\n\n[security.roles]",
        config.node
    ));
    for (name, role) in roles {
        print_line(&format!("{} = \"{role}\"", toml_string(&name)));
    }
    Ok(())
}

/// Provides a certificate, and reports a renewal.
fn provide(authority: &Authority, holder: &Holder, must_renew: bool) -> Result<Credentials, CommandError> {
    let (files, provision) = authority.provide(holder, must_renew).map_err(CommandError::new)?;
    if let Provision::Renewed(why) = provision {
        let path = files.certificate.display();
        print_error(&format!("renewed {path}, because {why}. Copy it to its holder; a node then needs SIGHUP"));
    }
    Ok(files)
}

/// Returns false if the configured authorities are on this machine, and reject the certificate.
fn is_accepted(config: &Config, files: &Credentials) -> bool {
    let authorities = config.security.ca.clone();
    let can_tell = !authorities.is_empty() && authorities.iter().all(|path| path.exists());
    !can_tell || Credentials { authorities, ..files.clone() }.check().is_ok()
}

fn not_the_authority(directory: &Path) -> CommandError {
    CommandError(format!(
        "{} does not hold an authority of `security.ca`, so the nodes would reject the client; give the directory with their \
         ca.pem and ca.key",
        directory.display()
    ))
}
