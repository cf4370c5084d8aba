//! Members that the client learns of while it runs.

use super::*;

/// Runs a node that reports the addresses in `list`, and then its script.
fn play_listing(fake: FakeNode, list: String, script: impl FnOnce(FakeConnection) + Send + 'static) -> JoinHandle<()> {
    std::thread::spawn(move || script(FakeConnection::accept_with(&fake.listener, welcome(fake.member.0.0), &list)))
}

#[test]
fn client_reaches_a_leader_whose_address_only_the_nodes_know() {
    let (one, two) = (fake(1), fake(2));
    let (members, list) = ([one.member], format!("2={}", two.member.1));
    let follower = play_listing(one, list, |mut end| {
        let asked = end.next();
        end.outcome(&asked, wire::Outcome::NotLeader { leader: Some(NodeId(2)) });
        end.wait_until_closed();
    });
    let leader = play(two, |mut end, _| {
        settle_at(&mut end);
        end.wait_until_closed();
    });
    let mut client = Client::connect(options(&members)).unwrap();
    settle(&mut client);
    assert_eq!(client.leader(ShardId(1)), Some(NodeId(2)));
    finish(client, [follower, leader]);
}

#[test]
fn a_reader_continues_on_a_node_that_it_was_not_opened_with() {
    let (one, two) = (fake(1), fake(2));
    let (members, list) = ([one.member], format!("2={}", two.member.1));
    let first = play_listing(one, list, |mut end| drop((end.next(), end)));
    let second = play(two, |mut end, _| {
        let asked = end.next();
        end.reply(&Reply::Records { request: asked.request(), next: Index(1), commit: Index(0), records: &[] }, &[]);
        end.wait_until_closed();
    });
    let mut reader = Reader::open_any(options(&members), ShardId(1), Index(1)).unwrap();
    assert_eq!(reader.next_record(Duration::ZERO), Ok(None));
    assert_eq!(reader.node(), NodeId(2));
    finish(reader, [first, second]);
}

#[test]
fn configured_addresses_win_over_learned_ones() {
    let one = fake(1);
    let members = [one.member];
    let node = play_listing(one, "1=db1:7200,2=db2:7200".to_owned(), FakeConnection::wait_until_closed);
    let mut client = Client::connect(options(&members)).unwrap();
    let configured = members[0].1.to_string();
    let addresses = |client: &Client| client.options.members.iter().map(|(_, it)| it.to_string()).collect::<Vec<_>>();
    assert_eq!(addresses(&client), [&configured, "db2:7200"]);
    client.learn_addresses(0, "2=db9:7200,3=db3:7200").unwrap();
    assert_eq!(addresses(&client), [&configured, "db9:7200", "db3:7200"], "the node has moved");
    finish(client, [node]);
}

#[test]
fn invalid_addresses_close_the_connection_with_an_error() {
    for (list, error) in [("2=nowhere", "\"nowhere\" is not an address"), ("2=db2:1,1=db1:1", "field node")] {
        let one = fake(1);
        let members = [one.member];
        let node = play_listing(one, list.to_owned(), FakeConnection::wait_until_closed);
        // `connect` would wait for valid addresses until its timeout.
        let mut client = Client::join(SharedView::new(options(&members)).unwrap(), None).unwrap();
        while client.last_error().is_none() {
            client.poll(Duration::from_millis(10), &mut Vec::new());
        }
        let found = client.last_error().unwrap().to_string();
        assert!(found.contains(error), "{found}");
        finish(client, [node]);
    }
}

#[test]
fn every_member_and_lane_has_its_own_slot() {
    let (mut client, node) = connect(options(&[]), |end, _| end.wait_until_closed());
    client.lanes = 3;
    (1..3).for_each(|lane| client.add_slots(0, lane..lane + 1));
    client.learn_addresses(0, "2=db2:7200,3=db3:7200").unwrap();
    assert_eq!(client.slots.len(), 9);
    for (member, lane) in (0..3).flat_map(|member| (0..3).map(move |lane| (member, LaneId(lane)))) {
        let slot = &client.slots[client.slot_index(member, lane)];
        assert_eq!((slot.member, slot.lane), (member, lane));
    }
    finish(client, [node]);
}

/// A faulty node sent addresses right after its greeting, before the client requested them. The client then used the
/// wrong slots for its configured members.
#[test]
fn early_addresses_leave_the_slots_in_order() {
    let one = fake(1);
    let members = [one.member];
    let node = std::thread::spawn(move || {
        FakeConnection::accept_with(&one.listener, Welcome { lanes: 2, ..welcome(1) }, "2=db2:7200")
            .wait_until_closed();
    });
    let client = Client::connect(options(&members)).unwrap();
    for (member, lane) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let slot = &client.slots[client.slot_index(member, LaneId(lane))];
        assert_eq!((slot.member, slot.lane), (member, LaneId(lane)));
    }
    finish(client, [node]);
}

/// Returns the member that a search for a leader tries after the connected member.
fn second_guess(client: &Client, now: Instant) -> usize {
    let mut search = client.submitter.start_leader_search(ShardId(0));
    client.submitter.continue_leader_search(&mut search, ShardId(0), None, client.time(now));
    search.member
}

#[test]
fn search_for_a_leader_avoids_a_silent_member() {
    let (one, silent) = (fake(1), fake(2));
    let members = [one.member, silent.member];
    let node = play(one, |end, _| end.wait_until_closed());
    let mut client = Client::connect(options(&members)).unwrap();
    client.submitter.options.connect_timeout = Duration::from_millis(50);
    assert_eq!(second_guess(&client, Instant::now()), 1);
    let opened = Instant::now();
    while client.slots[1].failures == 0 {
        client.poll(Duration::from_millis(10), &mut Vec::new());
    }
    assert_eq!(second_guess(&client, opened), 0);
    assert_eq!(second_guess(&client, Instant::now() + PATIENCE), 1, "the member gets another chance");
    finish(client, [node]);
}

/// A member was once silent for a moment. The next failed attempt, days later, excluded it for as many days.
#[test]
fn time_without_attempts_does_not_count_as_silence() {
    let (one, silent) = (fake(1), fake(2));
    let members = [one.member, silent.member];
    let node = play(one, |end, _| end.wait_until_closed());
    let mut client = Client::connect(options(&members)).unwrap();
    client.submitter.options.connect_timeout = Duration::from_millis(50);
    let fail = |client: &mut Client, failures| {
        while client.slots[1].failures < failures {
            client.ensure_open(1, LaneId(0), Instant::now());
            client.poll(Duration::from_millis(10), &mut Vec::new());
        }
    };
    fail(&mut client, 1);
    let later = Instant::now() + Duration::from_secs(1);
    while Instant::now() < later {
        client.poll(Duration::from_millis(100), &mut Vec::new());
    }
    fail(&mut client, 2);
    assert_eq!(second_guess(&client, Instant::now() + Duration::from_millis(500)), 1);
    finish(client, [node]);
}

#[test]
fn idle_handle_finds_the_members_that_another_handle_has_learnt() {
    let (mut polled, one) = connect(options(&[]), |end, listener| {
        let _other = FakeConnection::accept(&listener, 1);
        end.wait_until_closed();
    });
    let mut idle = polled.handle().unwrap();
    let successor = fake(4);
    polled.learn_addresses(0, &format!("4={}", successor.member.1)).unwrap();
    finish(polled, [one]);
    let successor = play(successor, |mut end, _| {
        while let Some(asked) = end.next_or_closed() {
            end.reply(&Reply::ReadIndex { request: asked.request(), index: Index(9) }, &[]);
        }
    });
    assert_eq!(idle.read_index(ShardId(0), PATIENCE), Ok((NodeId(4), Index(9))));
    finish(idle, [successor]);
}

#[test]
fn kept_options_have_absolute_paths_and_bounded_times() {
    let files =
        crate::security::Credentials { authorities: vec!["ca".into()], certificate: "c".into(), key: "k".into() };
    let kept = ClientOptions { credentials: Some(files), deadline: Duration::MAX, ..options(&[]) }.normalized();
    let files = kept.credentials.unwrap();
    assert!([&files.authorities[0], &files.certificate, &files.key].iter().all(|path| path.is_absolute()));
    assert!(Instant::now().checked_add(kept.deadline).is_some());
}
