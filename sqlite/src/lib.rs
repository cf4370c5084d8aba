//! A loadable extension for SQLite, with the VFS `plimsoll`. It opens a node's configuration as a database, and gets
//! snapshots, the turn to write and commits from `plimsoll sqlite` on the same machine.

// vfs.rs         the entry points, and which file is which
// methods.rs     the functions of an open file, for SQLite
// host.rs        calls into SQLite, and its log
// database.rs    the replicated file of one connection
// connection.rs  its running statements and its other databases
// busy.rs        its busy handler
// pragmas.rs     its pragmas
// fates.rs       its undecided commit
// link.rs        its socket
// overlay.rs     its uncommitted blocks
// journal.rs     its private journal

mod busy;
#[path = "../../src/bin/plimsoll/sqlite/changes.rs"]
#[allow(dead_code, reason = "the engine uses the rest")]
mod changes;
mod connection;
mod database;
mod fates;
mod host;
mod journal;
mod link;
mod methods;
mod overlay;
mod pragmas;
#[path = "../../src/bin/plimsoll/sqlite/protocol.rs"]
#[allow(dead_code, reason = "the engine uses the rest")]
mod protocol;
mod vfs;
