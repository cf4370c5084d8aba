//! The steps of an upgrade, for a node that has last run an earlier release. The changelog has the same steps.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use super::Report;
use crate::client::overview::Overview;
use crate::client::{Client, ClientError, ClientOptions, UPGRADE_FIRST};
use crate::config::{AdminAccess, Config, RoleConfig};
use crate::node::trial::{EXPIRED_HOLD, awaits_upgrade};
use crate::types::{ClusterLevel, Purpose, ShardId};

pub(super) const TOPIC: &str = "upgrade";

const LAST: ClusterLevel = ClusterLevel::Last;

/// Time limit for the answers of the running nodes.
const DEADLINE: Duration = Duration::from_secs(3);

pub(super) fn examine(config: &Config, report: &mut Report) {
    for warning in &config.warnings {
        report.suboptimal("configuration", warning, "correct the file");
    }
    if !awaits_upgrade(&config.data_dir) {
        return;
    }
    access(config, report);
    way_back(config, report);
    super::kafka::examine(config, report);
    if config.engine.streams {
        report.suboptimal(
            TOPIC,
            format!("the node refuses an engine with a library before {LAST}, and one of {LAST} keeps the old level"),
            "rebuild an older engine before the restart; afterwards, restart each engine with the new library",
        );
    }
    cluster(config, report);
    report.suboptimal(
        TOPIC,
        "this check cannot see programs and scripts, such as those that create a cluster or save its positions",
        format!("compare them with the upgrade steps of {} in the changelog", ClusterLevel::Own),
    );
}

/// Names the access that earlier releases have left open. The checks of the start report plain text beyond loopback.
fn access(config: &Config, report: &mut Report) {
    let security = &config.security;
    let exposed = config.admin.listen.filter(|address| !address.ip().to_canonical().is_loopback());
    if let Some(address) = exposed.filter(|_| security.is_enabled() && config.admin.access != AdminAccess::Certificate)
    {
        report.suboptimal(
            TOPIC,
            format!("everybody who reaches {address} reads the page and the metrics"),
            "give monitors and load balancers a certificate, and then remove admin.access",
        );
    }
    if security.roles.values().any(|role| *role == RoleConfig::Operator) {
        report.suboptimal(
            TOPIC,
            "an earlier `config init` has put operator.key, which can remove members, into the folder for clients",
            "delete operator.key from each copy of that folder that a user or a program has",
        );
    }
    let store = config.checkpoints();
    if store.metadata().is_ok_and(|found| found.mode() & 0o007 != 0) {
        let allowed = if config.engine.socket.is_some() { "in the node's group" } else { "as the node's user" };
        report.suboptimal(
            TOPIC,
            format!("{} is open to other users, and the node closes it at its start", store.display()),
            format!("run each program that reads the checkpoints {allowed}"),
        );
    }
}

fn way_back(config: &Config, report: &mut Report) {
    if config.data_dir.join(EXPIRED_HOLD).exists() {
        report.suboptimal(
            TOPIC,
            format!("the hold for a release before {LAST} ends with the restart"),
            format!("run `plimsoll way-back hold {LAST}` if a downgrade must stay possible"),
        );
    }
    if !config.security.is_enabled() && !config.security.required {
        report.suboptimal(
            TOPIC,
            format!("release {LAST} refuses a file with security.required = false and no certificate"),
            "write security.insecure = true instead, which both releases accept",
        );
    }
}

/// Checks the running nodes, which the restarted node must join.
fn cluster(config: &Config, report: &mut Report) {
    let options = config.client_options();
    let ask_in_plain = || ask(ClientOptions { credentials: None, ..options.clone() });
    match ask(options.clone()) {
        Ok(overview) => {
            judge(config, &overview, report);
            owners(config, &overview, report);
        }
        Err(_) if options.credentials.is_some() && config.members.len() > 1 && ask_in_plain().is_ok() => {
            report.unmet.push(
                "the running nodes have no certificates, so this node would refuse them; set security.required = false \
                 until all nodes have theirs"
                    .to_owned(),
            );
        }
        Err(error) => report_silence(&error, report),
    }
}

fn ask(options: ClientOptions) -> Result<Overview, ClientError> {
    let mut client = Client::connect(ClientOptions { deadline: DEADLINE, ..options })?;
    let shards = 0..client.shards();
    Ok(Overview::collect(&mut client, shards, DEADLINE))
}

fn report_silence(error: &ClientError, report: &mut Report) {
    let error = error.to_string();
    if error.contains(UPGRADE_FIRST) {
        return report.unmet.push(format!("this release refuses a running node: {error}"));
    }
    let advice = format!("check that each node runs {LAST} or later, and reports neither recovering nor no_journal");
    report.missing(TOPIC, format!("not every node was checked: {error}"), advice);
}

fn judge(config: &Config, overview: &Overview, report: &mut Report) {
    for node in &overview.nodes {
        if let Some(error) = node.shards.iter().find_map(|(_, status)| status.as_ref().err()) {
            report_silence(error, report);
        }
    }
    let earlier = overview.way_back().earlier_nodes;
    for (problem, node, line) in overview.problems_by_node() {
        let is_earlier = node.is_none_or(|node| earlier.contains(node));
        match problem.name {
            "recovering" | "no_journal" if is_earlier => {
                report.unmet.push(format!("correct this on release {LAST} first: {line}"));
            }
            "possible_loss" => report.missing(TOPIC, line, "check the loss before the restart; it is now an outage"),
            _ => {}
        }
    }
    if config.engine.streams && overview.engines().is_empty() && !has_purpose(overview, 0, Purpose::Stream) {
        report.suboptimal(
            TOPIC,
            "the cluster has engine.streams and no engine, so it will report the outage no_engine",
            "start an engine, or check the nodes with /health/live and `plimsoll wait`",
        );
    }
}

/// Names the shards in which a second kind of program may write.
fn owners(config: &Config, overview: &Overview, report: &mut Report) {
    if config.engine.streams {
        report.suboptimal(
            TOPIC,
            "an engine's shards refuse plain records, and its checkpoints stop freeing them once the upgrade has ended",
            "give plain records a shard of their own, and release them yourself",
        );
    }
    let shards_of = |purpose| {
        let shards = (0..config.shards).filter(|shard| has_purpose(overview, *shard, purpose));
        Vec::from_iter(shards.map(|shard| shard.to_string()))
    };
    if !shards_of(Purpose::Open).is_empty() {
        report.suboptimal(
            TOPIC,
            "`plimsoll release` refuses the records of a shard that `plimsoll charter` shows as open",
            "add --force where they are plain records. After the upgrade, run one command of each state machine with \
             this release, so that it owns its shard",
        );
    }
    let machines = shards_of(Purpose::Machine);
    if !machines.is_empty() {
        report.suboptimal(
            TOPIC,
            format!("a release no longer frees these shards of state machines: {}", machines.join(", ")),
            "let each machine store its state, and give other programs shards of their own",
        );
    }
}

fn has_purpose(overview: &Overview, shard: u32, purpose: Purpose) -> bool {
    overview.charter(ShardId(shard)).is_some_and(|charter| charter.purpose == purpose)
}
