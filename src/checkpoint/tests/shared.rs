//! Version 2 of the manifest, and the files that an engine links.

use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use super::*;

impl TestStore {
    /// Creates a file of the engine's tables.
    fn table(&self, name: &str, content: &[u8]) -> PathBuf {
        let path = self.1.path().join(name);
        fs::write(&path, content).unwrap();
        path
    }

    /// Saves links to these files, and a file `tables` of its own.
    fn save_links(&self, tables: &[&Path]) -> io::Result<Checkpoint> {
        let mut writer = self.0.begin(ClusterId(7), vec![Index(1)]).unwrap();
        writer.use_version_2(None, None);
        fs::write(writer.path().join("tables"), "rows").unwrap();
        for table in tables {
            fs::hard_link(table, writer.path().join(table.file_name().unwrap())).unwrap();
        }
        writer.save()
    }
}

/// Changes a byte, and leaves the time of the file as it is.
fn decay(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    let time = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"?", 0).and_then(|()| file.set_modified(time)).unwrap();
}

#[test]
fn stored_checkpoint_of_version_2_opens() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/checkpoint-2");
    let Checkpoint { manifest, .. } = Checkpoint::open_verified(&path, &mut |_| true).unwrap();
    assert_eq!(
        (&manifest.covered[..], manifest.digest),
        (&[Index(4711), Index(0)][..], Some(TableDigest::new(3, 0xc0ff_ee00)))
    );
    assert_eq!(
        manifest.author,
        Some(CheckpointAuthor { history: 0xc0_ffee_00c0_ffee, node: crate::NodeId(2), is_checked: true })
    );
    assert_eq!(Vec::from_iter(manifest.files.iter().map(|file| file.is_linked)), [true, false]);
    assert_eq!(manifest.encode(), fs::read_to_string(path.join(MANIFEST)).unwrap());
}

#[test]
fn manifest_has_version_1_unless_the_writer_is_told() {
    let store = TestStore::new();
    assert!(store.save(1).manifest().encode().starts_with("plimsoll-checkpoint 1\n"));
}

#[test]
fn linked_file_inherits_its_checksum_until_it_is_written() {
    let store = TestStore::new();
    let table = store.table("1.sst", b"first");
    let first = store.save_links(&[&table]).unwrap();
    decay(&table);
    let second = store.save_links(&[&table]).unwrap();
    assert_eq!(second.manifest().files, first.manifest().files);
    assert!(second.verify().unwrap_err().to_string().contains("1.sst does not match"));

    let later =
        fs::metadata(second.path().join(MANIFEST)).unwrap().modified().unwrap() + std::time::Duration::from_secs(1);
    File::open(&table).unwrap().set_modified(later).unwrap();
    store.save_links(&[&table]).unwrap().verify().unwrap();
}

#[test]
fn lent_checkpoint_shares_only_the_linked_files() {
    let store = TestStore::new();
    let table = store.table("1.sst", b"first");
    let checkpoint = store.save_links(&[&table]).unwrap();
    let lent = store.0.lend(&checkpoint, &mut |_| true).unwrap();
    assert_eq!(fs::metadata(lent.path().join("1.sst")).unwrap().ino(), fs::metadata(&table).unwrap().ino());
    assert_eq!(fs::read(lent.path().join("tables")).unwrap(), b"rows");
    for name in ["tables", MANIFEST] {
        fs::write(lent.path().join(name), "changed").unwrap();
    }
    store.0.remove_unused().unwrap();
    fs::remove_file(lent.path().join("1.sst")).unwrap();
    drop(lent);
    store.0.newest().unwrap().unwrap().verify().unwrap();
    assert!(store.0.unfinished().unwrap().is_empty());
}

#[test]
#[cfg(feature = "node")]
fn node_and_engine_link_each_others_files() {
    let Some(()) = crate::support::require("root", as_user(NODE_USER, || ())) else { return };
    let store = TestStore::new();
    fs::set_permissions(store.1.path(), fs::Permissions::from_mode(0o777)).unwrap();
    as_user(NODE_USER, || store.0.create().and_then(|()| store.0.open_to_group())).unwrap().unwrap();
    for [writer, reader] in [[NODE_USER, ENGINE_USER], [ENGINE_USER, NODE_USER]] {
        let save = || store.save_links(&[&store.table(&format!("{writer}.sst"), b"rows")]).unwrap();
        let checkpoint = as_user(writer, save).unwrap();
        let lent = as_user(reader, || store.0.lend(&checkpoint, &mut |_| true).unwrap()).unwrap();
        let [saved, lent] =
            [checkpoint.path(), lent.path()].map(|it| fs::metadata(it.join(format!("{writer}.sst"))).unwrap());
        assert_eq!(saved.ino(), lent.ino());
        assert_eq!(mode_of(&checkpoint.path().join("tables")) & 0o020, 0, "the group can write an unlinked file");
    }
}

#[test]
#[cfg(feature = "node")]
fn search_finds_decay_although_each_read_meets_a_newer_checkpoint() {
    for decayed in 0..3 {
        let store = TestStore::new();
        let tables = [0, 1, 2].map(|number| store.table(&format!("{number}.sst"), &vec![number; 2 << 20]));
        let tables = tables.each_ref().map(PathBuf::as_path);
        drop(store.save_links(&tables).unwrap());
        decay(tables[decayed]);
        let mut read_bytes = 0;
        let found = DecaySearch::new(&store.0).run(&mut |len_bytes| {
            read_bytes += len_bytes;
            drop(store.save_links(&tables).unwrap());
            store.0.remove_unused().is_ok()
        });
        let (path, damage) = found.unwrap().unwrap();
        assert!(damage.to_string().contains(&format!("{decayed}.sst does not match")), "{damage}");
        assert!(Some(path) == store.0.newest_path() && read_bytes < 7 << 20, "{read_bytes} bytes were read");

        // A peer's checkpoints replace the own ones, so nothing but the mark knows the file.
        store.0.remove_all_but(0).unwrap();
        drop(store.save_links(&[]).unwrap());
        assert!(store.save_links(&tables).unwrap_err().to_string().contains("plimsoll resync"));
    }
}

#[test]
#[cfg(feature = "node")]
fn interrupted_search_goes_on_after_the_last_long_file() {
    let store = TestStore::new();
    let tables = [0, 1].map(|number| store.table(&format!("{number}.sst"), &[number]));
    tables.iter().for_each(|table| File::options().write(true).open(table).unwrap().set_len(64 << 20).unwrap());
    drop(store.save_links(&tables.each_ref().map(PathBuf::as_path)).unwrap());
    let mut read_mib = 0;
    let mut count_until = |search: DecaySearch<'_>, last_mib| {
        let ended = search.run(&mut |len_bytes| {
            read_mib += len_bytes >> 20;
            read_mib < last_mib
        });
        (ended.is_ok(), read_mib)
    };
    assert_eq!(count_until(DecaySearch::new(&store.0), 70), (false, 70));
    assert_eq!(count_until(DecaySearch::interrupted(&store.0).unwrap(), 1000), (true, 70 + 64));
    assert!(DecaySearch::interrupted(&store.0).is_none());
}

#[test]
fn stored_mark_opens_and_counts_only_while_it_is_matched_and_whole() {
    let stored = include_bytes!("../../../tests/formats/mark-1/mark");
    let mark = TablesMark::decode(stored).unwrap();
    assert!(mark.has_history(0xc0ffee) && mark.manifest.covered == [Index(4711)] && mark.replay(0).is_some());
    assert_eq!(mark.encode(), stored);
    assert!((0..stored.len()).all(|len| TablesMark::decode(&stored[..len]).is_none()));

    let store = TestStore::new();
    let is_matched = || store.0.read_mark().unwrap().map(|mark| mark.is_matched);
    assert_eq!(is_matched(), None);
    for _ in 0..2 {
        store.0.write_mark(&mark).unwrap();
        assert_eq!(is_matched(), Some(true));
        store.0.unmatch_mark().unwrap();
        assert_eq!(is_matched(), Some(false));
    }
    assert!(store.0.newest().unwrap().is_none() && store.0.unfinished().unwrap().is_empty());
}
