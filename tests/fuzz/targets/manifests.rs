//! Text files: the manifests of checkpoints and backups, a mark, and a node's configuration.

use std::fs;

use plimsoll::Config;
use plimsoll::backup::{self, Backup};
use plimsoll::checkpoint::{CheckpointFile, Manifest, repair_mark, try_mark};
use plimsoll::sim::fuzz::TargetParts;
use plimsoll::types::{crc32c, crc32c_append};

use super::records::{first_entry, repair_records};

pub(super) const CHECKPOINT: TargetParts =
    TargetParts { samples: checkpoint_samples, repair: repair_checkpoint, attempt: try_checkpoint };

pub(super) const MARK: TargetParts = TargetParts {
    samples: || vec![include_bytes!("../../formats/mark-1/mark").into()],
    repair: repair_mark,
    attempt: try_mark,
};

pub(super) const BACKUP: TargetParts =
    TargetParts { samples: backup_samples, repair: repair_backup, attempt: try_backup };

pub(super) const CONFIG: TargetParts =
    TargetParts { samples: || vec![CONFIG_SAMPLE.into()], repair: |_| {}, attempt: try_config };

/// The files of a backup, in the order of an input. The first two are text, and end with a zero byte.
const BACKUP_FILES: [&str; 3] = ["manifest.toml", "stopped.toml", "shard-00000"];

const BACKUP_CHECKSUM: &str = "# crc32c ";

const CONFIG_SAMPLE: &str = r#"
cluster = "books"
node = 1
data_dir = "d"
shards = 4
lanes = 2

[raft]
election_timeout_ms = 300
heartbeat_ms = 100

[[member]]
id = 1
peer = "127.0.0.1:7100"
client = "127.0.0.1:7200"
"#;

fn checkpoint_samples() -> Vec<Vec<u8>> {
    let mut first = b"plimsoll-checkpoint 1\ncluster 0000000000000007\ncovers 4711\ncovers 0\n\
                      file 4096 0000004d tables\nfile 4096 0000004d two words\nend 01234567\n"
        .to_vec();
    repair_checkpoint(&mut first);
    vec![first, include_bytes!("../../formats/checkpoint-2/manifest").into()]
}

/// Overwrites the end of the text with a valid last line.
fn repair_checkpoint(text: &mut [u8]) {
    if let Some((body, end)) = text.split_last_chunk_mut::<{ "end 01234567\n".len() }>() {
        end.copy_from_slice(format!("end {:08x}\n", crc32c(body)).as_bytes());
    }
}

fn try_checkpoint(input: &[u8]) -> bool {
    let Ok(Ok(manifest)) = str::from_utf8(input).map(Manifest::decode) else { return false };
    for CheckpointFile { name, .. } in &manifest.files {
        let last = std::path::Path::new(name).file_name();
        assert_eq!(last, Some(name.as_ref()), "a file stays in the checkpoint's directory");
    }
    assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
    true
}

/// Returns backups of one shard: with and without a base, and of a running and a stopped node.
fn backup_samples() -> Vec<Vec<u8>> {
    let stopped = "node = 1\ntorn = []\ndamage = [\"a\"]\n[[shard]]\ncommitted = 1\nheld = 1\nheld_term = 1\n";
    let entry = first_entry();
    let mut base = entry.clone();
    // No term and no index, and the kind of a base.
    base[16..32].fill(0);
    base[60] = plimsoll::log::record::RecordKind::Base as u8;
    let mut samples = Vec::new();
    for (report, base, streams) in [("", &[][..], false), (stopped, &base[..], true)] {
        let shard = [&(base.len() as u64).to_le_bytes(), base, &(entry.len() as u64).to_le_bytes(), &entry].concat();
        let text = format!(
            "{BACKUP_CHECKSUM}00000000\nformat = 1\ncluster = \"0000000000000007\"\nstreams = {streams}\n\
             checkpoint = false\n[[shard]]\nfirst = 1\nlast = 1\nbytes = {}\n\0{report}\0",
            shard.len()
        );
        let mut sample = [text.as_bytes(), &shard].concat();
        repair_backup(&mut sample);
        samples.push(sample);
    }
    samples
}

fn repair_backup(input: &mut [u8]) {
    let mut files = input.splitn_mut(BACKUP_FILES.len(), |byte| *byte == 0);
    let [manifest, report, mut shard] = BACKUP_FILES.map(|_| files.next().unwrap_or_default());
    if manifest.starts_with(BACKUP_CHECKSUM.as_bytes())
        && let Some((line, rest)) = manifest[BACKUP_CHECKSUM.len()..].split_first_chunk_mut::<9>()
    {
        line.copy_from_slice(format!("{:08x}\n", crc32c_append(crc32c(rest), report)).as_bytes());
    }
    while let Some((len_bytes, rest)) = shard.split_first_chunk_mut() {
        let (piece, rest) = rest.split_at_mut((u64::from_le_bytes(*len_bytes) as usize).min(rest.len()));
        repair_records(piece);
        shard = rest;
    }
}

/// Writes the input as the files of a backup, and verifies them. Returns whether the manifest is accepted.
fn try_backup(input: &[u8]) -> bool {
    let directory = std::env::temp_dir().join(format!("plimsoll-fuzz-{}", std::process::id()));
    fs::create_dir(&directory).expect("a temporary directory can be created");
    let files = input.splitn(BACKUP_FILES.len(), |byte| *byte == 0).zip(BACKUP_FILES);
    for (bytes, name) in files.filter(|(bytes, _)| !bytes.is_empty()) {
        fs::write(directory.join(name), bytes).expect("a temporary file can be written");
    }
    let loaded = Backup::load(&directory);
    let verified = loaded.is_ok().then(|| backup::verify(&directory));
    fs::remove_dir_all(&directory).expect("a temporary directory can be removed");
    let Ok(backup) = loaded else { return false };
    if let Some(Ok(verified)) = verified {
        assert!(verified.backup == backup && backup.bytes() < input.len() as u64);
    }
    let text = toml::to_string(&backup).expect("a manifest that was read can be written");
    assert_eq!(toml::from_str(&text), Ok(backup));
    true
}

fn try_config(bytes: &[u8]) -> bool {
    let Ok(config) = Config::from_toml(&String::from_utf8_lossy(bytes)) else { return false };
    let read_back = config.to_toml().and_then(|text| Config::from_toml(&text));
    assert_eq!(read_back, Ok(config), "a written configuration is read back");
    true
}
