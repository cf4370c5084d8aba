//! Replicated state machines, for programs that bring no engine of their own.
//!
//! A [`StateMachine`] is a state in memory, and the rule by which a command changes it. Each process keeps a whole
//! copy, a [`Replicated`]. It applies the committed commands of one shard in their order, so all copies go through the
//! same states. [`KeyValueStore`] is one, and `examples/machines` has smaller ones.
//!
//! ```no_run
//! use plimsoll::{ClientOptions, Index, Replicated, ShardId, StateMachine};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Answer = u64;
//!
//!     fn apply(&mut self, _: Index, command: &[u8]) -> u64 {
//!         self.0 += command.len() as u64;
//!         self.0
//!     }
//!
//!     fn is_command(record: &[u8]) -> bool {
//!         record.iter().all(|byte| *byte == b'x')
//!     }
//!
//!     fn save(&self) -> Vec<u8> {
//!         self.0.to_le_bytes().to_vec()
//!     }
//!
//!     fn restore(saved: &[u8]) -> Option<Counter> {
//!         Some(Counter(u64::from_le_bytes(saved.try_into().ok()?)))
//!     }
//! }
//!
//! # fn count(options: ClientOptions) -> Result<(), plimsoll::MachineError> {
//! let mut counter = Replicated::open(options, ShardId(0), Counter::default(), None)?;
//! println!("{} after this command", counter.execute(b"x")?);
//! println!("{} now", counter.read()?.0);
//! # Ok(())
//! # }
//! ```

// `copy` decides everything, without I/O, so the simulator runs it. `Replicated` gives it a cluster and a clock.

pub(crate) mod access;
#[cfg(feature = "client")]
mod cluster_access;
pub(crate) mod copy;
mod history;
mod key_value;
mod parts;
#[cfg(feature = "client")]
mod replicated;
mod saved;
mod sessions;
#[cfg(all(test, feature = "client"))]
mod tests;

pub use self::key_value::{Change, KeyValueStore, KeyWrite};
#[cfg(feature = "client")]
pub use self::replicated::{MachineError, Replicated};
use crate::types::Index;

/// State that all processes compute from the same commands.
pub trait StateMachine: Sized {
    /// Result of a command, for the process that sent it.
    type Answer;

    /// Returns the name of this kind of machine. A copy rejects a stored state with another name, so never change it.
    fn kind_name() -> &'static str {
        ""
    }

    /// Applies the command at `index` of the log. Indexes rise, with gaps. The result must depend on nothing but the
    /// state, `index` and `command`: a clock, a random number or the order of a hash map would let the copies differ.
    /// Other clients can append any bytes to the shard, so an invalid command must have a result, too.
    fn apply(&mut self, index: Index, command: &[u8]) -> Self::Answer;

    /// Encodes the state. Equal states should give equal bytes: a copy can then finish a state that another process has
    /// begun to store. Otherwise the begun state takes room until a later state is complete.
    fn save(&self) -> Vec<u8>;

    /// Decodes a state. `None` if the bytes are not what [`StateMachine::save`] returns.
    fn restore(saved: &[u8]) -> Option<Self>;

    /// Returns whether a record is a command of this machine. [`Replicated::store`] releases no other record,
    /// because another program may need it. The default accepts every record, and so protects none.
    fn is_command(_record: &[u8]) -> bool {
        true
    }

    /// Returns whether a command never makes the saved state longer, such as a deletion. A log that is full for other
    /// commands accepts it.
    fn shrinks(_command: &[u8]) -> bool {
        false
    }
}
