//! The file with the founding and the level.
#![allow(clippy::unwrap_used)]

use std::fs;

use super::*;
use crate::support::{TempDir, temp_dir};

fn empty_directory() -> (TempDir, Config) {
    let directory = temp_dir();
    let mut config = Config::load(concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/example/node1.toml").as_ref()).unwrap();
    config.data_dir = directory.path().to_owned();
    (directory, config)
}

fn load(config: &Config) -> SharedFounding {
    SharedFounding::load(config, None, &mut PeerRecords::default()).unwrap()
}

fn save(founding: &SharedFounding, config: &Config) {
    founding.save(&config.data_dir, &PeerRecords::default()).unwrap();
}

#[test]
fn slow_start_does_not_count_as_waiting_for_peers() {
    let (_directory, config) = empty_directory();
    let founding = load(&config);
    founding.lock().started_at = Instant::now().checked_sub(FOUNDING_DELAY);
    assert!(founding.may_found());
    crate::support::wait_for("a new wait for the peers", || {
        founding.restart_delay();
        !founding.may_found()
    });
}

#[test]
fn history_has_format_2_until_its_founding_is_whole() {
    const FIXTURE: &str = include_str!("../../../tests/formats/history-2");
    let (_directory, config) = empty_directory();
    fs::write(config.data_dir.join(RESTORED_FILE), FIXTURE).unwrap();
    let founding = load(&config);
    save(&founding, &config);
    let [given, saved] = [RESTORED_FILE, FILE].map(|name| config.data_dir.join(name));
    let expected = HistoryFile { level: Some(7), ..read_toml(&given).unwrap().unwrap() };
    assert_eq!(read_toml(&saved).unwrap(), Some(expected));

    founding.lock().state.adopt(FoundingId::new(0x1234_5678_0000_0007).unwrap());
    save(&founding, &config);
    for name in [FILE, RESTORED_FILE] {
        assert_eq!(read_toml::<HistoryFile>(&config.data_dir.join(name)).unwrap().unwrap().format, 1);
    }
}

#[test]
fn new_level_counts_once_it_is_saved_in_format_3() {
    let (_directory, config) = empty_directory();
    let founding = load(&config);
    founding.lock().state.adopt(FoundingId::new(0x1234_5678_9abc_def0).unwrap());
    founding.lock().state.saved.concluded_level = ClusterLevel::Own;
    assert!(founding.save(&config.data_dir.join("missing"), &PeerRecords::default()).is_err());
    assert_eq!(founding.durable_level().cluster, ClusterLevel::Last);
    assert!(founding.has_unsaved_change());
    save(&founding, &config);
    assert!(!founding.has_unsaved_change());
    assert_eq!(founding.durable_level().cluster, ClusterLevel::Own);
    let saved = fs::read_to_string(config.data_dir.join(FILE)).unwrap();
    assert_eq!(saved, include_str!("../../../tests/formats/history-3"));
    assert_eq!(load(&config).durable_level().cluster, ClusterLevel::Own);
}

#[test]
fn saved_level_is_taken_back_only_until_the_node_has_risen() {
    for (has_risen, level) in [(false, ClusterLevel::Last), (true, ClusterLevel::Own)] {
        let (_directory, config) = empty_directory();
        let founding = load(&config);
        founding.lock().state.saved.concluded_level = ClusterLevel::Own;
        save(&founding, &config);
        assert_eq!(founding.lock().state.saved.level.rise_to(level), has_risen);
        founding.lock().state.saved.concluded_level = ClusterLevel::Last;
        founding.begin_save();
        assert_eq!(founding.durable_level().cluster, level, "the file may be replaced at any moment");
        save(&founding, &config);
        assert_eq!(load(&config).level().cluster, level);
    }
}

#[test]
fn engine_of_the_last_release_is_remembered_until_another_attaches_or_its_file_is_removed() {
    for is_replaced in [true, false] {
        let (_directory, config) = empty_directory();
        fs::write(config.data_dir.join(FILE), include_str!("../../../tests/formats/history-2")).unwrap();
        assert_eq!(load(&config).level().stated(), ClusterLevel::Own, "the cluster has had no engine");
        fs::write(config.data_dir.join(TAKEOVER_FILE), "").unwrap();
        let upgraded = load(&config);
        upgraded.reread_holds(&config.data_dir);
        save(&upgraded, &config);

        let founding = load(&config);
        founding.reread_holds(&config.data_dir);
        assert_eq!(founding.level().stated(), ClusterLevel::Last);
        if is_replaced {
            assert!(founding.lock().state.saved.level.admit_engine(ClusterLevel::Own));
            save(&founding, &config);
        } else {
            assert!(holds::remove(&config.data_dir, holds::ENGINE_HOLD).unwrap());
            founding.reread_holds(&config.data_dir);
        }
        assert_eq!([founding, load(&config)].map(|it| it.level().stated()), [ClusterLevel::Own; 2]);
    }
}

#[test]
fn file_of_a_hold_counts_while_the_node_runs_and_only_at_the_last_level() {
    let (_directory, config) = empty_directory();
    let founding = load(&config);
    holds::create(&config.data_dir, holds::OPERATOR_HOLD).unwrap();
    founding.reread_holds(&config.data_dir);
    assert!(founding.level().is_held);
    assert!(founding.lock().state.saved.level.rise_to(ClusterLevel::Own));
    save(&founding, &config);
    founding.reread_holds(&config.data_dir);
    assert_eq!([founding, load(&config)].map(|it| it.level().is_held), [false; 2]);
}

#[test]
fn restored_node_awaits_the_library_of_its_engine() {
    for (has_streams, stated) in [(true, ClusterLevel::Last), (false, ClusterLevel::Own)] {
        let (_directory, mut config) = empty_directory();
        config.engine.streams = has_streams;
        write_new(&config, true).unwrap();
        let restored = load(&config);
        save(&restored, &config);
        assert_eq!([restored, load(&config)].map(|it| it.level().stated()), [stated; 2]);
    }
}

#[test]
fn only_a_joining_node_awaits_the_library_of_its_first_engine() {
    let cases = [(true, true, ClusterLevel::Last), (true, false, ClusterLevel::Own), (false, true, ClusterLevel::Own)];
    for (joins, has_streams, stated) in cases {
        let (_directory, mut config) = empty_directory();
        if joins {
            fs::write(config.data_dir.join(WAITING_FILE), "").unwrap();
        }
        config.engine.streams = has_streams;
        let new = load(&config);
        save(&new, &config);
        assert_eq!([new, load(&config)].map(|it| it.level().stated()), [stated; 2]);
    }
}

#[test]
fn waiting_node_is_a_member_only_once_its_founding_is_saved() {
    let (_directory, config) = empty_directory();
    fs::write(config.data_dir.join(WAITING_FILE), "").unwrap();
    let waiting = load(&config);
    let founding = FoundingId::new(0x1234_5678_9abc_def0);
    waiting.lock().state.on_note(NodeId(2), Origin { founding, exists: true, rival: None });
    assert!(waiting.save(&config.data_dir.join("missing"), &PeerRecords::default()).is_err());
    assert!(waiting.has_unsaved_change() && is_waiting(&config.data_dir));
    assert_eq!((waiting.origin().founding, waiting.lock().state.is_proven(NodeId(2))), (None, false));

    save(&waiting, &config);
    assert!(waiting.lock().state.is_proven(NodeId(2)));
    // Without its history, the directory still has entries.
    fs::remove_file(config.data_dir.join(FILE)).unwrap();
    assert!(!is_waiting(&config.data_dir));
}
