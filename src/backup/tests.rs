//! Backups that are written from entries in memory, then damaged and verified.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use super::series::{LockedSeries, StepFile, StepSummary, StepWriter};
use super::*;
use crate::checkpoint::CheckpointStore;
use crate::log::record::{RecordHeader, RecordRef};
use crate::log::tests::records;
use crate::support::{TempDir, temp_dir};
use crate::types::{Epoch, Stamp, Timestamp};
use crate::watermark::ControlRecord;
use crate::watermark::cut::{CopiedBase, CutOrigin, ShardCut, StreamCut};
use crate::watermark::replay::ReplayQueue;

const CLUSTER: ClusterId = ClusterId(7);

struct Scratch(TempDir);

impl Scratch {
    fn new() -> Scratch {
        Scratch(temp_dir())
    }

    /// Writes a backup of two shards with these payloads, and a checkpoint that covers `covered` entries of each.
    fn back_up(&self, name: &str, payloads: &[&[u8]], covered: u64) -> Result<PathBuf, String> {
        let store = CheckpointStore::new(self.0.path().join(format!("{name}-checkpoints")));
        let writer = store.begin(CLUSTER, vec![Index(covered); 2]).unwrap();
        fs::write(writer.path().join("tables"), "the engine's tables").unwrap();
        let checkpoint = writer.save().unwrap();
        let directory = self.0.path().join(name);
        let mut output = BackupOutput::create(&directory)?;
        for shard in [ShardId(0), ShardId(1)] {
            output.add_shard(Index::ZERO, &[])?;
            for (index, payload) in (1..).zip(payloads) {
                output.append(shard, &entry(shard, index, payload), Index(index))?;
            }
        }
        let shard = vec![StoppedShard { committed: 1, held: payloads.len() as u64, held_term: 1 }; 2];
        let stopped = StoppedNode { shard, ..StoppedNode::of_node(1) };
        output.finish(Backup::without_shards(CLUSTER, true, true), Some(&checkpoint), Some(&stopped))?;
        Ok(directory)
    }
}

fn entry(shard: ShardId, index: u64, payload: &[u8]) -> Vec<u8> {
    records(shard.0, 1, index, &[payload])
}

const FILES: [&str; 6] =
    ["manifest.toml", "stopped.toml", "shard-00000", "shard-00001", "checkpoint/manifest", "checkpoint/tables"];

#[test]
fn every_flipped_bit_and_missing_file_is_found() {
    let scratch = Scratch::new();
    let directory = scratch.back_up("backup", &[b"8 bytes.", b"another."], 1).unwrap();
    for name in FILES {
        let path = directory.join(name);
        let sound = fs::read(&path).unwrap();
        for at in 0..sound.len() {
            let mut damaged = sound.clone();
            damaged[at] ^= 1;
            fs::write(&path, damaged).unwrap();
            assert!(verify(&directory).is_err(), "byte {at} of {name}");
        }
        fs::remove_file(&path).unwrap();
        assert!(verify(&directory).is_err(), "{name} is missing");
        fs::write(&path, sound).unwrap();
    }
    verify(&directory).unwrap();
}

#[test]
fn manifest_that_lists_too_little_is_found() {
    let scratch = Scratch::new();
    // Each entry is a piece of its own, so the first piece alone looks whole.
    let long = vec![b'x'; 600_000];
    let directory = scratch.back_up("backup", &[&long, &long], 1).unwrap();
    let sound = fs::read_to_string(directory.join(MANIFEST)).unwrap();
    // The manifests of earlier releases have no checksum and no date.
    let sound = sound.splitn(3, '\n').last().unwrap();
    fs::write(directory.join(MANIFEST), sound).unwrap();
    verify(&directory).unwrap();
    let one_shard = &sound[..sound.rfind("[[shard]]").unwrap()];
    for manifest in [one_shard, &sound.replace("last = 2", "last = 1"), &sound.replace("point = true", "point = false")]
    {
        fs::write(directory.join(MANIFEST), manifest).unwrap();
        assert!(verify(&directory).unwrap_err().contains("damaged"), "{manifest}");
    }
}

#[test]
fn digest_tells_contents_of_equal_length_apart() {
    let scratch = Scratch::new();
    let [first, same, other] = [("first", b"pay 100"), ("same", b"pay 100"), ("other", b"pay 900")]
        .map(|(name, payload)| verify(&scratch.back_up(name, &[payload], 1).unwrap()).unwrap());
    assert_eq!(first.backup, other.backup, "indexes and lengths are equal");
    assert_eq!(first.digest, same.digest);
    assert_ne!(first.digest, other.digest);
}

#[test]
fn only_the_owner_may_read_a_backup() {
    let scratch = Scratch::new();
    let directory = scratch.back_up("backup", &[b"secret"], 1).unwrap();
    for name in FILES.into_iter().chain([".", "checkpoint"]) {
        assert_eq!(fs::metadata(directory.join(name)).unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
}

#[test]
fn backup_that_would_not_restore_fails_and_leaves_nothing() {
    let scratch = Scratch::new();
    let error = scratch.back_up("backup", &[b"one entry"], 2).unwrap_err();
    assert!(error.contains("covers entries of shard 0 that the backup lacks"), "{error}");
    assert_eq!(fs::read_dir(scratch.0.path().join("backup")).unwrap().count(), 0);
}

/// Returns the last entries that a cut keeps of streams with these entries.
fn ends_of(streams: [&[ControlRecord]; 2]) -> Vec<Option<Index>> {
    cuts_of(streams).iter().map(|shard| shard.last).collect()
}

fn cuts_of(streams: [&[ControlRecord]; 2]) -> Vec<ShardCut> {
    let whole = copied_base(EntryId::default(), &[], &Default::default());
    let mut cut = StreamCut::new(&[whole.clone(), whole], &CutOrigin::empty(), None);
    for (shard, records) in (0..).zip(streams) {
        (1..).zip(records).for_each(|(index, control)| cut.apply(&control_entry(shard, index, control)));
    }
    cut.finish().unwrap()
}

fn control_entry(shard: u32, index: u64, control: &ControlRecord) -> RecordRef<'static> {
    let (stamp, session, serial) = control.encode();
    let (kind, epoch, timestamp) = (RecordKind::Control as u8, stamp.epoch.0, stamp.timestamp.0);
    let header = RecordHeader { shard, index, kind, epoch, timestamp, session, serial, ..RecordHeader::default() };
    RecordRef { header, payload: &[] }
}

#[test]
fn stream_ends_before_a_loss_that_its_base_has_passed() {
    let [saved, before, after] = [5, 6, 9].map(|timestamp| Stamp::new(Epoch(0), Timestamp(timestamp)));
    let mut replica = ReplayQueue::new(0);
    for control in [ControlRecord::Register { stream: ShardId(0) }, ControlRecord::Advance(saved)] {
        replica.push(ShardId(0), &control, &[]).unwrap();
    }
    let origin = CutOrigin { covered: vec![Index(2)], replica: Some(replica) };
    let mut state = StreamBase { scanned: Index(5), last_used: Index(5), ..origin.state(ShardId(0)).unwrap() };
    state.position.apply(&ControlRecord::Advance(after));
    let mut cut = StreamCut::new(
        &[CopiedBase { before: EntryId { index: Index(2), ..EntryId::default() }, state, is_read: false }],
        &origin,
        None,
    );
    let lost = EntryId { index: Index(4), ..EntryId::default() };
    cut.apply(&control_entry(0, 3, &ControlRecord::Advance(before)));
    cut.apply(&RecordRef { header: RecordHeader::stand_in(ShardId(0), lost, lost.index), payload: &[] });
    cut.apply(&control_entry(0, 5, &ControlRecord::Advance(after)));
    let shard = cut.finish().unwrap().remove(0);
    assert_eq!((cut.stamps(), shard.last), (Some(saved..=before), Some(Index(3))));
    assert_eq!(StreamBase::decode(&shard.state.unwrap()), origin.state(ShardId(0)));
}

#[test]
fn streams_end_within_the_first_epoch_whose_end_one_of_them_lacks() {
    let advance = |epoch, timestamp| ControlRecord::Advance(Stamp::new(Epoch(epoch), Timestamp(timestamp)));
    let register = |stream| ControlRecord::Register { stream: ShardId(stream) };
    let end = ControlRecord::EndOfEpoch { epoch: Epoch(0), complete: false };
    let closed = ControlRecord::EpochClosed { epoch: Epoch(0), last: Timestamp(5) };
    let registry = [register(0), register(1), advance(0, 5), end, closed, advance(1, 6)];
    let second = [advance(0, 5), end, advance(1, 6)];
    assert_eq!(ends_of([&registry, &second]), [None, None]);
    assert_eq!(ends_of([&registry, &second[..2]]), [None, None], "a stream may be behind within an epoch");
    assert_eq!(ends_of([&registry, &second[..1]]), [Some(Index(4)), None]);
    assert_eq!(ends_of([&registry[..3], &second]), [None, Some(Index(2))]);
    assert_eq!(ends_of([&registry[..1], &second]), [None, Some(Index(0))], "the stream is not registered yet");
}

#[test]
fn copy_from_before_its_stream_opened_does_not_pass_for_complete() {
    let [first, second] = [0, 1].map(|stream| ControlRecord::Register { stream: ShardId(stream) });
    let open = ControlRecord::Open { floor: Stamp::ZERO };
    let registry = [first, open, second, ControlRecord::Advance(Stamp::new(Epoch(0), Timestamp(5)))];
    let header = record::decode(&cuts_of([&registry, &[]])[1].added).unwrap().0.header;
    assert_eq!((header.shard, header.index, ControlRecord::decode(&header)), (1, 1, Ok(Some(open))));
    for whole in [[&registry[..], &[open]], [&registry[..3], &[]]] {
        assert!(cuts_of(whole).iter().all(|cut| *cut == ShardCut::default()));
    }
}

#[test]
fn directory_takes_one_backup_at_a_time() {
    let directory = crate::support::temp_dir();
    let first = BackupOutput::create(directory.path());
    assert!(BackupOutput::create(directory.path()).is_err_and(|what| what.contains("another backup")));
    drop(first);
    assert!(BackupOutput::create(directory.path()).is_ok());
}

#[test]
fn read_passes_a_loss_before_its_first_record() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/backup-2");
    let mut payloads = Vec::new();
    let mut read = |from| {
        read_records(&directory, ShardId(0), Some(Index(from)), |record| {
            payloads.push(record.payload.to_vec());
            std::ops::ControlFlow::Continue(())
        })
    };
    assert!(read(3).is_err() && read(4).is_ok());
    assert_eq!(payloads, [b"later"]);
}

/// Returns a series, and the numbers of its two full backups.
pub(crate) fn unpack_series(into: &Path) -> (LockedSeries, [u64; 2]) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/engine/series-format-4.tar.gz");
    assert!(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(into).status().unwrap().success());
    let target = LockedSeries::open(&into.join("series")).unwrap();
    target.take_over().unwrap();
    let fulls = target.series().fulls().unwrap().try_into().unwrap();
    (target, fulls)
}

#[test]
fn window_goes_by_the_time_that_followers_have_run() {
    let scratch = temp_dir();
    let (target, fulls) = unpack_series(scratch.path());
    let series = target.series();
    for number in series.first_step().unwrap()..=series.last_step().unwrap() {
        let step = StepFile::open(&series, number).unwrap();
        let mut writer = StepWriter::create(&target).unwrap();
        step.each_piece(|_, piece| writer.append(piece)).unwrap();
        let mut summary = StepSummary { time_ms: 0, previous_ms: 0, followed_ms: number, ..step.summary.clone() };
        fs::remove_file(series.step_path(number)).unwrap();
        writer.finish(&target, &mut summary, &step.summary).unwrap();
    }
    let adopted = series.adoption(fulls[1]).unwrap().unwrap().number;
    assert_eq!([adopted - 1, adopted].map(|edge| series.oldest_needed(edge)), [Ok(None), Ok(Some(fulls[1]))]);
}

#[test]
fn files_that_a_window_deletes_during_a_check_are_no_damage() {
    let scratch = temp_dir();
    let (target, [old, new]) = unpack_series(scratch.path());
    // The check waits at this pipe.
    let manifest = target.series().full_path(old).join(MANIFEST);
    fs::remove_file(&manifest).unwrap();
    assert!(Command::new("mkfifo").arg(&manifest).status().unwrap().success());
    let directory = target.series().directory;
    let check = std::thread::spawn(move || moments(&directory, true).unwrap());
    let pipe = File::create(manifest).unwrap();
    target.delete_before(new).unwrap();
    drop(pipe);
    let list = check.join().unwrap();
    assert!(list.damage.is_empty() && list.ranges.len() == 1, "{list:?}");
}

#[test]
fn deletion_that_stops_midway_is_no_damage_without_a_further_step() {
    let scratch = temp_dir();
    let (target, [_, new]) = unpack_series(scratch.path());
    let series = target.series();
    let steps = Vec::from_iter((series.first_step().unwrap()..new).map(|number| series.step_path(number)));
    let contents = Vec::from_iter(steps.iter().map(|path| fs::read(path).unwrap()));
    target.delete_before(new).unwrap();
    for (path, bytes) in steps.iter().zip(contents) {
        fs::write(path, bytes).unwrap();
    }
    let list = moments(&series.directory, true).unwrap();
    assert!(list.damage.is_empty() && list.ranges.len() == 1, "{list:?}");
}

#[test]
fn known_loss_of_a_stopped_node_fails_the_check_and_the_import() {
    let scratch = Scratch::new();
    let directory = scratch.back_up("backup", &[b"saved"], 1).unwrap();
    // The manifests of earlier releases have no checksum, which would cover the report.
    let manifest = fs::read_to_string(directory.join(MANIFEST)).unwrap();
    fs::write(directory.join(MANIFEST), manifest.splitn(3, '\n').last().unwrap()).unwrap();
    // The report's keys, the last committed and the last held entry, and the expected loss.
    let cases = [
        ("damage = []", 1, 3, None),
        ("damage = []", 2, 3, Some("the committed entries 2 to 2 of shard 0 are left out")),
        ("damage = ['a lane is lost']", 1, 1, Some("a lane is lost")),
        ("damage = ['a checkpoint is damaged']\nis_damage_harmless = true", 1, 1, None),
    ];
    for (keys, committed, held, loss) in cases {
        let shard = format!("[[shard]]\ncommitted = {committed}\nheld = {held}\nheld_term = 1\n");
        fs::write(directory.join(STOPPED), format!("node = 1\ntorn = ['a last write']\n{keys}\n{shard}")).unwrap();
        assert_eq!(BackupImage::open(&directory, None).unwrap().losses, Vec::from_iter(loss), "{keys}");
        assert_eq!(verify(&directory).is_err(), loss.is_some(), "{keys}");
        if let Some(loss) = loss {
            assert!(complete_checkpoint(&directory).unwrap_err().contains(loss));
        }
    }
}

#[test]
fn earlier_stand_in_is_a_loss_only_if_it_ends_a_stream() {
    for streams in [false, true] {
        let directory = temp_dir();
        let shard = ShardId(0);
        let lost = EntryId { term: crate::types::Term(1), index: Index(2) };
        let mut stand_in = [0; crate::limits::RECORD_HEADER_BYTES];
        record::encode(RecordHeader::stand_in(shard, lost, lost.index), &[], &mut stand_in);
        let mut output = BackupOutput::create(directory.path()).unwrap();
        output.add_shard(Index::ZERO, &[]).unwrap();
        let entries = [entry(shard, 1, b"sound"), stand_in.to_vec(), entry(shard, 3, b"later")];
        output.append(shard, &entries.concat(), Index(3)).unwrap();
        output.finish(Backup::without_shards(CLUSTER, streams, false), None, None).unwrap();
        let refusal = verify(directory.path()).err();
        assert_eq!(refusal.is_some_and(|it| it.contains("entries 2 to 3 of shard 0 are left out")), streams);
    }
}
