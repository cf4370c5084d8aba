//! Answers the requests of one client. Each kind of request has a function that returns its response.

mod cluster;
mod configs;
mod fetch;
mod fetch_session;
mod groups;
mod login;
mod metadata;
mod offsets;
mod produce;
mod resume;
mod roles;
mod topics;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::RequestHeader;
use kafka_protocol::protocol::StrBytes;
use tokio::sync::watch;
use tokio::time::timeout;

use self::fetch::PassedGaps;
use self::fetch_session::FetchSession;
use self::groups::MemberStanding;
use self::login::Login;
use self::metadata::Directions;
use self::produce::UnsettledBatches;
use self::resume::OffsetResets;
use super::broker::Broker;
use super::cluster::controller::TopicResult;
use super::codec::{KafkaRequest, RequestBody, encode_response};
use super::groups::Coordinator;
use super::store::catalog::TopicId;
use super::{AdmittedClient, KafkaResult};
use crate::types::Access;
use crate::wire::seal::Withdrawal;

/// Time in which the gateway reads the end of a connection that has arrived together with a request.
const CLOSE_DELAY: Duration = Duration::from_millis(500);

/// The frame of a response, which is empty if the client expects none. `None`: the request is given up, and no later
/// response may follow. An error closes the connection.
type ResponseFrame = Result<Option<Vec<u8>>, String>;

pub(super) type PendingResponse<'a> = Pin<Box<dyn Future<Output = ResponseFrame> + 'a>>;

/// How far the end of a connection has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectionPhase {
    Open,
    /// Requests are still carried out, but none waits for records or for a rebalance.
    Ending,
    /// No further request is read, either.
    Dismissed,
}

/// The state of one connection.
pub(super) struct KafkaSession<'a> {
    broker: &'a Broker,
    address: SocketAddr,
    login: RefCell<Login>,
    fetch: RefCell<FetchSession>,
    gaps: PassedGaps,
    resets: OffsetResets,
    standing: RefCell<MemberStanding>,
    unsettled: RefCell<UnsettledBatches>,
    phase: watch::Sender<ConnectionPhase>,
}

impl KafkaSession<'_> {
    /// Creates the state of a client with this access. `None`: the client needs a password.
    pub(super) fn new(broker: &Broker, address: SocketAddr, access: Option<Access>) -> KafkaSession<'_> {
        KafkaSession {
            broker,
            address,
            login: RefCell::new(Login::new(access)),
            fetch: RefCell::default(),
            gaps: PassedGaps::default(),
            resets: OffsetResets::default(),
            standing: RefCell::default(),
            unsettled: RefCell::default(),
            phase: watch::Sender::new(ConnectionPhase::Open),
        }
    }

    /// Enters a phase, unless the connection is beyond it.
    pub(super) fn enter(&self, phase: ConnectionPhase) {
        self.phase.send_modify(|present| *present = phase.max(*present));
    }

    pub(super) async fn await_phase(&self, phase: ConnectionPhase) {
        let _ = self.phase.subscribe().wait_for(|present| *present >= phase).await;
    }

    /// Gives the client the access of its certificate.
    pub(super) fn admit(&self, client: AdmittedClient) {
        self.login.borrow_mut().admit(client);
    }

    /// Waits until a reload withdraws the client's certificate or password, or changes its role.
    pub(super) async fn await_withdrawal(&self, mut reloads: watch::Receiver<()>) {
        while !self.login.borrow().withdrawals.iter().any(Withdrawal::is_declared) && reloads.changed().await.is_ok() {}
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.login.borrow().access.is_some()
    }

    /// Fails if the client has sent a wrong password.
    pub(super) fn check_login(&self) -> Result<(), String> {
        self.login.borrow().failure.clone().map_or(Ok(()), Err)
    }

    /// Begins a request. Produced batches are queued by then. All other work waits until the caller awaits the result.
    pub(super) async fn begin(&self, request: KafkaRequest) -> Result<PendingResponse<'_>, String> {
        use RequestBody::{
            ApiVersions, Fetch, JoinGroup, Produce, SaslAuthenticate, SaslHandshake, SyncGroup, UnknownApiVersions,
        };
        let KafkaRequest { header, body, .. } = request;
        let access = self.login.borrow().access.clone();
        let is_greeting = matches!(body, ApiVersions(_) | UnknownApiVersions | SaslHandshake(_) | SaslAuthenticate(_));
        if access.is_none() && !is_greeting {
            return Err("it has not authenticated; give it a certificate or a password".to_owned());
        }
        // No greeting depends on the access.
        let access = access.unwrap_or(Access::Read);
        if let Produce(request) = body {
            return Ok(Box::pin(produce::begin(self.broker, &self.unsettled, &access, header, request).await));
        }
        let may_wait = matches!(body, Fetch(_) | JoinGroup(_) | SyncGroup(_));
        Ok(Box::pin(async move {
            // The client may have given up long ago, and created the same name again through another node.
            if is_destructive(&body)
                && self.broker.cluster.has_stalled()
                && timeout(CLOSE_DELAY, self.await_phase(ConnectionPhase::Ending)).await.is_ok()
            {
                return Ok(None);
            }
            tokio::select! {
                biased;
                frame = self.answer(&header, body, &access) => frame,
                () = self.await_phase(ConnectionPhase::Ending), if may_wait => Ok(None),
            }
        }))
    }

    async fn answer(&self, header: &RequestHeader, body: RequestBody, access: &Access) -> ResponseFrame {
        let (broker, version, is_admin) = (self.broker, header.request_api_version, roles::is_admin(access));
        macro_rules! respond {
            ($response:expr) => {
                encode_response(header, &$response).map(Some)
            };
        }
        match body {
            RequestBody::Produce(_) => unreachable!("`begin` handles it"),
            RequestBody::InitProducerId(request) => respond!(produce::init_producer_id(broker, &request)),
            RequestBody::Fetch(request) => respond!(fetch::fetch(self, &request, version).await),
            RequestBody::ListOffsets(request) => respond!(offsets::list(self, request).await),
            RequestBody::OffsetCommit(request) => respond!(offsets::commit(self, request).await),
            RequestBody::OffsetFetch(request) => respond!(offsets::fetch(broker, request).await),
            RequestBody::OffsetDelete(request) => respond!(offsets::delete(broker, request, is_admin).await),
            RequestBody::ApiVersions(_request) => respond!(cluster::api_versions(true)),
            RequestBody::UnknownApiVersions => respond!(cluster::api_versions(false)),
            RequestBody::DescribeAcls(_request) => respond!(cluster::describe_acls()),
            RequestBody::DescribeLogDirs(_request) => respond!(cluster::describe_log_dirs()),
            RequestBody::Metadata(request) => {
                let response = self.direct(access, async |it| it.metadata(request, version).await).await;
                response.map_or(Ok(None), |response| respond!(response))
            }
            RequestBody::DescribeCluster(request) => {
                respond!(self.direct(access, async |it| it.describe_cluster(&request)).await)
            }
            RequestBody::FindCoordinator(request) => {
                respond!(self.direct(access, async |it| it.find_coordinator(&request)).await)
            }
            RequestBody::CreateTopics(request) => respond!(topics::create(broker, request, is_admin).await),
            RequestBody::CreatePartitions(request) => respond!(topics::grow(broker, request, is_admin).await),
            RequestBody::DeleteTopics(request) => respond!(topics::delete(broker, request, is_admin).await),
            RequestBody::DescribeConfigs(request) => respond!(configs::describe(broker, request).await),
            RequestBody::AlterConfigs(request) => respond!(configs::replace(broker, request, is_admin).await),
            RequestBody::IncrementalAlterConfigs(request) => respond!(configs::alter(broker, request, is_admin).await),
            RequestBody::JoinGroup(request) => {
                let group = request.group_id.to_string();
                let response = groups::join(self, header, request).await;
                self.standing.borrow_mut().note(&group, response.error_code);
                respond!(response)
            }
            RequestBody::SyncGroup(request) => respond!(groups::sync(self, request).await),
            RequestBody::Heartbeat(request) => respond!(groups::heartbeat(self, &request)),
            RequestBody::LeaveGroup(request) => respond!(groups::leave(self, request, version)),
            RequestBody::ListGroups(request) => respond!(groups::list(broker, &request).await),
            RequestBody::DescribeGroups(request) => respond!(groups::describe(self, request, access)),
            RequestBody::DeleteGroups(request) => respond!(groups::delete(broker, request, is_admin).await),
            RequestBody::ConsumerGroupHeartbeat(_request) => respond!(groups::refuse_new_protocol()),
            RequestBody::SaslHandshake(request) => {
                respond!(self.login.borrow_mut().handshake(broker, &request, version))
            }
            RequestBody::SaslAuthenticate(request) => respond!(self.login.borrow_mut().authenticate(broker, &request)),
        }
    }

    /// Returns whether the client may change the members and the offsets of a group.
    fn may_use_group(&self, group: &str) -> bool {
        let login = self.login.borrow();
        let authenticator = self.broker.options.authenticator.as_ref();
        login.access.as_ref().is_some_and(roles::is_admin)
            || authenticator.is_some_and(|it| it.grants_group(&login.name, group))
    }

    /// Returns the coordinator for a request that changes the members or the offsets of a group.
    fn coordinator_of(&self, group: &str) -> KafkaResult<Rc<Coordinator>> {
        if self.may_use_group(group) {
            return self.broker.coordinator();
        }
        let name = &self.login.borrow().name;
        let group = format!("{group:.128}");
        self.broker
            .warn(format_args!("Kafka client {name:?} may not use the group {group:?}; grant it in kafka.groups"));
        Err(ResponseError::GroupAuthorizationFailed)
    }

    /// Tells the client where to go. If this node is lost, the connection closes after the response.
    async fn direct<R>(&self, access: &Access, respond: impl AsyncFnOnce(&mut Directions<'_>) -> R) -> R {
        let mut directions = Directions::find(self.broker, access).await;
        let response = respond(&mut directions).await;
        if directions.is_lost {
            self.enter(ConnectionPhase::Dismissed);
        }
        response
    }
}

/// Returns whether a request may delete records or offsets, which it finds by name.
fn is_destructive(body: &RequestBody) -> bool {
    use RequestBody::{AlterConfigs, DeleteGroups, DeleteTopics, IncrementalAlterConfigs, OffsetDelete};
    matches!(body, DeleteTopics(_) | AlterConfigs(_) | IncrementalAlterConfigs(_) | DeleteGroups(_) | OffsetDelete(_))
}

/// Returns the code and the message of an error, or 0 and no message.
fn explained(result: &TopicResult) -> (i16, Option<StrBytes>) {
    result.as_ref().err().map_or((0, None), |(error, what)| (error.code(), Some(text(what))))
}

/// Converts an id to the type in messages, which `kafka-protocol` does not export.
fn uuid<T: TryFrom<Vec<u8>> + Default>(id: TopicId) -> T {
    id.to_vec().try_into().unwrap_or_default()
}

fn error_code<T>(result: &KafkaResult<T>) -> i16 {
    result.as_ref().err().map_or(0, |error| error.code())
}

fn text(value: impl ToString) -> StrBytes {
    StrBytes::from_string(value.to_string())
}
