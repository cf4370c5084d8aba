//! Requests about the members of consumer groups. [`crate::kafka::groups`] has their rules.

use std::collections::BTreeSet;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatResponse, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest,
    DescribeGroupsResponse, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
    LeaveGroupRequest, LeaveGroupResponse, ListGroupsRequest, ListGroupsResponse, RequestHeader, SyncGroupRequest,
    SyncGroupResponse,
};

use super::{KafkaSession, error_code, resume, roles, text};
use crate::kafka::broker::Broker;
use crate::kafka::groups::{JoinAnswer, JoinTerms, MemberClaim, subscription};
use crate::kafka::store::catalog::StoredMember;
use crate::types::Access;

/// The answers that the group member on one connection has received.
///
/// aiokafka commits its positions from outside the group when it learns that it is no member. After a restore, those
/// positions would skip new records. Only its connection distinguishes that commit from the commit of a tool.
#[derive(Default)]
pub(super) enum MemberStanding {
    #[default]
    Unheard,
    /// A group has known the member, so its positions are from this cluster.
    Known,
    /// The group with this name did not know the member when it arrived.
    Stranger(String),
}

impl MemberStanding {
    /// Notes the answer to a member's request.
    pub(super) fn note(&mut self, group: &str, error_code: i16) {
        match ResponseError::try_from_code(error_code) {
            None | Some(ResponseError::RebalanceInProgress) => *self = MemberStanding::Known,
            Some(ResponseError::UnknownMemberId) if !matches!(self, MemberStanding::Known) => {
                *self = MemberStanding::Stranger(group.to_owned());
            }
            Some(_) => {}
        }
    }

    /// Returns whether the client must join this group before it commits.
    pub(super) fn must_join(&self, group: &str) -> bool {
        matches!(self, MemberStanding::Stranger(name) if name == group)
    }
}

pub(super) async fn join(
    session: &KafkaSession<'_>,
    header: &RequestHeader,
    request: JoinGroupRequest,
) -> JoinGroupResponse {
    let session_timeout_ms = request.session_timeout_ms.max(0) as u32;
    // Copies do not keep the whole request in memory.
    let protocols = request.protocols.iter().map(|it| (it.name.to_string(), Bytes::copy_from_slice(&it.metadata)));
    let member = StoredMember {
        id: request.member_id.to_string(),
        instance: request.group_instance_id.as_deref().map(str::to_owned),
        client: format!("{:.128}", header.client_id.as_deref().unwrap_or_default()),
        host: format!("/{}", session.address.ip()),
        session_timeout_ms,
        rebalance_timeout_ms: request.rebalance_timeout_ms.try_into().unwrap_or(session_timeout_ms),
        protocols: protocols.collect(),
        assignment: Bytes::new(),
    };
    let terms = JoinTerms {
        protocol_type: &request.protocol_type,
        requires_id: header.request_api_version >= 4,
        initial_delay: session.broker.options.initial_rebalance_delay,
    };
    let joined = async {
        let group = &request.group_id;
        let coordinator = session.coordinator_of(group)?;
        resume::commit_missing_offsets(&coordinator, group, terms.protocol_type, &member).await?;
        coordinator.join(group, terms, member).await
    };
    let response = JoinGroupResponse::default();
    let ((id, group), has_assignments) = match joined.await {
        Ok(JoinAnswer::Joined(joined)) => (joined, false),
        Ok(JoinAnswer::Replaced(joined)) => (joined, true),
        Ok(JoinAnswer::IdRequired(id)) => {
            return response.with_error_code(ResponseError::MemberIdRequired.code()).with_member_id(text(id));
        }
        Err(error) => return response.with_error_code(error.code()).with_member_id(request.member_id),
    };
    let leader = &group.members[0].id;
    let members = group.members.iter().filter(|_| id == *leader).map(|member| {
        JoinGroupResponseMember::default()
            .with_member_id(text(&member.id))
            .with_group_instance_id(member.instance.as_ref().map(text))
            .with_metadata(subscription(member, &group.protocol).cloned().unwrap_or_default())
    });
    response
        .with_generation_id(group.generation)
        .with_protocol_type(Some(text(&group.protocol_type)))
        .with_protocol_name(Some(text(&group.protocol)))
        .with_leader(text(leader))
        // The leader of an earlier version computes assignments, which a stable group ignores.
        .with_skip_assignment(has_assignments && id == *leader && header.request_api_version >= 9)
        .with_member_id(text(&id))
        .with_members(members.collect())
}

pub(super) async fn sync(session: &KafkaSession<'_>, request: SyncGroupRequest) -> SyncGroupResponse {
    let claim = MemberClaim { id: &request.member_id, instance: request.group_instance_id.as_deref() };
    let assignments = request.assignments.iter().map(|it| (it.member_id.as_str(), &it.assignment[..])).collect();
    let coordinator = session.coordinator_of(&request.group_id);
    let synced = async { coordinator?.sync(&request.group_id, claim, request.generation_id, &assignments).await };
    let synced = synced.await;
    SyncGroupResponse::default().with_error_code(error_code(&synced)).with_assignment(synced.unwrap_or_default())
}

pub(super) fn heartbeat(session: &KafkaSession<'_>, request: &HeartbeatRequest) -> HeartbeatResponse {
    let claim = MemberClaim { id: &request.member_id, instance: request.group_instance_id.as_deref() };
    let result = session.coordinator_of(&request.group_id).and_then(|coordinator| {
        coordinator.with_group(&request.group_id, |group, now| group.heartbeat(claim, request.generation_id, now))
    });
    session.standing.borrow_mut().note(&request.group_id, error_code(&result));
    HeartbeatResponse::default().with_error_code(error_code(&result))
}

pub(super) fn leave(session: &KafkaSession<'_>, request: LeaveGroupRequest, version: i16) -> LeaveGroupResponse {
    let coordinator = session.coordinator_of(&request.group_id);
    let leave = |id: &str, instance: Option<&str>| {
        coordinator.clone()?.with_group(&request.group_id, |group, now| group.leave(MemberClaim { id, instance }, now))
    };
    if version < 3 {
        return LeaveGroupResponse::default().with_error_code(error_code(&leave(&request.member_id, None)));
    }
    let members = request.members.into_iter().map(|member| {
        MemberResponse::default()
            .with_error_code(error_code(&leave(&member.member_id, member.group_instance_id.as_deref())))
            .with_member_id(member.member_id)
            .with_group_instance_id(member.group_instance_id)
    });
    LeaveGroupResponse::default().with_error_code(error_code(&coordinator)).with_members(members.collect())
}

/// Answers a member of the protocol of KIP-848. librdkafka would wait in silence if the request were not announced.
pub(super) fn refuse_new_protocol() -> ConsumerGroupHeartbeatResponse {
    ConsumerGroupHeartbeatResponse::default()
        .with_error_code(ResponseError::UnsupportedVersion.code())
        .with_error_message(Some(text("Plimsoll does not support group.protocol=consumer; set it to classic")))
}

/// Lists the groups that this node coordinates. Clients ask every node.
pub(super) async fn list(broker: &Broker, request: &ListGroupsRequest) -> ListGroupsResponse {
    // Only a node that hears another coordinator may say that it has no groups.
    if !broker.cluster.catch_up().await {
        return ListGroupsResponse::default().with_error_code(ResponseError::CoordinatorLoadInProgress.code());
    }
    let Ok(coordinator) = broker.coordinator() else { return ListGroupsResponse::default() };
    let wanted: BTreeSet<String> = request.states_filter.iter().map(|state| state.to_lowercase()).collect();
    let groups = coordinator.names().into_iter().filter_map(|name| {
        let (state, group) = coordinator.describe(&name)?;
        let listed = ListedGroup::default().with_group_id(text(name).into()).with_group_state(text(state));
        let is_wanted = wanted.is_empty() || wanted.contains(&state.to_lowercase());
        is_wanted.then(|| listed.with_protocol_type(text(group.protocol_type)))
    });
    ListGroupsResponse::default().with_groups(groups.collect())
}

pub(super) fn describe(
    session: &KafkaSession<'_>,
    request: DescribeGroupsRequest,
    access: &Access,
) -> DescribeGroupsResponse {
    let groups = BTreeSet::from_iter(request.groups).into_iter().map(|name| {
        let operations = if request.include_authorized_operations {
            roles::group_operations(access, session.may_use_group(&name))
        } else {
            roles::NOT_REQUESTED
        };
        let found = session.broker.coordinator().map(|coordinator| coordinator.describe(&name));
        let described = DescribedGroup::default().with_group_id(name).with_error_code(error_code(&found));
        let described = described.with_authorized_operations(operations);
        let Ok(Some((state, group))) = found else { return described.with_group_state(text("Dead")) };
        let members = group.members.iter().map(|member| {
            DescribedGroupMember::default()
                .with_member_id(text(&member.id))
                .with_group_instance_id(member.instance.as_ref().map(text))
                .with_client_id(text(&member.client))
                .with_client_host(text(&member.host))
                .with_member_metadata(subscription(member, &group.protocol).cloned().unwrap_or_default())
                .with_member_assignment(member.assignment.clone())
        });
        described
            .with_group_state(text(state))
            .with_protocol_type(text(&group.protocol_type))
            .with_protocol_data(text(&group.protocol))
            .with_members(members.collect())
    });
    DescribeGroupsResponse::default().with_groups(groups.collect())
}

pub(super) async fn delete(broker: &Broker, request: DeleteGroupsRequest, is_admin: bool) -> DeleteGroupsResponse {
    let mut response = DeleteGroupsResponse::default();
    for name in request.groups_names {
        let coordinator = if is_admin { broker.coordinator() } else { Err(ResponseError::GroupAuthorizationFailed) };
        let deleted = async { coordinator?.delete(&name).await }.await;
        response
            .results
            .push(DeletableGroupResult::default().with_group_id(name).with_error_code(error_code(&deleted)));
    }
    response
}
