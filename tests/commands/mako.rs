//! `config import-mako`: converts Mako's files to nodes' configurations.

use std::path::Path;

use plimsoll::config::Config;

use crate::support::temp_dir;
use crate::{output_texts, run, run_failing};

fn example(name: &str) -> String {
    format!("{}/tests/mako/{name}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn import_converts_makos_files_and_overwrites_nothing() {
    let directory = temp_dir();
    let output = directory.path().join("made");
    let files = ["six-partitions.yml", "processes.yml", "mode.yml"].map(example);
    let mut arguments = vec!["config", "import-mako", "--lanes", "3", "--cluster", "books", "-o"];
    let output_text = output.display().to_string();
    arguments.push(&output_text);
    arguments.extend(files.iter().map(String::as_str));

    let (printed, errors) = output_texts(&run(&arguments));
    assert_eq!(printed.lines().count(), 4, "{printed}{errors}");
    assert!(errors.contains("site.client does not concern replication"), "{errors}");
    for (process, node) in [("localhost", 1), ("p1", 2), ("p2", 3), ("learner", 4)] {
        let config = Config::load(&output.join(format!("{process}.toml"))).unwrap();
        assert_eq!((config.node, config.shards, config.lanes, &*config.cluster), (node, 6, 3, "books"));
        assert_eq!(config.data_dir, Path::new("/var/lib/plimsoll").join(process));
    }
    assert!(run_failing(&arguments).contains("localhost.toml already exists"));
}

#[test]
fn import_errors_name_the_cause_in_one_line() {
    let printed = run_failing(&["config", "import-mako", &example("mode.yml"), "/nowhere/at-all.yml"]);
    assert!(printed.contains("/nowhere/at-all.yml"), "{printed}");
    let printed = run_failing(&["config", "import-mako", &example("six-partitions.yml")]);
    assert!(printed.contains("process does not name s101"), "{printed}");
    let printed = run_failing(&["config", "import-mako", &example("mode.yml"), "-o", "/nowhere"]);
    assert!(printed.contains("site.server is missing"), "{printed}");
}
