//! `append` and `read`.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use plimsoll::local::ClusterOptions;
use rustix::process::{Pid, Signal};

use crate::{NODE_1, cluster, output_texts, plimsoll, run, run_expecting, run_failing, run_with_input, small};

#[test]
fn append_and_read_support_every_format() {
    let (cluster, config) = cluster("forms", &small(3));
    let input = cluster.directory().join("input");
    let input = input.display().to_string();

    fs::write(&input, "first\n\nsecond\nlast without a line feed").unwrap();
    let printed = run_expecting(0, &["append", "--config", &config, "--input", &input, "--epoch", "9"]);
    // The first entries are the founder's no-op and the steps by which the members have joined.
    assert!(printed.starts_with("3 records committed at indices 6 to 8, 0 unknown"), "{printed}");
    fs::write(&input, "abcdefgh--").unwrap();
    let printed = run_expecting(0, &["append", "--config", &config, "--input", &input, "--record-bytes", "4"]);
    assert!(printed.starts_with("3 records committed at indices 9 to 11"), "{printed}");
    let output = run_with_input(b"from\nstandard input\n", &["append", "--config", &config]);
    let (printed, errors) = output_texts(&output);
    assert_eq!((output.status.code(), errors.as_str()), (Some(0), ""));
    assert!(printed.starts_with("2 records committed at indices 12 to 13"), "{printed}");

    let read = |more: &[&str]| run_expecting(0, &[&["read", "--config", &config], more].concat());
    // Reads from the leader: another node may not yet have received the last commit index.
    let all = "first\nsecond\nlast without a line feed\nabcd\nefgh\n--\nfrom\nstandard input\n";
    let leader = run_expecting(0, &["status", "--config", &config, "--json"]);
    let leader = crate::json(&leader)["shards"][0]["leader"].to_string();
    assert_eq!(read(&["--node", &leader]), all);
    assert_eq!(read(&["--node", &leader, "--from", "12"]), "from\nstandard input\n");
    assert_eq!(read(&["--node", &leader, "--from", "14"]), "");
    assert_eq!(read(&["--node", &leader, "--from", "9", "--output", "raw"]), "abcdefgh--fromstandard input");
    let hex = read(&["--node", &leader, "--output", "hex"]);
    let lines: Vec<Vec<&str>> = hex.lines().map(|line| line.split(' ').collect()).collect();
    assert_eq!(lines.len(), 8);
    assert_eq!((lines[0][0], lines[0][2], lines[0][3], lines[0][4]), ("6", "1", "9", "6669727374"));
    assert_eq!((lines[3][0], lines[3][2], lines[3][3], lines[3][4]), ("9", "1", "0", "61626364"));

    assert!(run_failing(&["read", "--config", &config, "--shard", "1"]).contains("shard 1"));
    assert!(run_failing(&["read", "--config", &config, "--node", "7"]).contains("node 7"));
    let nothing = run_failing(&["append", "--config", &config, "--input", "/nowhere/at-all"]);
    assert!(nothing.contains("/nowhere/at-all"), "{nothing}");
}

#[test]
fn append_resumes_only_the_input_of_the_earlier_run() {
    let (_cluster, config) = cluster("resume", &ClusterOptions { shards: 3, ..small(1) });
    let append = |input: &str, more: &[&str]| {
        let output =
            run_with_input(input.as_bytes(), &[&["append", "--config", &config, "--timeout", "60"], more].concat());
        let (printed, errors) = output_texts(&output);
        format!("{}: {printed}{errors}", output.status.code().unwrap())
    };
    for (input, expected) in [
        ("a\nb\n", "0: records in shard 0: 2, of which 2 are new"),
        ("a\nb\nc\n", "0: records in shard 0: 3, of which 1 are new"),
        ("a\nb\nc\n", "0: records in shard 0: 3, of which 0 are new"),
        ("a\nb\nx\ny\n", "record 3 of the input differs"),
        ("a\n", "the input ends after 1 records, but shard 0 has 3"),
        ("x\nb\nc\nd\n", "record 1 of the input differs"),
        ("a\nb\nc\nd\nhal", "1: records in shard 0: 4, of which 1 are new"),
        ("a\nb\nc\nd\nhalf", "add --commit-unfinished"),
    ] {
        let said = append(input, &["--resume"]);
        assert!(said.contains(expected), "{said}");
    }
    for more in [&["--resume", "--commit-unfinished"][..], &["--resume"]] {
        assert!(append("a\nb\nc\nd\nhalf", more).starts_with("0: records in shard 0: 5,"));
    }
    assert!(append("plain\n", &[]).contains("writer"));
    assert_eq!(run_expecting(0, &["read", "--config", &config]), "a\nb\nc\nd\nhalf\n");
    assert!(run_expecting(0, &["read", "--config", &config, "--json"]).contains(r#""number":3"#));

    assert!(append("", &["--shard", "2", "--resume"]).starts_with("0: "));
    assert!(append("plain\n", &["--shard", "2"]).contains("writer"));

    let said = append("aaaabb", &["--shard", "2", "--resume", "--record-bytes", "4"]);
    assert!(said.starts_with("1: records in shard 2: 1,") && said.contains("inside record 2, after 2 bytes"), "{said}");
    let said = append("aaaabbbbc", &["--shard", "2", "--resume", "--record-bytes", "4", "--commit-unfinished"]);
    assert!(said.starts_with("0: records in shard 2: 3,"), "{said}");

    // A refused input opens no writer.
    assert!(append("hal", &["--shard", "1", "--resume"]).starts_with("1: "));
    assert!(append("", &["--shard", "1", "--resume", "--input", "/"]).starts_with("2: "));
    assert!(append("plain\n", &["--shard", "1"]).starts_with("0: "));
    assert!(append("a\n", &["--shard", "1", "--resume"]).contains("would lock its clients out"));
}

#[test]
fn append_cleans_text_and_resumes_after_uncleaned_records() {
    let (_cluster, config) = cluster("text", &ClusterOptions { shards: 2, ..small(1) });
    let append = |input: &[u8], more: &[&str]| {
        run_with_input(input, &[&["append", "--config", &config, "--timeout", "60"], more].concat()).status.success()
    };
    assert!(append("\u{feff}one\r\ntwo\rthree".as_bytes(), &[]) && append(b"\xff\xfe4\0\r\0\n\0", &[]));
    assert_eq!(run_expecting(0, &["read", "--config", &config]), "one\ntwo\nthree\n4\n");

    // Release 0.1.3 has split all text as --lines does.
    let mut input = "\u{feff}a\r\n\r\nb\rc\nd\n".to_owned();
    assert!(append(input.as_bytes(), &["--shard", "1", "--resume", "--lines"]));
    for more in ["e\r\n\r\n", "f\r\n"] {
        input += more;
        assert!(append(input.as_bytes(), &["--shard", "1", "--resume"]));
    }
    assert_eq!(run_expecting(0, &["read", "--config", &config, "--shard", "1"]), "\u{feff}a\r\n\r\nb\rc\nd\ne\nf\n");
}

#[test]
fn append_that_has_waited_for_its_input_locks_out_no_client() {
    let (_cluster, config) = cluster("late-input", &small(1));
    let plain = ["append", "--config", &config, "--timeout", "60"];
    let mut late = plimsoll(&plain).arg("--resume").stdin(Stdio::piped()).spawn().unwrap();
    let mut pipe = late.stdin.take().unwrap();
    // These empty lines exceed the pipe, so the command has checked the shard when the write ends.
    pipe.write_all(&vec![b'\n'; 2 << 20]).unwrap();
    assert!(run_with_input(b"before\n", &plain).status.success());
    pipe.write_all(b"late\n").unwrap();
    drop(pipe);
    assert_eq!(late.wait().unwrap().code(), Some(2));
    assert!(run_with_input(b"after\n", &plain).status.success());
}

#[test]
fn append_leaves_a_prefix_in_a_full_log() {
    let (cluster, config) = cluster("prefix", &ClusterOptions { segment_mib: 8, capacity_mib: 64, ..small(1) });
    let line = |number: usize| format!("{number} {}\n", "x".repeat(number % 2 * 300_000));
    let lines: String = (0..500).map(line).collect();
    let input = cluster.directory().join("input");
    fs::write(&input, &lines).unwrap();
    let output = run(&["append", "--config", &config, "--timeout", "60", "--input", &input.display().to_string()]);
    assert_eq!(output.status.code(), Some(1), "{:?}", output_texts(&output));
    let found = run_expecting(0, &["read", "--config", &config]);
    assert!(!found.is_empty() && lines.starts_with(&found), "{:?}", output_texts(&output));
}

#[test]
fn append_reports_committed_records_if_its_input_fails() {
    let (cluster, config) = cluster("breaks-off", &small(1));
    let input = cluster.directory().join("input");
    let mut lines: Vec<u8> = (0..5).flat_map(|line| format!("line {line}\n").into_bytes()).collect();
    lines.resize(lines.len() + plimsoll::limits::RECORD_BYTES_MAX + 1, b'x');
    fs::write(&input, lines).unwrap();
    let output = run(&["append", "--config", &config, "--input", &input.display().to_string()]);
    let (printed, errors) = output_texts(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}\n{errors}");
    assert!(printed.starts_with("5 records committed at indices 2 to 6, 0 unknown"), "{printed}");
    assert!(errors.contains("nothing more was sent: record 6: "), "{errors}");
    assert_eq!(run_expecting(0, &["read", "--config", &config]), "line 0\nline 1\nline 2\nline 3\nline 4\n");
}

#[test]
fn records_of_every_acks_level_reach_every_replica() {
    let (mut cluster, config) = cluster("acks", &small(3));
    let mut expected = String::new();
    for (acks, state) in
        [("none", "accepted by the leader"), ("leader", "written by the leader"), ("quorum", "committed")]
    {
        let lines: String = (0..500).map(|number| format!("{acks} {number}\n")).collect();
        let output = run_with_input(lines.as_bytes(), &["append", "--config", &config, "--acks", acks]);
        let (printed, errors) = output_texts(&output);
        assert_eq!(output.status.code(), Some(0), "{printed}{errors}");
        assert!(printed.starts_with(&format!("500 records {state} at indices ")), "{printed}");
        expected += &lines;
    }
    // The last 500 records are on a quorum, and so are all earlier ones.
    for id in cluster.ids() {
        let mut follow = plimsoll(&["read", "--config", &config, "--follow", "--node", &id.to_string()])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(follow.stdout.take().unwrap()).lines().map(Result::unwrap);
        let found: String = lines.take(1500).map(|line| line + "\n").collect();
        follow.kill().unwrap();
        follow.wait().unwrap();
        assert!(found == expected, "node {id} has other records");
    }
    cluster.check_running().unwrap();
}

#[test]
fn follow_prints_later_records_until_stopped() {
    let (_cluster, config) = cluster("follow", &small(1));
    let mut follow = plimsoll(&["read", "--config", &config, "--follow"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines().map(Result::unwrap);
    for record in ["one", "two", "three"] {
        let output = run_with_input(record.as_bytes(), &["append", "--config", &config]);
        assert_eq!(output.status.code(), Some(0), "{:?}", output_texts(&output));
        assert_eq!(lines.next().unwrap(), record);
    }
    let pid = Pid::from_raw(follow.id() as i32).unwrap();
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(lines.next(), None, "more records were printed");
    assert_eq!(follow.wait().unwrap().code(), Some(0));
}

#[test]
fn status_of_a_full_log_names_the_shard_that_fills_it() {
    let (_cluster, config) =
        cluster("filled", &ClusterOptions { shards: 2, segment_mib: 8, capacity_mib: 64, ..small(1) });
    let input = std::path::Path::new(&config).with_file_name("input");
    let append = |shard: &str, len_bytes: usize| {
        std::fs::write(&input, vec![b'x'; len_bytes]).unwrap();
        let arguments = ["append", "--config", &config, "--shard", shard, "--record-bytes", "20000", "--input"];
        plimsoll(&arguments).arg(&input).output().unwrap().status.success()
    };
    assert!(append("1", 10));
    assert!(!append("0", 64 << 20));
    let (status, _) = output_texts(&run(&["status", "--config", &config]));
    assert!(status.contains("Let it drop old entries of shard 0: "), "{status}");
}

#[test]
fn status_names_the_shard_to_release_and_late_readers_learn_where_to_continue() {
    let (cluster, config) =
        cluster("release", &ClusterOptions { shards: 2, segment_mib: 8, capacity_mib: 72, ..small(1) });
    let append = |shard: &str, mib: usize| {
        let arguments = ["append", "--config", &config, "--shard", shard, "--record-bytes", "65536"];
        let output = run_with_input(&vec![b'x'; mib << 20], &arguments);
        assert_eq!(output.status.code(), Some(0), "{:?}", output_texts(&output));
    };
    // Shard 0 has more records, but shard 1 has the oldest.
    append("1", 16);
    append("0", 40);
    let advice = "Let it drop old entries of shard 1: ";
    let status = run_expecting(0, &["status", "--config", &config]);
    assert!(status.contains(advice), "{status}");

    let beyond = run_failing(&["release", "--config", &config, "--shard", "1", "--through", "9999"]);
    assert!(beyond.contains("shard 1 ends with 257"), "{beyond}");
    run_expecting(0, &["release", "--config", &config, "--shard", "1", "--through", "257"]);
    run_expecting(0, &["release", "--config", &config, "--shard", "0", "--through", "641"]);
    append("0", 32);
    let late = run_failing(&["read", "--config", &config, "--shard", "1", "--from", "2"]);
    let first = late.trim_end().rsplit_once("Continue with --from ").unwrap().1;
    assert!(late.contains(&format!("its log begins with {first};")), "{late}");
    run_expecting(0, &["read", "--config", &config, "--shard", "1", "--from", first]);
    assert!(cluster.log(NODE_1).contains(advice), "{}", cluster.log_tail(NODE_1));

    let output = run_with_input(b"a\n", &["append", "--config", &config, "--shard", "1", "--resume"]);
    let (_, errors) = output_texts(&output);
    assert!(!output.status.success() && errors.contains("shard 1 takes no writer"), "{errors}");
}
