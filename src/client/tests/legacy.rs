//! A client of a node of the legacy release.

use super::*;
use crate::compat::wire::Dialect;

/// Closes a connection after a hello with extensions, and answers the next hello in `dialect`.
fn accept_fallback(listener: &TcpListener, dialect: Dialect) -> FakeConnection {
    let accept = |expected| {
        let mut end = FakeConnection { stream: listener.accept().unwrap().0, asked: VecDeque::new(), frames: 0 };
        let Greeting::Hello(hello) = Greeting::decode(&end.frame()).unwrap() else { panic!("no hello") };
        assert_eq!(Dialect::of(&hello.extensions), expected);
        end
    };
    drop(accept(Dialect::Current));
    let mut end = accept(Dialect::Legacy);
    let (node, store, extensions) = (NodeId(1), StoreId(1), Extensions::CLIENT);
    let welcome = Welcome { node, store, lane: LaneId(0), lanes: 1, shards: 4, extensions };
    end.stream.write_all(&dialect.welcome(welcome).encode()).unwrap();
    end
}

/// Answers a request for the status, or a read, with the status of a leader. Panics at any other request.
fn answer_status(end: &mut FakeConnection) {
    let (ReceivedRequest::Status { request } | ReceivedRequest::Read { request, .. }) = end.next() else {
        panic!("a legacy node knows no such request")
    };
    let status = ShardStatus { leader: Some(NodeId(1)), ..ShardStatus::of_leader(1, 5) };
    end.reply(&Reply::Status { request, status }, &[]);
}

#[test]
fn client_falls_back_and_sends_only_requests_that_a_legacy_node_knows() {
    let FakeNode { listener, member } = fake(1);
    let node = std::thread::spawn(move || {
        // A later build answers the first fallback, and the client begins again.
        let _later = accept_fallback(&listener, Dialect::Current);
        let mut end = accept_fallback(&listener, Dialect::Legacy);
        // The mark of the fallback, and the three calls below. The release reads first.
        (0..5).for_each(|_| answer_status(&mut end));
        end
    });
    let mut client = Client::connect(ClientOptions { connect_timeout: PATIENCE, ..options(&[member]) }).unwrap();
    let (leader, members) = client.members(ShardId(0), PATIENCE).unwrap();
    assert_eq!((leader, members.voters.iter().collect::<Vec<_>>()), (NodeId(1), vec![NodeId(1)]));
    assert_eq!(client.base(NodeId(1), ShardId(0)).unwrap().next, Index(1));
    let error = client.release(ShardId(0), Index(3), PATIENCE).unwrap_err().to_string();
    assert!(error.contains("node 1") && error.contains("upgrade"), "{error}");
    node.join().unwrap();
}
