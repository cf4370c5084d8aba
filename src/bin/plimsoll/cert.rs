//! `plimsoll cert`: creates and renews the certificates of a cluster's nodes, operator and clients.

use std::path::{Path, PathBuf};

use clap::Args;
use plimsoll::config::{Config, RoleConfig};
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::node::authority::{Authority, Holder, Provision, Renewal};
use plimsoll::security::{Credentials, EXPIRY_NOTICE};

use crate::common::print_error;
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
    /// Renew the certificates with new keys. The former certificates stay valid
    #[arg(long)]
    new_key: bool,
    /// Withdraw all certificates of this client or node, as in node2, and give it a new key and certificate
    #[arg(long, value_name = "NAME", conflicts_with_all = ["client", "renew", "new_key"])]
    revoke: Option<String>,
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
    if arguments.revoke.is_some() && !directory.join("ca.pem").exists() {
        return Err(CommandError(format!("{} has no ca.pem; give the authority's directory", directory.display())));
    }
    let mut authority = Authority::open(&directory, &config.cluster).map_err(CommandError::new)?;
    if let Some(domain) = domain_of_roles(&config, &authority) {
        authority = authority.with_domain(domain);
    }
    let days = authority.time_left().as_secs() / 86_400;
    let expires = format!(
        "the authority {} has {days} days left. Run `plimsoll cert` with a new directory, and change to that authority as \
         docs/security.md says",
        directory.join("ca.pem").display()
    );
    if authority.time_left().is_zero() {
        return Err(CommandError(expires));
    }
    let renewal = match (arguments.new_key, arguments.renew) {
        (true, _) => Renewal::NewKey,
        (false, true) => Renewal::Always,
        (false, false) => Renewal::IfNeeded,
    };
    match (&arguments.revoke, &arguments.client) {
        (Some(name), _) => return withdraw(&authority, &config, &directory, name),
        (None, Some(client)) => provide_client(&authority, &config, client, renewal)?,
        (None, None) => provide_all(&authority, &config, renewal)?,
    }
    if authority.time_left() >= EXPIRY_NOTICE {
        return Ok(CommandResult::Passed);
    }
    print_error(&expires);
    // The warnings of the nodes would go on.
    Ok(if arguments.client.is_some() { CommandResult::Passed } else { CommandResult::Failed })
}

/// Returns the domain under which the roles know this node, unless they know it by the authority's own name. The roles
/// of a restored cluster keep the former cluster's names.
fn domain_of_roles<'a>(config: &'a Config, authority: &Authority) -> Option<&'a str> {
    let holder = format!("node{}", config.node);
    let mut nodes = config.security.roles.iter().filter(|(_, role)| **role == RoleConfig::Node).map(|(name, _)| name);
    if nodes.clone().any(|name| *name == authority.name_of(&holder)) {
        return None;
    }
    nodes.find_map(|name| name.strip_prefix(&holder)?.strip_prefix('.'))
}

fn withdraw(
    authority: &Authority,
    config: &Config,
    directory: &Path,
    name: &str,
) -> Result<CommandResult, CommandError> {
    let stem = name.strip_suffix(&authority.name_of("")).unwrap_or(name).to_owned();
    let ca = directory.join("ca.pem");
    let certificate = directory.join(format!("{stem}.pem"));
    if !certificate.exists() {
        return Err(CommandError(format!("{} does not exist; give the name of a certificate", certificate.display())));
    }
    let key = certificate.with_extension("key");
    let present = Credentials { authorities: vec![ca.clone()], certificate, key };
    if present.check().is_ok() && !is_accepted(config, &present) {
        print_error("note: the configuration names another authority, or has withdrawn this certificate before");
    }
    let holder = if is_node_name(&stem) { Holder::Node(stem, None) } else { Holder::Client(stem) };
    let files = authority.withdraw(&holder).map_err(CommandError::new)?;
    print_line(&format!(
        "withdrew all earlier certificates of {name}. They work until you finish these steps:\n\
         1. Copy {} and {} to their holder. A node then needs `plimsoll reload`.\n\
         2. Copy {} to every node, and run `plimsoll reload` there.",
        files.certificate.display(),
        files.key.display(),
        ca.display()
    ));
    if matches!(holder, Holder::Node(..)) {
        print_line(
            "3. Copy that file to every client, too, and restart the clients. They trust the leaked key until then.",
        );
    }
    if authority.lacks_authority_of(&config.security.ca) {
        print_error("note: the nodes trust another authority, too. Keep it in their files, or its clients are refused");
    }
    Ok(CommandResult::Passed)
}

fn is_node_name(name: &str) -> bool {
    name.strip_prefix("node").is_some_and(|id| id.parse::<u32>().is_ok())
}

fn provide_client(authority: &Authority, config: &Config, client: &str, renewal: Renewal) -> Result<(), CommandError> {
    if is_node_name(client) {
        return Err(CommandError(format!("the name {client:?} belongs to a node; choose another")));
    }
    let files = provide(authority, &Holder::Client(client.to_owned()), renewal)?;
    if !is_accepted(config, &files) {
        return Err(not_the_authority(files.certificate.parent().unwrap_or(Path::new("."))));
    }
    let name = authority.name_of(client);
    if config.security.roles.contains_key(&name) {
        print_line(&format!("# {name:?} has its role in [security.roles] already."));
        return Ok(());
    }
    let role = CLIENTS.iter().find(|(known, _)| *known == client).map_or("writer", |(_, role)| role);
    print_line("# Add this to [security.roles] of every node, and run `plimsoll reload` there:");
    print_line(&role_line(name, role));
    Ok(())
}

fn provide_all(authority: &Authority, config: &Config, renewal: Renewal) -> Result<(), CommandError> {
    let mut roles = Vec::new();
    let mut own = None;
    for member in &config.members {
        let holder = format!("node{}", member.id);
        let host = member.kafka.as_ref().unwrap_or(&member.client).host().to_string();
        let files = provide(authority, &Holder::Node(holder.clone(), Some(host)), renewal)?;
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
        provide(authority, &Holder::Client(client.to_owned()), renewal)?;
        roles.push((authority.name_of(client), role));
    }
    for user in config.kafka.users.keys() {
        if roles.iter().all(|(name, _)| name != user) {
            roles.push((user.clone(), "writer"));
        }
    }
    let [ca, certificate, key] =
        [&own.authorities[0], &own.certificate, &own.key].map(|path| toml::Value::from(&*path.to_string_lossy()));
    print_line(&format!(
        "# Add this to the configuration of node {}, and to those of the other nodes with their own files. Keep ca.key \
         elsewhere.\n[security]\nca = [{ca}]\ncertificate = {certificate}\nkey = {key}\nnode_name = {}\n\n[security.roles]",
        config.node,
        toml::Value::from(authority.node_name())
    ));
    for (name, role) in roles {
        print_line(&role_line(name, role));
    }
    Ok(())
}

/// Returns the line of `[security.roles]` that gives a name its role.
pub(crate) fn role_line(name: String, role: &str) -> String {
    toml::Table::from_iter([(name, role.into())]).to_string().trim_end().to_owned()
}

/// Provides a certificate, and reports a renewal.
fn provide(authority: &Authority, holder: &Holder, renewal: Renewal) -> Result<Credentials, CommandError> {
    let (files, provision) = authority.renew(holder, renewal).map_err(CommandError::new)?;
    if let Provision::Renewed(why) = provision {
        let path = files.certificate.display();
        print_error(&format!(
            "renewed {path}, because {why}. Copy it and its key to their holder; a node then needs `plimsoll reload`"
        ));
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
