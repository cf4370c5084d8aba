//! An engine beside a node, which counts its starts. It needs only the feature `client`.
//!
//! Its argument is the node's `engine.socket`.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use plimsoll::{Engine, SafeRecord, ShardId, TableDigest, Takeover, TakeoverOptions};

const PATIENCE: Duration = Duration::from_secs(60);

struct Starts(u64);

impl Engine for Starts {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        self.0 += 1;
        if record.is_own {
            println!("this is start {}", self.0);
        }
        Ok(())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join("starts"), self.0.to_string())
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        self.0 = match directory {
            Some(directory) => fs::read_to_string(directory.join("starts"))?.parse().map_err(io::Error::other)?,
            None => 0,
        };
        Ok(())
    }

    fn digest_tables(&mut self) -> io::Result<Option<TableDigest>> {
        Ok(Some(TableDigest::new(1, self.0)))
    }
}

#[test]
fn counter_keeps_the_rules() -> Result<(), plimsoll::CheckFailure> {
    plimsoll::check_engine(|_| Ok(Starts(0)), |_, _| Ok(b"start".to_vec()), &plimsoll::CheckOptions::default())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let socket = std::env::args_os().nth(1).ok_or("usage: beside SOCKET")?;
    let takeover = Takeover::new(TakeoverOptions::for_socket(socket, PATIENCE)?)?;
    takeover.start(Starts(0))?;
    let epoch = takeover.wait_until_leading(PATIENCE).ok_or("this engine does not lead; see `plimsoll status`")?;
    takeover.submit(ShardId(0), epoch, b"start")?;
    Ok(takeover.stop(PATIENCE)?)
}
