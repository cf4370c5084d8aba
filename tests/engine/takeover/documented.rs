use std::{fs, io, path::Path, time::Duration};

use plimsoll::{Config, Engine, Node, SafeRecord, ShardId, Takeover};

struct Journal(Vec<u8>);

impl Engine for Journal {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        self.0.extend(record.bytes);
        Ok(())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join("journal"), &self.0)
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        self.0 = directory.map_or(Ok(Vec::new()), |directory| fs::read(directory.join("journal")))?;
        Ok(())
    }
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let config = Config::load("node.toml".as_ref())?;
    if std::env::args().any(|argument| argument == "--create") {
        Node::create_empty(&config, false)?;
    }
    let node = Node::start(config)?;
    let takeover = Takeover::new(node.takeover_options())?;
    takeover.start(Journal(Vec::new()))?;
    if let Some(epoch) = takeover.wait_until_leading(Duration::from_secs(60)) {
        let stamp = takeover.submit(ShardId(0), epoch, b"a record\n")?;
        println!("{:?}", takeover.wait(stamp, Duration::from_secs(60))); // Safe
    }
    Ok(takeover.stop(Duration::from_secs(60))?)
}
