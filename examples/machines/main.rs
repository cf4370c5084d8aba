//! Four small state machines to begin with. docs/state-machines.md explains them.
//!
//! ```text
//! counter     a sum
//! register    one value
//! list        a replicated log: every item at its place
//! lock        a lock that expires by itself
//! ```
//! Start `plimsoll local` first, then run `cargo run --example machines -- FILE` with its `client.toml`.

mod counter;
mod list;
mod lock;
mod register;

use std::path::Path;

use plimsoll::{ClientOptions, MachineError, Replicated, ShardId, StateMachine, load_client};

use crate::counter::Counter;
use crate::list::List;
use crate::lock::{Lock, LockRequest};
use crate::register::Register;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = std::env::args().nth(1).ok_or("give the configuration of a client or a node")?;
    let options = load_client(Path::new(&path))?;
    let owner = u64::from(std::process::id());

    let mut counter = open::<Counter>(&options, 0)?;
    println!("run number {}", counter.execute(&1_i64.to_le_bytes())?);
    let mut register = open::<Register>(&options, 1)?;
    let before = register.execute(format!("process {owner}").as_bytes())?;
    println!("the last run was {}", String::from_utf8_lossy(&before));
    let mut list = open::<List>(&options, 2)?;
    println!("item {} of the list", list.execute(b"an item")?);
    let mut lock = open::<Lock>(&options, 3)?;
    let held = lock.execute(&LockRequest { owner, entries: 5 }.encode())?;
    println!("the lock belongs to process {} until entry {}", held.owner, held.until);
    Ok(())
}

/// Opens a machine in a shard of its own.
fn open<M: StateMachine + Default>(options: &ClientOptions, shard: u32) -> Result<Replicated<M>, MachineError> {
    Replicated::open(options.clone(), ShardId(shard), M::default(), None)
}
