//! The C ABI: an engine in C or C++ uses a node through functions on handles. `.ci/header --write` makes
//! `include/plimsoll.h` from these files, so the doc comments here are also the manual of the C programmer.
//!
//! Rules for every function:
//! - **Status.** A function that can fail returns a [`Status`]. [`plimsoll_last_error`] then says what failed, where,
//!   and what to do. An accepted request ends later, with a [`Completion`].
//! - **Panics.** Each body runs in `barrier::ffi_call`, which catches a panic. The call and all later calls on that
//!   handle return [`Status::Panicked`]. This needs the cargo profile `library`; with `panic = "abort"` the process
//!   ends.
//! - **Handles.** A flag in `barrier::HandleCell` detects use by two threads at once. A dangling pointer cannot be
//!   detected. `barrier::reference` rejects a handle that was inherited over `fork`.
#![allow(clippy::missing_safety_doc, reason = "the header's first comment states the contract once for all functions")]

mod barrier;
mod call_error;
mod check;
mod checkpoint;
mod client;
mod engine;
mod error;
mod events;
mod last_error;
mod log;
mod mako;
mod node;
mod owned_stream;
mod poll;
mod reader;
mod replica;
mod request;
mod standing;
mod status;
mod stream;
mod submit;
mod takeover;
mod takeover_error;
mod takeover_options;
#[cfg(debug_assertions)]
mod test_hook;
#[cfg(test)]
mod tests;
mod transactions;
mod types;
mod waker;
mod watch;
mod writer;

pub use self::check::{EngineCheck, plimsoll_check_engine};
pub use self::checkpoint::{plimsoll_checkpoint_begin, plimsoll_checkpoint_save, plimsoll_replica_resume};
pub use self::client::{
    ClientHandle, TlsFiles, plimsoll_client_append, plimsoll_client_close, plimsoll_client_connect,
    plimsoll_client_descriptor, plimsoll_client_open, plimsoll_client_poll, plimsoll_client_release,
    plimsoll_client_resync_engine, plimsoll_client_save_checkpoint, plimsoll_client_set_strict_order,
    plimsoll_client_submit,
};
pub use self::engine::{Bookmark, EngineCallbacks, EngineExtras, SafeBatch, SafeRecord, StopReason, TableDigest};
pub use self::error::{
    PLIMSOLL_VERSION_MAJOR, PLIMSOLL_VERSION_MINOR, PLIMSOLL_VERSION_PATCH, plimsoll_last_error,
    plimsoll_last_takeover_cause, plimsoll_status_text, plimsoll_version,
};
pub use self::log::{LogCallback, LogLevel, plimsoll_on_log};
pub use self::mako::{
    MakoHandle, MakoRun, plimsoll_mako_check, plimsoll_mako_free, plimsoll_mako_host, plimsoll_mako_load,
    plimsoll_mako_node_open, plimsoll_mako_run_open, plimsoll_mako_run_prefer, plimsoll_mako_run_record_end,
    plimsoll_mako_site, plimsoll_mako_size, plimsoll_mako_submit,
};
pub use self::node::{
    NodeHandle, plimsoll_node_close, plimsoll_node_create, plimsoll_node_create_text, plimsoll_node_import,
    plimsoll_node_open, plimsoll_node_open_text, plimsoll_node_reload, plimsoll_node_reload_text, plimsoll_node_vector,
    plimsoll_node_watermark,
};
pub use self::owned_stream::{
    OwnedStreamHandle, plimsoll_owned_close, plimsoll_owned_len_max, plimsoll_owned_publish, plimsoll_owned_reserve,
    plimsoll_owned_submit, plimsoll_takeover_own_stream,
};
pub use self::poll::{plimsoll_follow, plimsoll_poll};
pub use self::reader::{ReaderHandle, plimsoll_reader_close, plimsoll_reader_next, plimsoll_reader_open};
pub use self::replica::{
    ReplicaHandle, plimsoll_replica_close, plimsoll_replica_connect, plimsoll_replica_open, plimsoll_replica_poll,
    plimsoll_replica_reattach, plimsoll_replica_waker, plimsoll_replica_watermark,
};
pub use self::request::{
    plimsoll_advance, plimsoll_cut_epoch, plimsoll_end_of_epoch, plimsoll_end_of_stream, plimsoll_read_index,
    plimsoll_register_stream, plimsoll_release, plimsoll_transfer,
};
pub use self::standing::{
    PLIMSOLL_ADDRESS_BYTES, plimsoll_takeover_advertise, plimsoll_takeover_diverged, plimsoll_takeover_leader_address,
};
pub use self::status::Status;
pub use self::stream::{
    StreamHandle, plimsoll_abandon, plimsoll_next_serial, plimsoll_outstanding, plimsoll_publish, plimsoll_reserve,
    plimsoll_stream_close, plimsoll_stream_connect, plimsoll_stream_open, plimsoll_stream_options_init,
    plimsoll_stream_reattach, plimsoll_stream_stands_at, plimsoll_submit,
};
pub use self::submit::{
    plimsoll_takeover_send_submitted, plimsoll_takeover_submit, plimsoll_takeover_try_submit,
    plimsoll_takeover_try_submit_more,
};
pub use self::takeover::{
    Fate, PLIMSOLL_PARTS_MAX, Part, TakeoverHandle, plimsoll_takeover_applied, plimsoll_takeover_cancel_lead_request,
    plimsoll_takeover_caught_up, plimsoll_takeover_check, plimsoll_takeover_close, plimsoll_takeover_confirm_read,
    plimsoll_takeover_connect, plimsoll_takeover_connect_with, plimsoll_takeover_leader, plimsoll_takeover_leading,
    plimsoll_takeover_open, plimsoll_takeover_open_with, plimsoll_takeover_request_checkpoint,
    plimsoll_takeover_request_lead, plimsoll_takeover_start, plimsoll_takeover_start_with, plimsoll_takeover_stop,
    plimsoll_takeover_submit_epoch, plimsoll_takeover_wait, plimsoll_takeover_wait_applying,
    plimsoll_takeover_wait_for_log,
};
pub use self::takeover_error::TakeoverCause;
pub use self::takeover_options::{TakeoverOptions, TakeoverTimeouts};
pub use self::transactions::{
    Transaction, TransactionsHandle, plimsoll_transactions_close, plimsoll_transactions_history,
    plimsoll_transactions_next, plimsoll_transactions_open, plimsoll_transactions_resume, plimsoll_transactions_seek,
};
pub use self::types::{
    Acks, Completion, Event, EventData, EventKind, Kind, Record, ReplayedRecord, Role, Stamp, StreamOptions,
    StreamStamp,
};
pub use self::waker::{WakerHandle, plimsoll_stream_waker, plimsoll_wake, plimsoll_waker_close};
pub use self::watch::{
    ReadTicket, WatchHandle, plimsoll_takeover_begin_read, plimsoll_takeover_ended, plimsoll_takeover_poll_read,
    plimsoll_takeover_watch, plimsoll_watch_apply, plimsoll_watch_clear, plimsoll_watch_close,
    plimsoll_watch_descriptor,
};
pub use self::writer::{
    WriterHandle, plimsoll_writer_append, plimsoll_writer_close, plimsoll_writer_descriptor,
    plimsoll_writer_last_entry, plimsoll_writer_open, plimsoll_writer_poll, plimsoll_writer_submit,
};
