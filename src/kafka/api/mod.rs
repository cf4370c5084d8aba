//! Answers the requests of one client. Each kind of request has a function that returns its response.

mod cluster;
mod fetch;
mod fetch_session;
mod groups;
mod login;
mod offsets;
mod produce;
mod topics;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::pin::Pin;

use kafka_protocol::messages::RequestHeader;
use kafka_protocol::protocol::StrBytes;

use self::fetch_session::FetchSession;
use self::login::Login;
use super::KafkaResult;
use super::broker::Broker;
use super::codec::{KafkaRequest, RequestBody, encode_response};
use crate::types::Access;

/// Returns the frame of a response, which is empty if the client expects none. An error closes the connection.
pub(super) type PendingResponse<'a> = Pin<Box<dyn Future<Output = Result<Vec<u8>, String>> + 'a>>;

/// The state of one connection.
pub(super) struct KafkaSession<'a> {
    broker: &'a Broker,
    address: SocketAddr,
    login: RefCell<Login>,
    fetch: RefCell<FetchSession>,
}

impl KafkaSession<'_> {
    /// Creates the state of a client with this access. `None`: the client needs a password.
    pub(super) fn new(broker: &Broker, address: SocketAddr, access: Option<Access>) -> KafkaSession<'_> {
        KafkaSession { broker, address, login: RefCell::new(Login::new(access)), fetch: RefCell::default() }
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.login.borrow().access.is_some()
    }

    /// Fails if the client has sent a wrong password.
    pub(super) fn check_login(&self) -> Result<(), String> {
        self.login.borrow().failure.clone().map_or(Ok(()), Err)
    }

    /// Begins a request. Produced batches are queued at once. All other work waits until the caller awaits the result.
    pub(super) fn begin(&self, request: KafkaRequest) -> Result<PendingResponse<'_>, String> {
        use RequestBody::{ApiVersions, Produce, SaslAuthenticate, SaslHandshake, UnknownApiVersions};
        let KafkaRequest { header, body, .. } = request;
        let access = self.login.borrow().access.clone();
        let is_greeting = matches!(body, ApiVersions(_) | UnknownApiVersions | SaslHandshake(_) | SaslAuthenticate(_));
        match (body, access) {
            (_, None) if !is_greeting => {
                Err("it has not authenticated; give it a certificate or a password".to_owned())
            }
            (Produce(request), Some(access)) => Ok(Box::pin(produce::produce(self.broker, &access, header, request))),
            (body, access) => {
                let is_admin = matches!(access, Some(Access::All | Access::Operate | Access::Write(None)));
                Ok(Box::pin(async move { self.answer(&header, body, is_admin).await }))
            }
        }
    }

    /// `is_admin`: the client may create topics and delete groups.
    async fn answer(&self, header: &RequestHeader, body: RequestBody, is_admin: bool) -> Result<Vec<u8>, String> {
        let (broker, version) = (self.broker, header.request_api_version);
        macro_rules! respond {
            ($response:expr) => {
                encode_response(header, &$response)
            };
        }
        match body {
            RequestBody::Produce(_) => unreachable!("`begin` handles it"),
            RequestBody::InitProducerId(request) => respond!(produce::init_producer_id(&request)),
            RequestBody::Fetch(request) => respond!(fetch::fetch(broker, &self.fetch, &request).await),
            RequestBody::ListOffsets(request) => respond!(offsets::list(broker, request).await),
            RequestBody::OffsetCommit(request) => respond!(offsets::commit(broker, request).await),
            RequestBody::OffsetFetch(request) => respond!(offsets::fetch(broker, request).await),
            RequestBody::ApiVersions(_request) => respond!(cluster::api_versions(true)),
            RequestBody::UnknownApiVersions => respond!(cluster::api_versions(false)),
            RequestBody::Metadata(request) => respond!(cluster::metadata(broker, request, version).await),
            RequestBody::DescribeCluster(_request) => respond!(cluster::describe(broker)),
            RequestBody::FindCoordinator(request) => respond!(cluster::find_coordinator(broker, &request)),
            RequestBody::CreateTopics(request) => respond!(topics::create(broker, request, is_admin).await),
            RequestBody::DescribeConfigs(request) => respond!(topics::describe_configs(broker, request)),
            RequestBody::JoinGroup(request) => respond!(groups::join(broker, header, self.address, request).await),
            RequestBody::SyncGroup(request) => respond!(groups::sync(broker, request).await),
            RequestBody::Heartbeat(request) => respond!(groups::heartbeat(broker, &request)),
            RequestBody::LeaveGroup(request) => respond!(groups::leave(broker, request, version)),
            RequestBody::ListGroups(request) => respond!(groups::list(broker, &request)),
            RequestBody::DescribeGroups(request) => respond!(groups::describe(broker, request)),
            RequestBody::DeleteGroups(request) => respond!(groups::delete(broker, request, is_admin).await),
            RequestBody::SaslHandshake(request) => {
                respond!(self.login.borrow_mut().handshake(broker, &request, version))
            }
            RequestBody::SaslAuthenticate(request) => respond!(self.login.borrow_mut().authenticate(broker, &request)),
        }
    }
}

fn error_code<T>(result: &KafkaResult<T>) -> i16 {
    result.as_ref().err().map_or(0, |error| error.code())
}

fn text(value: impl ToString) -> StrBytes {
    StrBytes::from_string(value.to_string())
}
