//! Every relative link of a Markdown page leads to a file, and to a heading if it has an anchor. The manual's
//! index links to every page.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use crate::source::{collect, root};

#[test]
fn every_link_leads_somewhere() {
    let mut wrong = String::new();
    let mut count = 0;
    for page in pages() {
        for (line, target) in relative_links(&fs::read_to_string(&page).unwrap()) {
            count += 1;
            if let Err(why) = follow(&page, &target) {
                let _ = writeln!(wrong, "{}:{line}: {target}: {why}", page.strip_prefix(root()).unwrap().display());
            }
        }
    }
    assert!(wrong.is_empty(), "broken links:\n{wrong}");
    assert!(count > 300, "only {count} links were found");
}

#[test]
fn index_lists_every_page() {
    let index = fs::read_to_string(root().join("docs/README.md")).unwrap();
    let resolve =
        |target: &str| target.strip_prefix("../").map_or(root().join("docs").join(target), |it| root().join(it));
    let listed: BTreeSet<PathBuf> = relative_links(&index).iter().map(|(_, target)| resolve(target)).collect();
    let mut missing = pages();
    missing.retain(|page| !listed.contains(page) && !page.ends_with("README.md"));
    assert!(missing.is_empty(), "docs/README.md lacks {missing:?}");
}

#[test]
fn links_are_found_outside_code() {
    let page = "[`a`](a.md#b), ![c](c.svg \"title\")\n```\nf[0](x)\n```\n`f[0](y)` [d](https://d.example) [e](#e)\n[f]: f.md\n";
    let expected = [(1, "a.md#b"), (1, "c.svg"), (5, "#e"), (6, "f.md")];
    assert_eq!(relative_links(page), expected.map(|(line, target)| (line, target.to_owned())));
}

#[test]
fn anchors_are_those_of_github() {
    let page = "# A client's file\n## `[[log.x_y]]`\n```\n# comment\n```\n## 1. Re-run\n### 1. Re-run\n#hash\n";
    assert_eq!(Vec::from_iter(anchors(page)), ["1-re-run", "1-re-run-1", "a-clients-file", "logx_y"]);
}

#[test]
fn missing_files_and_headings_are_found() {
    let readme = root().join("README.md");
    for target in ["#plimsoll", "docs", "docs/testing.md#testing"] {
        assert_eq!(follow(&readme, target), Ok(()), "{target}");
    }
    assert_eq!(follow(&readme, "docs/none.md"), Err("no such file"));
    assert_eq!(follow(&readme, "docs/testing.md#plimsoll"), Err("no such heading"));
}

/// Returns all Markdown files of the repository.
pub(crate) fn pages() -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(root()).unwrap().map(|entry| entry.unwrap().path()).collect();
    for top in ["bench", "deploy", "docs", "dpdk-bindings", "examples", "include", "sqlite", "src", "tests"] {
        collect(&root().join(top), &mut files);
    }
    // A workspace of its own has its build directory inside the tree.
    let is_built = |path: &Path| path.strip_prefix(root()).unwrap().iter().any(|part| part == "target");
    files.retain(|path| path.extension().is_some_and(|extension| extension == "md") && !is_built(path));
    files
}

/// Checks that the target of a link on `page` exists.
fn follow(page: &Path, target: &str) -> Result<(), &'static str> {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
    if !path.exists() {
        return Err("no such file");
    }
    if !anchor.is_empty() && !anchors(&fs::read_to_string(path).unwrap_or_default()).contains(anchor) {
        return Err("no such heading");
    }
    Ok(())
}

/// Returns the line and the target of each link or image that stays within the repository.
fn relative_links(page: &str) -> Vec<(usize, String)> {
    let mut links = Vec::new();
    for (number, line) in lines_outside_fences(page) {
        let plain: String = line.split('`').step_by(2).collect();
        let inline = plain.split("](").skip(1);
        let definition = plain.strip_prefix('[').and_then(|rest| rest.split_once(']')?.1.strip_prefix(": "));
        for rest in inline.chain(definition) {
            let target = rest.split([')', ' ']).next().unwrap();
            if !target.contains(':') {
                links.push((number, target.to_owned()));
            }
        }
    }
    links
}

/// Returns the anchor of each heading, as GitHub derives it. A repeated heading gets a number.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (_, line) in lines_outside_fences(page) {
        let heading = line.strip_prefix('#').and_then(|rest| rest.trim_start_matches('#').strip_prefix(' '));
        let Some(heading) = heading else { continue };
        let mut name = heading.trim().to_lowercase().replace(' ', "-");
        name.retain(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_'));
        let mut anchor = name.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    anchors
}

/// Returns the lines that are no fenced code, with their numbers.
fn lines_outside_fences(page: &str) -> Vec<(usize, &str)> {
    let mut lines = Vec::new();
    let mut is_code = false;
    for (index, line) in page.lines().enumerate() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            lines.push((index + 1, line));
        }
    }
    lines
}
