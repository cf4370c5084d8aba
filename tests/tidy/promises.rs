//! The manual keeps up with the code: each guarantee names tests that exist, and all problems and modules are listed.

use std::fs;

use crate::source::root;

/// Returns the name and the file of each link of the form "[`name`](../file.rs)".
fn named_tests(text: &str) -> Vec<(&str, &str)> {
    let links = text.split("[`").skip(1).filter_map(|link| link.split_once(')')?.0.split_once("`](../"));
    links.filter(|(_, file)| file.ends_with(".rs")).collect()
}

/// Returns whether a source has a test of this name that runs. An ignored test runs if one of the `scripts` names it.
fn has_test(source: &str, name: &str, scripts: &str) -> bool {
    let Some((before, _)) = source.split_once(&format!("fn {name}()")) else { return false };
    let attributes: Vec<&str> =
        before.trim_end().lines().rev().map(str::trim).take_while(|line| line.starts_with("#[")).collect();
    let is_ignored = attributes.iter().any(|attribute| attribute.starts_with("#[ignore"));
    attributes.contains(&"#[test]") && (!is_ignored || scripts.contains(name))
}

#[test]
fn every_guarantee_names_a_test_that_exists() {
    let page = fs::read_to_string(root().join("docs/guarantees.md")).unwrap();
    let is_promise = |line: &&str| line.starts_with("| ") && !line.ends_with("| Test |");
    let promises: Vec<&str> = page.lines().filter(is_promise).collect();
    assert!(promises.len() >= 20, "only {} promises were found", promises.len());
    let guests = fs::read_dir(root().join("tests/vm/guest")).unwrap();
    let scripts: String = guests.map(|script| fs::read_to_string(script.unwrap().path()).unwrap()).collect();
    for promise in promises {
        let tests = named_tests(promise);
        assert!(!tests.is_empty(), "no test is named in: {promise}");
        for (name, file) in tests {
            let source = fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
            assert!(has_test(&source, name, &scripts), "{file} has no test {name}");
        }
    }
}

#[test]
fn functions_that_do_not_run_are_no_tests() {
    let source = "fn helper() {}\n#[test]\n#[ignore]\nfn slow() {}\n    #[test]\n    fn runs() {}\n";
    assert_eq!(["helper", "slow", "runs", "run"].map(|name| has_test(source, name, "")), [false, false, true, false]);
    assert!(has_test(source, "slow", "cluster --ignored slow"));
}

#[test]
fn every_problem_is_documented_with_its_effect() {
    let page = fs::read_to_string(root().join("docs/health.md")).unwrap();
    let source = fs::read_to_string(root().join("src/health/problem.rs")).unwrap();
    let (_, table) = source.split_once("\nproblems! {\n").unwrap();
    let rows: Vec<&str> = table.lines().take_while(|line| *line != "}").filter(|line| !line.is_empty()).collect();
    assert!(rows.len() > 20, "only {} problems were found", rows.len());
    for row in rows {
        let [_, effect, name, ..] = row.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{row}") };
        let effect = effect.replace("NodeOutage", "node_outage").to_lowercase();
        let documented = format!("| `{}` | `{effect}` |", name.trim_matches('"'));
        assert!(page.contains(&documented), "docs/health.md lacks {documented}");
    }
}

#[test]
fn map_of_the_crate_has_every_module() {
    let source = fs::read_to_string(root().join("docs/architecture.md")).unwrap();
    let directories = fs::read_dir(root().join("src")).unwrap().flatten().filter(|entry| entry.path().is_dir());
    for module in directories.map(|entry| entry.file_name().into_string().unwrap()) {
        let is_listed = source.contains(&format!("\n{module}/ "));
        assert!(is_listed, "the map in docs/architecture.md lacks {module}");
    }
}
