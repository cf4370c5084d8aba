//! Checks linearizability (Herlihy and Wing 1990): whether the results of all clients could come from one log, and one
//! register per key. Each operation must take effect at a single moment between its call and its return.
//!
//! Every written value is unique, so sorting is enough: Gibbons and Korach, "Testing Shared Memories" (1997).

use std::collections::BTreeMap;

use super::clients::KEYS;
use super::oracle::{Oracle, ReportedOutcome};
use crate::log::record::{FLAG_BUNDLE, FLAG_MORE, RecordKind};
use crate::types::{Index, ShardId};

/// An operation on the log, with its index and the times of call and return.
#[derive(Clone, Copy, Debug)]
struct LogOperation {
    call_ns: u64,
    return_ns: u64,
    index: u64,
    /// Whether it appended the entry at `index`. Otherwise it read up to there.
    append: bool,
}

/// Checks all shards, as logs and as registers. Returns the first violation.
pub(super) fn check(oracle: &Oracle) -> Result<(), String> {
    for shard in (0..oracle.plain_shards).map(ShardId) {
        check_log(shard, &mut log_operations(oracle, shard))?;
        for key in 0..KEYS {
            check_register(&register_operations(oracle, shard, key))
                .map_err(|why| format!("shard {shard}, key {key}: {why}"))?;
        }
    }
    Ok(())
}

fn log_operations(oracle: &Oracle, shard: ShardId) -> Vec<LogOperation> {
    let submits = oracle.submits.iter().flatten().filter(|submit| submit.shard == shard);
    let appends = submits.filter_map(|submit| {
        // A client without a certain outcome may have returned before the record committed.
        let known = matches!(submit.reported, Some(ReportedOutcome::Committed(_)));
        let return_ns = submit.return_ns.filter(|_| known).unwrap_or(u64::MAX);
        Some(LogOperation { call_ns: submit.call_ns, return_ns, index: submit.committed?.0, append: true })
    });
    let reads = oracle.index_reads.iter().filter(|read| read.shard == shard);
    let reads = reads.map(|read| LogOperation {
        call_ns: read.call_ns,
        return_ns: read.return_ns,
        index: read.index.0,
        append: false,
    });
    appends.chain(reads).collect()
}

/// Checks that each operation sees all those that had returned before its call.
fn check_log(shard: ShardId, operations: &mut [LogOperation]) -> Result<(), String> {
    operations.sort_by_key(|operation| operation.call_ns);
    let mut returned: Vec<LogOperation> = operations.to_vec();
    returned.sort_by_key(|operation| operation.return_ns);
    let mut returned = returned.into_iter().peekable();
    let mut highest = 0;
    for operation in operations.iter() {
        while let Some(before) = returned.next_if(|before| before.return_ns < operation.call_ns) {
            highest = highest.max(before.index);
        }
        let least = if operation.append { highest + 1 } else { highest };
        if operation.index < least {
            return Err(format!("shard {shard}: {operation:?}, but {highest} was known before its call"));
        }
    }
    Ok(())
}

/// An operation on a register. The index of a write is its value, and 0 is the initial one.
#[derive(Clone, Copy, Debug)]
struct RegisterOperation {
    call_ns: u64,
    return_ns: u64,
    value: u64,
    write: bool,
}

fn register_operations(oracle: &Oracle, shard: ShardId, key: u64) -> Vec<RegisterOperation> {
    // The register's values in log order.
    let written: Vec<u64> = oracle.shards[shard.0 as usize]
        .iter()
        .filter_map(|(id, entry)| {
            let content = entry.content?;
            let whole = content.kind == RecordKind::Data as u8 && content.flags & (FLAG_MORE | FLAG_BUNDLE) == 0;
            let submit = whole.then(|| &oracle.submits[content.session as usize - 1][content.serial as usize])?;
            (submit.key == key).then_some(id.index.0)
        })
        .collect();
    let submits = oracle.submits.iter().flatten().filter(|submit| submit.shard == shard && submit.key == key);
    let writes = submits.filter_map(|submit| {
        let known = matches!(submit.reported, Some(ReportedOutcome::Committed(_)));
        let return_ns = submit.return_ns.filter(|_| known).unwrap_or(u64::MAX);
        Some(RegisterOperation { call_ns: submit.call_ns, return_ns, value: submit.committed?.0, write: true })
    });
    let reads = oracle.index_reads.iter().filter(|read| read.shard == shard && read.key == key);
    let reads = reads.map(|read| {
        let Index(index) = read.index;
        let at = written.partition_point(|&value| value <= index);
        let value = at.checked_sub(1).map_or(0, |at| written[at]);
        RegisterOperation { call_ns: read.call_ns, return_ns: read.return_ns, value, write: false }
    });
    writes.chain(reads).collect()
}

/// Checks the zones of Gibbons and Korach. A zone is the time from the first return to the last call of all operations
/// on one value. If it runs forward, the register holds the value throughout. Otherwise one moment is enough.
fn check_register(accesses: &[RegisterOperation]) -> Result<(), String> {
    // The initial value counts as a write of 0 before all others.
    let mut zones: BTreeMap<u64, (u64, u64)> = BTreeMap::from([(0, (0, 0))]);
    let mut calls: BTreeMap<u64, u64> = BTreeMap::from([(0, 0)]);
    for access in accesses {
        if access.write {
            calls.insert(access.value, access.call_ns);
        }
        let zone = zones.entry(access.value).or_insert((u64::MAX, 0));
        *zone = (zone.0.min(access.return_ns), zone.1.max(access.call_ns));
    }
    for access in accesses {
        match calls.get(&access.value) {
            Some(&call_ns) if access.return_ns >= call_ns => {}
            _ => return Err(format!("{access:?} returns before its value was written")),
        }
    }
    let (mut forward, backward): (Vec<_>, Vec<_>) = zones.into_values().partition(|(first, last)| first < last);
    forward.sort_unstable();
    if let Some(pair) = forward.windows(2).find(|pair| pair[1].0 < pair[0].1) {
        return Err(format!("the register holds two values at once: {pair:?}"));
    }
    for (first_return, last_call) in backward {
        let at = forward.partition_point(|&(first, _)| first < last_call);
        if let Some(held) = at.checked_sub(1).map(|at| forward[at])
            && held.0 < last_call
            && first_return < held.1
        {
            return Err(format!(
                "the register holds a value from {last_call} to {first_return}, while it holds another one: {held:?}"
            ));
        }
    }
    Ok(())
}

/// The history as JSON lines for other checkers, with one register per key.
pub(super) fn json_lines(oracle: &Oracle) -> Vec<String> {
    let mut lines = Vec::new();
    for (client, submits) in oracle.submits.iter().enumerate() {
        for (serial, submit) in submits.iter().enumerate() {
            let outcome = match submit.reported {
                Some(ReportedOutcome::Committed(_)) => "ok",
                Some(ReportedOutcome::Rejected) => "failed",
                Some(ReportedOutcome::AcceptedWeakly(_) | ReportedOutcome::Unknown) | None => "unknown",
            };
            let return_ns =
                submit.return_ns.filter(|_| outcome != "unknown").map_or("null".into(), |at| at.to_string());
            let (shard, key, call_ns) = (submit.shard, submit.key, submit.call_ns);
            lines.push(format!(
                r#"{{"client":{client},"op":"write","key":"{shard}/{key}","value":"{client}/{serial}","call_ns":{call_ns},"return_ns":{return_ns},"outcome":"{outcome}"}}"#
            ));
        }
    }
    for read in &oracle.index_reads {
        let book = oracle.shards[read.shard.0 as usize].between(Index::ZERO, read.index);
        let value = book.rev().find_map(|(_, entry)| {
            let content =
                entry.content.filter(|content| content.kind == RecordKind::Data as u8 && content.flags == 0)?;
            let client = content.session as usize - 1;
            (oracle.submits[client][content.serial as usize].key == read.key)
                .then(|| format!(r#""{client}/{}""#, content.serial))
        });
        let value = value.unwrap_or_else(|| "null".to_owned());
        let (client, shard, key) = (read.client, read.shard, read.key);
        let (call_ns, return_ns) = (read.call_ns, read.return_ns);
        lines.push(format!(
            r#"{{"client":{client},"op":"read","key":"{shard}/{key}","value":{value},"call_ns":{call_ns},"return_ns":{return_ns},"outcome":"ok"}}"#
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(call_ns: u64, return_ns: u64, value: u64, write: bool) -> RegisterOperation {
        RegisterOperation { call_ns, return_ns, value, write }
    }

    #[test]
    fn register_check_finds_violations() {
        let good = [access(1, 5, 1, true), access(2, 9, 2, true), access(6, 8, 2, false), access(10, 11, 2, false)];
        assert_eq!(check_register(&good), Ok(()));
        // A read returns a value that was overwritten before its call.
        let stale = [access(1, 2, 1, true), access(3, 4, 2, true), access(5, 6, 1, false)];
        assert!(check_register(&stale).is_err());
        // A read returns the initial value after a write.
        assert!(check_register(&[access(1, 2, 1, true), access(3, 4, 0, false)]).is_err());
        // The value changes back.
        let flips = [
            access(1, 20, 1, true),
            access(1, 20, 2, true),
            access(3, 4, 1, false),
            access(5, 6, 2, false),
            access(7, 8, 1, false),
        ];
        assert!(check_register(&flips).is_err());
        // A read returns a value that is written later.
        assert!(check_register(&[access(5, 6, 1, true), access(1, 2, 1, false)]).is_err());
        // A pending write may or may not have taken effect.
        let pending = [access(1, u64::MAX, 1, true), access(2, 3, 0, false), access(4, 5, 1, false)];
        assert_eq!(check_register(&pending), Ok(()));
    }
}
