//! Golden transcripts, one per rule: `tests/transcripts/*.txt` hold commands and, below each, what the cluster did.
//!
//! ```text
//! cluster N             starts N fresh nodes, 1 to N
//! boot ID 1,1,2 vote=3  restarts the node with entries of these terms on disk, in term 3
//! campaign ID           advances time to the node's election timeout; only this node ticks
//! tick ID [MS]          advances time; only this node ticks
//! run MS                advances time; all nodes tick, messages and writes finish
//! deliver A->B [N]      delivers the N oldest messages from A to B, or all
//! reorder A->B          delivers the newest message from A to B first
//! duplicate A->B        duplicates the oldest message from A to B
//! drop A->B             loses all messages in transit from A to B
//! cut A->B / heal       loses all later messages from A to B / ends all cuts
//! flush ID [N]          finishes the disk's N oldest writes, or all
//! durable ID INDEX@TERM reports an entry as durable, perhaps late
//! propose ID N [BYTES]  proposes N entries in one turn
//! read ID NAMES...      requests reads in one turn
//! read-later ID NAME    requests a read without ending the turn
//! transfer ID TO        transfers leadership to TO
//! step-down ID          ends the node's leadership
//! members ID 1,2,4      starts to change the voters
//! members ID            takes the next step of that change, if one is due
//! down ID PEER          reports to the node that its connection to PEER has closed
//! ended ID PEER         reports to the node that a lifeline of PEER was released
//! crash ID / start ID   ends / starts the process
//! stabilize             finishes all messages and writes; time stands still
//! status                prints the state of each node
//! lead ID               does campaign and stabilize; prints only the result
//! quietly COMMAND       prints only changes of role, term and leader, commits and results of reads
//! ```

use alloc::format;
use alloc::string::{String, ToString};
use core::time::Duration;
use std::vec::Vec;

use super::super::*;
use super::cluster::Cluster;
use crate::golden::{self, Scripted};
use crate::types::NodeSet;

/// The number of rules. Fewer files mean that the wrong directory was read.
const TRANSCRIPTS_MIN: usize = 40;

#[test]
fn transcripts_match_the_golden_files() {
    golden::check::<Cluster>("tests/transcripts", TRANSCRIPTS_MIN);
}

impl Scripted for Cluster {
    fn new() -> Cluster {
        Cluster::new(1, 1)
    }

    fn run(&mut self, line: &str) -> Result<Vec<String>, String> {
        self.trace = Some(Vec::new());
        let (quiet, command) = line.strip_prefix("quietly ").map_or((false, line), |command| (true, command));
        run(self, command)?;
        let mut trace = self.trace.take().unwrap_or_default();
        if quiet {
            let printed = [" is ", " commits ", " read "];
            trace.retain(|line| printed.iter().any(|word| line.contains(word)));
        }
        Ok(trace)
    }
}

fn run(cluster: &mut Cluster, line: &str) -> Result<(), String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let number = |at: usize| -> Result<u32, String> {
        words.get(at).and_then(|word| word.parse().ok()).ok_or(format!("word {at} is not a number"))
    };
    let link = || -> Result<(u32, u32), String> {
        let (from, to) = words.get(1).and_then(|link| link.split_once("->")).ok_or("no link A->B")?;
        Ok((from.parse().map_err(|_| "invalid sender")?, to.parse().map_err(|_| "invalid receiver")?))
    };
    match words[0] {
        "cluster" => {
            let voters = number(1)?;
            *cluster = Cluster::new(voters, 42);
            cluster.trace = Some(Vec::new());
            cluster.trace_line(format!("{voters} nodes"));
        }
        "boot" => boot(cluster, number(1)?, &words)?,
        "campaign" | "lead" | "tick" | "run" => pass_time(cluster, words[0], number(1)?, number(2).unwrap_or(0))?,
        "deliver" => deliver(cluster, link()?, if words.len() > 2 { number(2)? } else { u32::MAX }),
        "reorder" | "duplicate" | "drop" => reroute(cluster, words[0], link()?)?,
        "cut" => {
            cluster.cut.insert(link()?);
        }
        "heal" => cluster.cut.clear(),
        "flush" => flush(cluster, number(1)?, if words.len() > 2 { number(2)? } else { u32::MAX }),
        "durable" => {
            let (index, term) = words.get(2).and_then(|entry| entry.split_once('@')).ok_or("no INDEX@TERM")?;
            let index = Index(index.parse().map_err(|_| "invalid index")?);
            let entry = EntryId { term: Term(term.parse().map_err(|_| "invalid term")?), index };
            input(cluster, number(1)?, Input::DurableLog(Durable::pretend(entry)));
        }
        "propose" => propose(cluster, number(1)?, number(2)?, if words.len() > 3 { number(3)? } else { 100 }),
        "read-later" => cluster.read(number(1)?, number(2)?.into()),
        "read" => {
            let id = number(1)?;
            for at in 2..words.len() {
                cluster.read(id, number(at)?.into());
            }
            cluster.replicate(id);
        }
        "transfer" => input(cluster, number(1)?, Input::Transfer { to: NodeId(number(2)?) }),
        "step-down" => input(cluster, number(1)?, Input::StepDown),
        "members" => {
            let parse =
                |list: &&str| list.split(',').map(|id| Some(NodeId(id.parse().ok()?))).collect::<Option<NodeSet>>();
            let voters = words.get(2).map(|list| parse(list).ok_or("invalid voters")).transpose()?;
            let id = number(1)?;
            if !cluster.change_members(id, voters) {
                cluster.trace_line(format!("{id} has no step to take"));
            }
            cluster.replicate(id);
        }
        "down" => input(cluster, number(1)?, Input::PeerDown(NodeId(number(2)?))),
        "ended" => input(cluster, number(1)?, Input::PeerEnded(NodeId(number(2)?))),
        "crash" => cluster.crash(number(1)?),
        "start" => cluster.start(number(1)?),
        "stabilize" => cluster.stabilize(),
        "status" => status(cluster),
        other => return Err(format!("unknown command {other}")),
    }
    Ok(())
}

fn pass_time(cluster: &mut Cluster, how: &str, first: u32, millis: u32) -> Result<(), String> {
    match how {
        "tick" => {
            cluster.now = cluster.now.plus(Duration::from_millis(millis.into()));
            input(cluster, first, Input::Tick);
        }
        "run" => cluster.run_for(Duration::from_millis(first.into())),
        _ => {
            let wake = cluster.raft(first).ok_or("the node is down")?.next_wake();
            cluster.now = cluster.now.max(wake);
            input(cluster, first, Input::Tick);
        }
    }
    if how == "lead" {
        cluster.stabilize();
        let raft = cluster.raft(first).ok_or("the node is down")?;
        let line = format!("{first} is {:?} in term {}, commit {}", raft.role(), raft.term(), raft.commit());
        cluster.trace = Some(std::vec![line]);
    }
    Ok(())
}

fn input(cluster: &mut Cluster, id: u32, input: Input) {
    cluster.step(id, input);
    cluster.replicate(id);
}

fn flush(cluster: &mut Cluster, id: u32, times: u32) {
    for _ in 0..times {
        if !cluster.flush_one(id) {
            break;
        }
    }
    cluster.replicate(id);
}

fn boot(cluster: &mut Cluster, id: u32, words: &[&str]) -> Result<(), String> {
    let terms = words.get(2).ok_or("no terms")?;
    let terms: Result<Vec<u64>, _> = terms.split(',').filter(|term| *term != "-").map(str::parse).collect();
    let vote = words.get(3).and_then(|vote| vote.strip_prefix("vote=")).ok_or("no vote=TERM")?;
    cluster.boot(id, &terms.map_err(|_| "invalid terms")?, vote.parse().map_err(|_| "invalid vote")?);
    Ok(())
}

fn deliver(cluster: &mut Cluster, link: (u32, u32), mut times: u32) {
    // Only messages that are waiting now count; replies to them do not.
    let mut waiting = cluster.network.len();
    let mut at = 0;
    while at < waiting && times > 0 {
        if (cluster.network[at].from, cluster.network[at].to) != link {
            at += 1;
            continue;
        }
        let envelope = cluster.network.remove(at).unwrap();
        waiting -= 1;
        times -= 1;
        cluster.deliver(envelope);
    }
    cluster.replicate(link.1);
}

fn reroute(cluster: &mut Cluster, how: &str, link: (u32, u32)) -> Result<(), String> {
    let is_on_link = |at: &usize| (cluster.network[*at].from, cluster.network[*at].to) == link;
    let waiting: Vec<usize> = (0..cluster.network.len()).filter(is_on_link).collect();
    let (first, last) = (*waiting.first().ok_or("no message on this link")?, *waiting.last().unwrap());
    match how {
        "reorder" => {
            let envelope = cluster.network.remove(last).unwrap();
            cluster.deliver(envelope);
            cluster.replicate(link.1);
        }
        "duplicate" => {
            let envelope = cluster.network[first].clone();
            cluster.network.insert(first, envelope);
        }
        _ => {
            cluster.trace_line(format!("{} lost", waiting.len()));
            cluster.network.retain(|envelope| (envelope.from, envelope.to) != link);
        }
    }
    Ok(())
}

fn propose(cluster: &mut Cluster, id: u32, count: u32, bytes: u32) {
    for _ in 0..count {
        match cluster.propose(id, bytes as usize) {
            Ok(_) => {}
            Err(ProposeError::NotLeader { leader }) => cluster.trace_line(format!("rejected: leader {leader:?}")),
            Err(ProposeError::Transferring { to }) => cluster.trace_line(format!("rejected: transferring to {to}")),
        }
    }
    cluster.replicate(id);
}

fn status(cluster: &mut Cluster) {
    let mut lines = Vec::new();
    for (id, node) in &cluster.nodes {
        let terms: Vec<String> = node.log.iter().map(|item| item.term.to_string()).collect();
        let log = terms.join(",");
        let Some(raft) = &node.raft else {
            lines.push(format!("{id}: down, log {log}"));
            continue;
        };
        let leader = raft.leader().map_or_else(|| "nobody".into(), |leader| leader.to_string());
        let progress: Vec<String> = raft.progress().map(|(voter, at)| format!("{voter}:{at}")).collect();
        lines.push(format!(
            "{id}: {:?}, term {}, leader {leader}, commit {}, on disk {}, log {log}{}{}",
            raft.role(),
            raft.term(),
            raft.commit(),
            node.disk_log.len(),
            if progress.is_empty() { "" } else { ", progress " },
            progress.join(" ")
        ));
    }
    for line in lines {
        cluster.trace_line(line);
    }
}
