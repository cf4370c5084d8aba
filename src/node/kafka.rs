//! Starts the gateway for Kafka clients, with the node's lanes and security.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;

use super::descriptors;
use super::error::StartError;
use super::listen::bind_tcp;
use super::roster::Roster;
use super::running::RunningNode;
use super::tls::credentials::SharedSecurity;
use crate::address::Address;
use crate::config::Config;
use crate::kafka::{AdmittedClient, Authenticator, Gateway, GatewayOptions};
use crate::os::affinity::avoid_cores;
use crate::ring::attach::AttachPoint;
use crate::types::NodeId;
use crate::watermark::table::WatermarkTable;

/// The default of Kafka's `group.initial.rebalance.delay.ms`.
const INITIAL_REBALANCE_DELAY_MS: u64 = 3000;

/// Binds the gateway's socket, if the node has a gateway.
pub(super) fn listen(config: &Config, running: Option<&RunningNode>) -> Result<Option<TcpListener>, StartError> {
    let Some(address) = config.kafka.listen else { return Ok(None) };
    bind_tcp(config, &address.into(), "Kafka clients", running).map(Some)
}

fn broker_addresses(config: &Config) -> BTreeMap<NodeId, Address> {
    config.members.iter().filter_map(|member| Some((member.node_id(), config.kafka_address(member)?))).collect()
}

pub(super) fn start(
    roster: &Arc<Roster>,
    listener: TcpListener,
    attach_point: &AttachPoint,
    watermarks: Option<Arc<WatermarkTable>>,
    security: Option<SharedSecurity>,
) -> Result<Gateway, StartError> {
    let (config, roster) = (&*roster.config(), Arc::clone(roster));
    let options = GatewayOptions {
        cluster: config.cluster.clone(),
        node: config.node_id(),
        brokers: Box::new(move || broker_addresses(&roster.config())),
        election_timeout: Duration::from_millis(config.raft.election_timeout_ms.into()),
        shards: config.first_reserved_shard().0..config.shards,
        topics: config.kafka.topics.clone(),
        auto_create_topics: config.kafka.auto_create_topics,
        default_partitions: config.kafka.default_partitions.unwrap_or(1),
        initial_rebalance_delay: Duration::from_millis(
            config.kafka.initial_rebalance_delay_ms.unwrap_or(INITIAL_REBALANCE_DELAY_MS),
        ),
        watermarks,
        authenticator: security.map(|security| Box::new(security) as _),
        descriptor_limit: descriptors::client_descriptor_limit(config),
        metrics: Arc::default(),
    };
    let cores = config.cpu.cores.clone();
    Gateway::start(options, listener, attach_point, move || avoid_cores(&cores)).map_err(StartError::Kafka)
}

impl Authenticator for SharedSecurity {
    fn tls(&self) -> Arc<rustls::ServerConfig> {
        Arc::clone(&self.get().kafka)
    }

    fn accepts_plain(&self) -> bool {
        self.get().accepts_plain
    }

    fn check_certificate(&self, chain: &[CertificateDer<'_>]) -> io::Result<AdmittedClient> {
        let rights = self.admit(chain, false)?;
        let (name, _) = self.get().role_of(chain.first(), false)?;
        Ok(AdmittedClient { name, access: rights.access, withdrawal: rights.withdrawal })
    }

    fn check_password(&self, user: &str, password: &str) -> Option<AdmittedClient> {
        let (access, withdrawal) = self.admit_user(user, password)?;
        Some(AdmittedClient { name: user.into(), access, withdrawal })
    }

    fn grants_group(&self, name: &str, group: &str) -> bool {
        self.get().grants_group(name, group)
    }

    fn reloads(&self) -> tokio::sync::watch::Receiver<()> {
        SharedSecurity::reloads(self)
    }
}
