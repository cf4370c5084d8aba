//! The charters of a backup's shards. They are comments in its manifest, because release 0.1.3 refuses further keys.
//!
//! A line `# charter FIRST LAST GIVEN_UP WORD` stands for consecutive shards, with the last two
//! [words](Charter::encode).

use std::path::Path;

use super::{Backup, MANIFEST};
use crate::types::{Charter, Index, KeepRule, Purpose, Term};

const PREFIX: &str = "# charter ";

/// A restored charter outranks the first charter of a shard, and no decision of the new cluster.
const RESTORED_REVISION: u32 = 2;

/// Returns the lines for the declared charters, of all shards from shard 0 on.
pub(crate) fn encode(all: &[Charter]) -> String {
    let restored =
        |it: &Charter| it.is_declared().then_some(Charter { term: Term(0), revision: RESTORED_REVISION, ..*it });
    let mut lines = String::new();
    let mut first = 0;
    for run in all.chunk_by(|a, b| restored(a) == restored(b)) {
        if let Some([_, given_up, word]) = restored(&run[0]).as_ref().map(Charter::encode) {
            lines += &format!("{PREFIX}{first} {} {given_up} {word}\n", first + run.len() - 1);
        }
        first += run.len();
    }
    lines
}

/// Returns the charter of each shard. A shard without a line has an undeclared charter.
pub(crate) fn decode(text: &str, shards: usize) -> Result<Vec<Charter>, String> {
    let mut all = vec![Charter::default(); shards];
    for line in text.lines().filter_map(|line| line.strip_prefix(PREFIX)) {
        decode_line(line, &mut all).ok_or_else(|| format!("the charter {line:?} is unknown; use a later release"))?;
    }
    Ok(all)
}

fn decode_line(line: &str, all: &mut [Charter]) -> Option<()> {
    let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().ok()).collect::<Option<_>>()?;
    let [first, last, given_up, word] = numbers.try_into().ok()?;
    all.get_mut(first as usize..=last as usize)?.fill(Charter::decode([0, given_up, word])?);
    Some(())
}

/// Reads the charters of the backup in `directory`.
pub(crate) fn load(directory: &Path, backup: &Backup) -> Result<Vec<Charter>, String> {
    let path = directory.join(MANIFEST);
    let text = std::fs::read_to_string(&path).map_err(|error| error.to_string());
    text.and_then(|text| decode(&text, backup.shard.len())).map_err(|what| format!("{}: {what}", path.display()))
}

/// Returns the first shard of Kafka. `reserved` is the first shard that a file reserves, for data without charters.
pub(crate) fn first_of_kafka(all: &[Charter], reserved: u32) -> u32 {
    all.iter().position(|charter| charter.purpose.is_kafka()).map_or(reserved, |first| reserved.min(first as u32))
}

/// Returns whether an engine needs a checkpoint of a shard whose log has dropped the records up to `dropped`.
pub(crate) fn needs_checkpoint(charter: &Charter, dropped: Index) -> bool {
    let is_passing = charter.is_declared() && charter.purpose == Purpose::Open && charter.rule() == KeepRule::Oldest;
    dropped > charter.foreign_through() && !is_passing
}
