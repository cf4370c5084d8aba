//! Writes and reads records through the functions of `plimsoll.h`.
#![allow(unsafe_code, reason = "the functions for C take pointers")]

use std::ffi::CString;
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt as _;
use std::ptr::null_mut;

use plimsoll::ffi::{self, ClientHandle, Status};
use plimsoll::local::Cluster;
use plimsoll::local::program::CommandError;
use plimsoll::types::NodeId;

use super::{IN_FLIGHT, PATIENCE, RECORD};

const PATIENCE_US: u64 = PATIENCE.as_micros() as u64;

fn check(status: Status) -> Result<(), CommandError> {
    (status == Status::Ok).then_some(()).ok_or_else(|| CommandError(format!("a call from C returns {status:?}")))
}

fn open(cluster: &Cluster) -> Result<*mut ClientHandle, CommandError> {
    let path = CString::new(cluster.config_path(NodeId(1)).as_os_str().as_bytes()).map_err(CommandError::new)?;
    let mut client = null_mut();
    // SAFETY: both pointers are valid for the call.
    check(unsafe { ffi::plimsoll_client_open(path.as_ptr(), &raw mut client) }).map(|()| client)
}

pub(super) fn write(cluster: &Cluster, count: u64) -> Result<(), CommandError> {
    let client = open(cluster)?;
    let mut writer = null_mut();
    let mut committed = 0;
    let mut submitted = 0;
    // SAFETY: each handle is used between its opening and its closing, and all other pointers are valid.
    unsafe {
        check(ffi::plimsoll_writer_open(client, 0, &raw mut committed, &raw mut writer))?;
        while committed < count {
            while submitted < count.min(committed + IN_FLIGHT) {
                submitted += 1;
                check(ffi::plimsoll_writer_submit(writer, submitted, RECORD.as_ptr(), RECORD.len()))?;
            }
            check(ffi::plimsoll_writer_poll(writer, PATIENCE_US, &raw mut committed))?;
        }
        check(ffi::plimsoll_writer_close(writer))?;
        check(ffi::plimsoll_client_close(client))
    }
}

pub(super) fn read(cluster: &Cluster, count: u64) -> Result<(), CommandError> {
    let client = open(cluster)?;
    let mut reader = null_mut();
    let mut record = MaybeUninit::uninit();
    let mut is_found = false;
    // SAFETY: each handle is used between its opening and its closing, and all other pointers are valid.
    unsafe {
        check(ffi::plimsoll_reader_open(client, 0, 1, &raw mut reader))?;
        for number in 1..=count {
            check(ffi::plimsoll_reader_next(reader, PATIENCE_US, record.as_mut_ptr(), &raw mut is_found))?;
            if !is_found {
                return Err(CommandError(format!("record {number} does not arrive")));
            }
        }
        check(ffi::plimsoll_reader_close(reader))?;
        check(ffi::plimsoll_client_close(client))
    }
}
