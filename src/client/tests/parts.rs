//! Records that are longer than an entry.

use super::*;

#[test]
fn a_long_record_goes_in_parts() {
    let record: Vec<u8> = (0..5_000_000_u32).map(|at| (at % 251) as u8).collect();
    let expected = record.clone();
    let (mut client, node) = connect(options(&[]), move |mut end, _| {
        let mut whole = Vec::new();
        let last = loop {
            let asked = end.next();
            let ReceivedRequest::Submit { more_bytes, payload, .. } = &asked else { panic!("{asked:?}") };
            whole.extend_from_slice(payload);
            assert_eq!(*more_bytes as usize, expected.len() - whole.len());
            assert!(payload.len() <= ENTRY_PAYLOAD_BYTES_MAX);
            if *more_bytes == 0 {
                break asked;
            }
        };
        assert!(whole == expected, "the parts form the record");
        end.commit(&last, 5);
        end.wait_until_closed();
    });
    submit(&mut client, &record);
    assert_eq!(ends(&mut client, 1)[0].1, committed(5, 0));
    finish(client, [node]);
}

#[test]
fn a_record_refused_at_its_first_part_leaves_the_connection_in_order() {
    // A node skips the remaining parts of a rejected record. The client stops sending them when it gets the rejection.
    let (mut client, node) = connect(options(&[]), |mut end, _| {
        settle_at(&mut end);
        let first = end.next();
        end.outcome(&first, wire::Outcome::Busy(wire::BusyReason::Submits));
        let mut passed_over = 0;
        let next = loop {
            let asked = end.next();
            if asked.request() != first.request() {
                break asked;
            }
            passed_over += 1;
        };
        assert!(passed_over < RECORD_BYTES_MAX / ENTRY_PAYLOAD_BYTES_MAX, "not all parts were sent");
        assert_eq!(next.payload(), b"b");
        end.commit(&next, 2);
        end.wait_until_closed();
    });
    settle(&mut client);
    submit(&mut client, &vec![7; RECORD_BYTES_MAX]);
    assert_eq!(ends(&mut client, 1)[0].1, SubmitOutcome::Busy(wire::BusyReason::Submits));
    submit(&mut client, b"b");
    assert_eq!(ends(&mut client, 1)[0].1, committed(2, b'b'));
    finish(client, [node]);
}
