//! `plimsoll members list`: shows each node's role, and how far its logs are behind.

use std::collections::BTreeMap;

use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::types::{NodeId, NodeSet, ShardId};
use plimsoll::wire::client::ShardMembers;
use serde_json::json;

use super::ListArguments;

pub(super) fn run(arguments: &ListArguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let mut roles: BTreeMap<NodeId, BTreeMap<&str, u32>> = BTreeMap::new();
    let mut behind: BTreeMap<NodeId, Option<u64>> = BTreeMap::new();
    let mut unsettled = 0;
    let mut strangers = NodeSet::default();
    for shard in (0..client.shards()).map(ShardId) {
        let (leader, found) = client.members(shard, options.deadline)?;
        unsettled += u32::from(!found.is_settled);
        strangers = strangers.union(client.change_status(shard, options.deadline)?.strangers);
        let last = client.status(leader, shard, options.deadline)?.last.index.0;
        for node in found.all().iter() {
            *roles.entry(node).or_default().entry(role(&found, node)).or_default() += 1;
            let lag = behind.entry(node).or_insert(Some(0));
            // A node that does not answer is asked once.
            *lag = lag.and_then(|lag| {
                let status = client.status(node, shard, options.deadline).ok()?;
                Some(lag + last.saturating_sub(status.durable.0))
            });
        }
    }
    let address = |node: NodeId| client.known_members().iter().find(|(id, _)| *id == node).map(|(_, address)| address);
    if arguments.json {
        let rows = roles.iter().map(|(node, roles)| {
            let address = address(*node).map(ToString::to_string);
            let versions = client.versions(*node).map(
                |versions| json!({ "wire": [versions.wire_min, versions.wire_max], "log_format": versions.format_max }),
            );
            json!({
                "node": node.0,
                "client": address,
                "shards": roles,
                "entries_behind": behind[node],
                "versions": versions,
                "needs_replace": strangers.contains(*node),
            })
        });
        print_line(&json!({ "members": rows.collect::<Vec<_>>(), "changing_shards": unsettled }).to_string());
        return Ok(CommandResult::Passed);
    }
    let mut table = format!(
        "{:>6} {:<32} {:>15} {:>4} {:>3} {}",
        "node", "role", "entries behind", "wire", "log", "client address"
    );
    for (node, roles) in &roles {
        let of = |(role, count): (&&str, &u32)| match *count == client.shards() {
            true => (*role).to_owned(),
            false => format!("{role} of {count} shards"),
        };
        let roles = roles.iter().map(of).collect::<Vec<_>>().join(", ");
        let behind = behind[node].map_or("no answer".to_owned(), |entries| entries.to_string());
        let address = address(*node).map_or("not in this configuration".to_owned(), ToString::to_string);
        let newest = client.versions(*node).map(|versions| (versions.wire_max, versions.format_max));
        let (wire, log) = newest.map_or(Default::default(), |(wire, log)| (wire.to_string(), log.to_string()));
        table += &format!("\n{node:>6} {roles:<32} {behind:>15} {wire:>4} {log:>3} {address}");
    }
    if unsettled > 0 {
        table += &format!("\n{unsettled} shards are changing their members");
    }
    for node in strangers.iter() {
        table += &format!(
            "\nnode {node} has a new data directory and does not count until `plimsoll members replace {node}`"
        );
    }
    print_line(&table);
    Ok(CommandResult::Passed)
}

fn role(members: &ShardMembers, node: NodeId) -> &'static str {
    if members.voters.contains(node) {
        "voter"
    } else if members.target.contains(node) {
        "joining"
    } else if members.outgoing.contains(node) {
        "leaving"
    } else {
        "learner"
    }
}
