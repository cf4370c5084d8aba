//! The configuration of a client: the cluster's name, addresses of nodes, and a certificate.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::reader::toml;
use super::{Config, ConfigError, in_file, invalid, read};
use crate::client::ClientOptions;
use crate::os::text_file::resolve_path;
use crate::security::Credentials;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientFile {
    cluster: String,
    members: Vec<String>,
    security: Option<ClientSecurity>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientSecurity {
    ca: Vec<PathBuf>,
    certificate: PathBuf,
    key: PathBuf,
    node_name: Option<String>,
}

/// Reads the options of a client, from a client's file or from a node's. A client's file has the key `members`.
pub fn load_client(path: &Path) -> Result<ClientOptions, ConfigError> {
    let (directory, text) = read(path)?;
    parse(&directory, &text).map_err(in_file(path))
}

fn parse(directory: &Path, text: &str) -> Result<ClientOptions, ConfigError> {
    let table = toml::parse(text).map_err(|what| invalid("", what))?;
    let keys = table.get_ref();
    let has_node_keys = keys.keys().any(|key| !["cluster", "security"].contains(&&**key.get_ref()));
    let lacks_only_members = keys.contains_key("cluster") && !has_node_keys;
    if keys.contains_key("node") || !(keys.contains_key("members") || lacks_only_members) {
        return Ok(Config::from_toml_in(directory, text)?.client_options());
    }
    let file: ClientFile = toml::convert(text, table).map_err(|what| invalid("", what))?;
    let mut options =
        ClientOptions::for_cluster(&file.cluster, &file.members).map_err(|what| invalid("members:", what))?;
    if let Some(ClientSecurity { ca, certificate, key, node_name }) = file.security {
        options.node_name = node_name;
        let resolve = |path: &PathBuf| resolve_path(directory, path).map_err(|what| invalid("a path", what));
        let authorities = ca.iter().map(resolve).collect::<Result<_, _>>()?;
        options.credentials =
            Some(Credentials { authorities, certificate: resolve(&certificate)?, key: resolve(&key)? });
    }
    Ok(options)
}
