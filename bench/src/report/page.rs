//! A measurement as Markdown, as JSON and as curves.

use std::fmt::Write as _;

use plimsoll::node::Config;
use plimsoll::types::NodeId;
use serde_json::{Value, json};

use super::hardware::Hardware;
use super::series::Series;
use crate::plot::QUANTILES;
use crate::submitter::LoadShape;

pub(super) const PLOT_FILE: &str = "latency.svg";

/// The round trip between the leader and a follower, over the link that the nodes use.
pub(super) struct LinkFloor {
    pub(super) follower: NodeId,
    pub(super) mean_us: f64,
}

/// Everything that a report shows.
pub(super) struct Measurement {
    pub(super) hardware: Hardware,
    pub(super) settings: Vec<(&'static str, String)>,
    pub(super) shape: LoadShape,
    pub(super) seconds: f64,
    pub(super) leader: NodeId,
    pub(super) has_leader_changed: bool,
    /// From when a submit was due until the client knew its commit.
    pub(super) commit: Series,
    /// From the leader's append until the commit.
    pub(super) at_leader: Series,
    pub(super) pauses: Series,
    /// Durable writes beside the log of this machine. `None` for a raw device, which its node holds.
    pub(super) bare_write: Option<Series>,
    /// The writes of each node at a low rate.
    pub(super) disks: Vec<(NodeId, Series)>,
    pub(super) links: Vec<LinkFloor>,
    /// Requests from this machine to each node.
    pub(super) round_trips: Vec<(NodeId, Series)>,
}

/// Returns the settings that decide the latency.
pub(super) fn settings(config: &Config, voters: usize) -> Vec<(&'static str, String)> {
    let links: Vec<&str> = config.links.iter().map(|link| link.name()).collect();
    let pinned = if config.cpu.cores.is_empty() { "not pinned" } else { "pinned" };
    let idle = if config.cpu.busy_poll { "never block" } else { "block when idle" };
    let mut hosts: Vec<String> = config.members.iter().map(|member| member.peer.host().to_string()).collect();
    hosts.dedup();
    vec![
        ("Voters", format!("{voters}{}", if voters > 1 && hosts.len() == 1 { ", all on one machine" } else { "" })),
        ("Lanes", format!("{}, {pinned}, {idle}", config.lanes)),
        ("Links, by preference", links.join(", ")),
        ("Encryption", if config.security.is_enabled() { "yes" } else { "no" }.to_owned()),
        ("Log", if config.log.device.0.is_empty() { "files" } else { "raw device" }.to_owned()),
    ]
}

impl Measurement {
    pub(super) fn markdown(&self) -> String {
        let LoadShape { bytes, clients, rate, .. } = self.shape;
        let mut page = format!(
            "# Commit latency of Plimsoll\n\n\
             {} commits of {bytes} B in {:.0} s, to one shard over {clients} connections: {:.0} per second, of {} that \
             were due. A commit is durable on a majority of the voters. Its latency counts from when its submit was due, \
             so a stall counts for every submit that it delays. Measured by `plimsoll-bench report` {}{}.\n\n",
            self.commit.count,
            self.seconds,
            self.commits_per_s(),
            rate.unwrap_or(0),
            env!("CARGO_PKG_VERSION"),
            if cfg!(debug_assertions) { ", in a debug build" } else { "" },
        );
        if self.has_leader_changed {
            page += "**The leader changed during the measurement.**\n\n";
        }
        page += &table([
            ("Commit, at the client".to_owned(), &self.commit),
            (format!("Append to commit, at the leader (node {})", self.leader), &self.at_leader),
            ("Pauses of the client's machine".to_owned(), &self.pauses),
        ]);
        let _ = write!(
            page,
            "\nA dash stands for too few samples. Nodes time one entry at a time, and round up by at most an eighth.\n\n\
             ![Latency by percentile]({PLOT_FILE})\n\n\
             The plot shows the commit at the client and at the leader, and the floors of the median voter.\n\n"
        );
        page + &self.floors() + &self.setup()
    }

    fn floors(&self) -> String {
        let bare = self.bare_write.iter().map(|it| ("Durable write of 4 KiB, without Plimsoll".to_owned(), it));
        let disks = self.disks.iter().map(|(node, it)| (format!("Disk of node {node}"), it));
        let trips =
            self.round_trips.iter().map(|(node, it)| (format!("Round trip from the client to node {node}"), it));
        let mut text = format!(
            "## Floors\n\n\
             A commit needs the client's round trip to the leader, the link to a follower and back, and a durable write. \
             Each node has measured its disk at a low rate. A round trip is a request over TCP that needs no disk.\n\n{}",
            table(bare.chain(disks).chain(trips))
        );
        if !self.links.is_empty() {
            text += "\nThe link's round trip is the time until a follower's answer, less its write, at the same low rate.\n\n\
                     | Link | mean, us |\n|---|--:|\n";
        }
        for LinkFloor { follower, mean_us } in &self.links {
            let _ = writeln!(text, "| Node {} to node {follower} and back | {mean_us:.1} |", self.leader);
        }
        text
    }

    fn setup(&self) -> String {
        let mut text = "\n## Cluster\n\n| Setting | Value |\n|---|---|\n".to_owned();
        for (name, value) in &self.settings {
            let _ = writeln!(text, "| {name} | {value} |");
        }
        let machine = match self.hardware.node {
            Some(node) => {
                format!("The machine of node {node}, which also ran the client. No other machine was examined.")
            }
            None => "The client's machine. No node's machine was examined.".to_owned(),
        };
        let _ = write!(text, "\n## Hardware\n\n{machine}\n\n| Part | Model |\n|---|---|\n");
        for (part, description) in &self.hardware.parts {
            let _ = writeln!(text, "| {part} | {description} |");
        }
        if !self.hardware.findings.is_empty() {
            text += "\n| `plimsoll doctor` | Rating | Finding |\n|---|---|---|\n";
        }
        for (topic, rating, found) in &self.hardware.findings {
            let _ = writeln!(text, "| {topic} | {rating} | {found} |");
        }
        text
    }

    pub(super) fn json(&self) -> Value {
        let by_node = |all: &[(NodeId, Series)]| -> Value {
            all.iter().map(|(node, series)| (node.to_string(), series.json())).collect()
        };
        let Hardware { node, parts, findings } = &self.hardware;
        json!({
            "version": env!("CARGO_PKG_VERSION"),
            "rate": self.shape.rate, "bytes": self.shape.bytes, "clients": self.shape.clients, "seconds": self.seconds,
            "commits_per_s": self.commits_per_s(), "leader": self.leader.0, "leader_changed": self.has_leader_changed,
            "commit": self.commit.json(), "commit_at_leader": self.at_leader.json(), "pauses": self.pauses.json(),
            "floors": {
                "bare_write": self.bare_write.as_ref().map(Series::json),
                "disk": by_node(&self.disks),
                "round_trip": by_node(&self.round_trips),
                "link_mean_us": self.links.iter().map(|it| (it.follower.to_string(), it.mean_us)).collect::<Value>(),
            },
            "settings": self.settings,
            "hardware": { "node": node, "parts": parts, "doctor": findings },
        })
    }

    pub(super) fn curves(&self) -> Vec<(&'static str, Vec<f64>)> {
        let commits = [("client", Some(&self.commit)), ("leader", Some(&self.at_leader))];
        let floors = [("disk", median_node(&self.disks)), ("round trip", median_node(&self.round_trips))];
        commits.into_iter().chain(floors).filter_map(|(name, series)| Some((name, series?.curve.clone()))).collect()
    }

    fn commits_per_s(&self) -> f64 {
        (self.commit.count as f64 / self.seconds).round()
    }
}

/// Returns the series of the slowest node of the fastest majority.
fn median_node(nodes: &[(NodeId, Series)]) -> Option<&Series> {
    let mut sorted: Vec<&Series> = nodes.iter().map(|(_, series)| series).collect();
    sorted.sort_by(|a, b| a.median().total_cmp(&b.median()));
    sorted.get(sorted.len() / 2).copied()
}

fn table<'a>(rows: impl IntoIterator<Item = (String, &'a Series)>) -> String {
    let names = QUANTILES.map(|(name, _)| name).join(" | ");
    let mut table = format!("| us | {names} | samples |\n|---|{}\n", "--:|".repeat(QUANTILES.len() + 1));
    for (name, series) in rows {
        let figures = series.quantiles.map(|us| us.map_or("-".to_owned(), |us| format!("{us:.1}"))).join(" | ");
        let _ = writeln!(table, "| {name} | {figures} | {} |", series.count);
    }
    table
}
