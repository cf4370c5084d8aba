#![allow(clippy::unwrap_used)]

use super::barrier::{HandleCell, ffi_call};
use super::call_error::{CallError, status_text};
use super::{Kind, PLIMSOLL_VERSION_MAJOR, PLIMSOLL_VERSION_MINOR, PLIMSOLL_VERSION_PATCH, Status};

const HEADER: &str = include_str!("../../include/plimsoll.h");

/// Returns the header's enumerators that begin with this prefix, with their numbers.
fn numbers(prefix: &str) -> Vec<(String, i32)> {
    HEADER
        .lines()
        .filter_map(|line| line.trim().strip_suffix(',')?.split_once(" = "))
        .filter(|(name, _)| name.starts_with(prefix))
        .map(|(name, number)| (name.to_owned(), number.parse().unwrap()))
        .collect()
}

/// The texts are in a table apart from the enumeration, so one can be forgotten.
#[test]
fn every_status_has_a_text() {
    let others = [
        "PLIMSOLL_ACKS_",
        "PLIMSOLL_ROLE_",
        "PLIMSOLL_EVENT_",
        "PLIMSOLL_LEVEL_",
        "PLIMSOLL_FATE_",
        "PLIMSOLL_STOP_",
        "PLIMSOLL_TAKEOVER_CAUSE_",
    ];
    let other_enums = others.map(numbers).concat();
    let statuses: Vec<_> = numbers("PLIMSOLL_").into_iter().filter(|it| !other_enums.contains(it)).collect();
    assert!(statuses.len() > 45 && other_enums.len() == 32, "{statuses:?} {other_enums:?}");
    for (name, number) in statuses {
        assert!(status_text(number).is_some(), "{name}");
    }
    assert_eq!(status_text(Status::Panicked as i32 - 1), None);
    assert_eq!(numbers("PLIMSOLL_ROLE_DETACHED")[0].1, Kind::Detached as i32);
}

#[test]
fn header_has_the_version_of_the_package() {
    let version = [PLIMSOLL_VERSION_MAJOR, PLIMSOLL_VERSION_MINOR, PLIMSOLL_VERSION_PATCH];
    assert_eq!(version.map(|number| number.to_string()).join("."), env!("CARGO_PKG_VERSION"));
}

#[test]
fn panic_returns_a_status_and_poisons_the_handle() {
    let guarded = HandleCell::new(7);
    let status = ffi_call(|| guarded.with(|_| -> Result<(), CallError> { panic!("a defect") }));
    assert_eq!(status, Status::Panicked);
    assert_eq!(ffi_call(|| guarded.with(|_| Ok(()))), Status::Panicked);
    assert!(guarded.acquire_to_close().is_ok(), "a poisoned handle can be closed");
}

#[test]
fn reentrant_call_is_rejected() {
    let guarded = HandleCell::new(7);
    let status = ffi_call(|| {
        guarded.with(|value| {
            assert_eq!(ffi_call(|| guarded.with(|_| Ok(()))), Status::Reentered);
            assert!(guarded.acquire_to_close().is_err());
            *value += 1;
            Ok(())
        })
    });
    assert_eq!(status, Status::Ok);
    assert_eq!(guarded.with(|value| Ok(*value)).unwrap(), 8);
}

#[test]
fn times_for_slow_engines_can_be_set_turned_off_or_left_alone() {
    use crate::engine::{NodeTarget, TakeoverOptions};
    use crate::types::{ClusterId, NodeId};

    for (given, expected) in [([0, 300], [Some(5000), Some(300)]), ([u32::MAX, 0], [None, Some(10_000)])] {
        let mut options = TakeoverOptions::new(NodeTarget::Socket("socket".into()), ClusterId(1), NodeId(1), 1);
        let [spare_within_ms, yield_after_ms] = given;
        super::TakeoverTimeouts { spare_within_ms, yield_after_ms, ..Default::default() }.apply_to(&mut options);
        assert_eq!([options.spare_within, options.yield_after].map(|time| time.map(|it| it.as_millis())), expected);
    }
}
