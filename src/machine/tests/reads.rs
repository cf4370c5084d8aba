//! The node from which a copy reads.

use std::sync::mpsc::channel;

use super::scripted_node::{ScriptedLog, open_copy_among};
use crate::machine::KeyWrite;
use crate::types::NodeId;
use crate::wire::client::Request;

#[test]
fn copy_reads_its_command_from_the_leader() {
    for leader in [1, 2, 3] {
        let (note, readers) = channel();
        let mut copy = open_copy_among(3, NodeId(leader), ScriptedLog::default(), move |log, request| {
            if matches!(request, Request::Read { .. }) {
                note.send(log.asked).unwrap();
            }
        });
        copy.execute(&KeyWrite { key: b"key", value: Some(b""), expected: None }.encode()).unwrap();
        assert_eq!(readers.try_iter().last(), Some(leader));
    }
}
