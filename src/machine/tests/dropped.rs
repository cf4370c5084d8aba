//! Other processes store states, and the log drops entries, in the middle of a copy's call.

use core::time::Duration;

use super::scripted_node::{ScriptedLog, open_copy};
use crate::machine::{KeyWrite, MachineError};
use crate::types::Index;
use crate::wire::client::Request;

fn put(value: &[u8]) -> Vec<u8> {
    KeyWrite { key: b"door", value: Some(value), expected: None }.encode()
}

fn log_with_command() -> ScriptedLog {
    let mut log = ScriptedLog::default();
    log.append_command(&put(b"open"));
    log
}

/// Returns whether the request reads the last entry.
fn reads_last(log: &ScriptedLog, request: &Request<'_>) -> bool {
    matches!(request, Request::Read { from, .. } if *from == log.last())
}

/// Regression: the search ended at the commit index of a lagging node, and `read` failed with `Missing`.
#[test]
fn state_is_found_on_a_node_that_lags() {
    // The node knows the marker, or not even that.
    for lags_at in [Index(2), Index(1)] {
        let mut copy = open_copy(log_with_command(), move |log, request| {
            if log.last() == Index(1) && reads_last(log, request) {
                log.replace_by_state();
                log.lags_at = Some(lags_at);
            }
        });
        assert_eq!(copy.read().unwrap().get(b"door"), Some(&b"open"[..]));
    }
}

/// Regression: a node passes over dropped parts without an error, and the search ended before the later state.
#[test]
fn state_is_found_although_earlier_states_are_dropped_while_they_are_read() {
    for replacements in 1..=4 {
        let mut log = log_with_command();
        log.replace_by_state();
        let mut left = replacements;
        let mut copy = open_copy(log, move |log, request| {
            if left > 0 && reads_last(log, request) {
                left -= 1;
                log.replace_by_state();
            }
        });
        assert_eq!(copy.read().unwrap().get(b"door"), Some(&b"open"[..]), "{replacements} replacements");
    }
}

#[test]
fn search_ends_in_a_growing_log_without_a_state() {
    let mut log = log_with_command();
    log.drop_entries();
    let mut copy = open_copy(log, |log, _| log.append_command(&put(b"shut")));
    let error = copy.read().unwrap_err();
    assert!(matches!(error, MachineError::Missing { applied: Index::ZERO, first: Index(2) }), "{error}");
}

/// Regression: a watcher failed with `Missing` before its first command, because its first state was out of date.
#[test]
fn new_watcher_begins_with_a_later_state_if_the_first_is_dropped() {
    let mut log = log_with_command();
    log.replace_by_state();
    log.append_command(&put(b"shut"));
    let shut = log.last();
    let mut copy = open_copy(log, move |log, request| {
        if log.last() == shut && reads_last(log, request) {
            log.replace_by_state();
            log.append_command(&put(b"locked"));
        }
    });
    let change = copy.apply_next(Duration::ZERO).unwrap().unwrap().1.unwrap();
    assert_eq!((change.before, change.after), (Some(b"shut".to_vec()), Some(b"locked".to_vec())));
}

/// Regression: `execute` failed with `Unknown`, although the log had a state and the command after it.
#[test]
fn command_is_answered_although_the_commands_before_it_are_dropped() {
    let mut copy = open_copy(log_with_command(), |log, request| {
        if matches!(request, Request::Submit(_)) {
            log.append_command(&put(b"shut"));
            log.replace_by_state();
        }
    });
    let change = copy.execute(&put(b"locked")).unwrap().unwrap();
    assert_eq!((change.before, change.after), (Some(b"shut".to_vec()), Some(b"locked".to_vec())));
}

#[test]
fn answer_is_unknown_if_the_command_itself_is_dropped() {
    let mut copy = open_copy(log_with_command(), |log, request| {
        if log.last() == Index(2) && reads_last(log, request) {
            log.replace_by_state();
        }
    });
    let error = copy.execute(&put(b"shut")).unwrap_err();
    assert!(matches!(error, MachineError::Unknown), "{error}");
    assert_eq!(copy.read().unwrap().get(b"door"), Some(&b"shut"[..]));
}

#[test]
fn watcher_of_an_empty_store_learns_that_it_misses_commands() {
    for begins_with_read in [false, true] {
        let (drop_commands, orders) = std::sync::mpsc::channel();
        let mut copy = open_copy(ScriptedLog::default(), move |log, _| {
            if orders.try_recv().is_ok() {
                log.append_command(&put(b"shut"));
                log.replace_by_state();
                log.append_command(&put(b"locked"));
            }
        });
        if begins_with_read {
            copy.read().unwrap();
        } else {
            assert!(copy.apply_next(Duration::ZERO).unwrap().is_none());
        }
        drop_commands.send(()).unwrap();
        let error = copy.apply_next(Duration::MAX).unwrap_err();
        assert!(matches!(error, MachineError::Missing { applied: Index::ZERO, .. }), "{error}");
    }
}

#[test]
fn watcher_learns_of_commands_that_other_calls_have_applied() {
    let mut copy = open_copy(log_with_command(), |_, _| {});
    let is_missing =
        |result, index| matches!(result, Err(MachineError::Missing { first, .. }) if first == Index(index));
    copy.execute(&put(b"shut")).unwrap();
    assert!(is_missing(copy.apply_next(Duration::ZERO), 1));

    // The watcher begins again with a read.
    copy.submit(&put(b"locked")).unwrap();
    copy.read().unwrap();
    let next = copy.submit(&put(b"open")).unwrap();
    assert_eq!(copy.apply_next(Duration::MAX).unwrap().unwrap().0, next);
    copy.read().unwrap();
    assert!(copy.apply_next(Duration::ZERO).unwrap().is_none(), "that read has applied nothing");

    let missed = copy.submit(&put(b"shut")).unwrap();
    copy.read().unwrap();
    assert!(is_missing(copy.apply_next(Duration::ZERO), missed.0));
}
