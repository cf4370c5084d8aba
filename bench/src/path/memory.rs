//! Datagrams through memory, with one copy: a DPDK port without its driver and its headers.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use plimsoll::io::Full;
use plimsoll::link::datagram::{Carrier, CarrierEvent};
use plimsoll::types::{NodeId, Time};

use super::rack::NODES;

const DATAGRAM_BYTES_MAX: usize = 1472;
const WINDOW: usize = 256;

/// The datagrams in transit between all nodes.
#[derive(Default)]
pub(super) struct Switch {
    /// The datagrams to each node, with their senders.
    queues: [VecDeque<(NodeId, Vec<u8>)>; NODES.len()],
    spare_buffers: Vec<Vec<u8>>,
}

pub(super) struct MemoryCarrier {
    pub(super) node: NodeId,
    pub(super) switch: Rc<RefCell<Switch>>,
}

impl Switch {
    fn queue(&mut self, node: NodeId) -> &mut VecDeque<(NodeId, Vec<u8>)> {
        &mut self.queues[node.0 as usize - 1]
    }
}

impl Carrier for MemoryCarrier {
    type Address = NodeId;

    const RELIABLE: bool = false;

    fn datagram_bytes_max(&self) -> usize {
        DATAGRAM_BYTES_MAX
    }

    fn window(&self) -> usize {
        WINDOW
    }

    fn poll(&mut self, _: Time, sink: &mut impl FnMut(CarrierEvent<'_, NodeId>)) -> usize {
        let mut switch = self.switch.borrow_mut();
        let count = switch.queue(self.node).len();
        while let Some((from, bytes)) = switch.queue(self.node).pop_front() {
            sink(CarrierEvent::Datagram { from, bytes: &bytes });
            switch.spare_buffers.push(bytes);
        }
        count
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        let mut switch = self.switch.borrow_mut();
        let mut bytes = switch.spare_buffers.pop().unwrap_or_default();
        bytes.clear();
        for part in parts {
            bytes.extend_from_slice(part);
        }
        switch.queue(to).push_back((self.node, bytes));
        Ok(())
    }

    fn flush(&mut self) {}
}
