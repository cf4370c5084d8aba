//! `PLIMSOLL_INSECURE`: the consent to plain text beyond loopback. The drop-in has no certificates.

use std::net::ToSocketAddrs as _;

use crate::config::Config;

const VARIABLE: &str = "PLIMSOLL_INSECURE";

/// Gives a node of the drop-in the consent of this process's environment. Fails if the node needs consent and lacks it.
pub(crate) fn apply(config: &mut Config) -> Result<(), String> {
    apply_value(config, &std::env::var_os(VARIABLE).unwrap_or_default().to_string_lossy())
}

fn apply_value(config: &mut Config, value: &str) -> Result<(), String> {
    config.security.insecure = match value.trim().to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => true,
        "" | "0" | "false" | "no" | "off" => false,
        _ => return Err(format!("{VARIABLE} is {value:?}; set it to 1 or 0")),
    };
    // The node checks again at its start, and reports a name that does not resolve.
    let mut addresses = config.own_member().and_then(|own| own.peer.to_socket_addrs().ok()).into_iter().flatten();
    match addresses.find(|address| config.security.check_port(*address, "peers").is_err()) {
        Some(address) => Err(format!(
            "this process would listen at {address} in plain text, open to everybody on that network; set {VARIABLE}=1 \
             if the network is isolated"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_beyond_loopback_needs_the_variable() {
        let mut config = Config::example(1, 3);
        assert_eq!(apply_value(&mut config, ""), Ok(()));
        config.members[0].peer = "10.1.0.1:27001".parse().unwrap();
        for refusing in ["", "0", "false"] {
            assert!(apply_value(&mut config, refusing).unwrap_err().contains("set PLIMSOLL_INSECURE=1"));
        }
        assert!(apply_value(&mut config, "maybe").unwrap_err().contains("set it to 1 or 0"));
        assert_eq!(apply_value(&mut config, "1"), Ok(()));
        assert!(config.security.insecure);
    }
}
