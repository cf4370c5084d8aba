//! Every Rust example of the manual is a doctest, and imports from the crate's root.

use std::fs;

use crate::links::pages;
use crate::source::root;

/// The only openings of a Rust example. Other attributes, such as `ignore`, may keep it from being compiled.
const COMPILED: [&str; 2] = ["rust", "rust,no_run"];

#[test]
fn every_rust_example_is_compiled() {
    let included = fs::read_to_string(root().join("tests/guides/mod.rs")).unwrap();
    let mut wrong = Vec::new();
    let mut examples = 0;
    for path in pages() {
        let name = path.strip_prefix(root()).unwrap().display();
        let page = fs::read_to_string(&path).unwrap();
        let blocks = blocks(&page);
        let count = blocks.iter().filter(|block| block.is_rust()).count();
        if count == 0 {
            continue;
        }
        examples += count;
        if !included.contains(&format!("\n#[doc = include_str!(\"../../{name}\")]\n")) {
            wrong.push(format!("{name}: add the page to tests/guides/mod.rs"));
        }
        for block in &blocks {
            wrong.extend(block.fault().map(|fault| format!("{name}:{}: {fault}", block.line)));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(examples >= 5, "only {examples} examples were found");
}

#[test]
fn faulty_examples_are_found() {
    for (page, is_faulty) in [
        ("```rust,no_run\nuse plimsoll::{Client, load_client};\n```", false),
        ("```sh\nls plimsoll::client::\n```", false),
        ("  ```rust,ignore\n  ```", true),
        ("```rs\n```", true),
        ("```\nls\n```", true),
        ("```rust\nuse plimsoll::client::Client;\n```", true),
        ("```rust\nuse plimsoll::{\n    Config, types::Index,\n};\n```", true),
    ] {
        assert_eq!(blocks(page)[0].fault().is_some(), is_faulty, "{page}");
    }
}

/// A fenced block of a page.
struct Block<'a> {
    line: usize,
    /// The text behind the opening fence.
    language: &'a str,
    code: String,
}

impl Block<'_> {
    fn is_rust(&self) -> bool {
        self.language.split([',', ' ']).any(|word| ["rust", "rs", "ignore", "no_run"].contains(&word))
    }

    /// Returns the fault of a block on a page with Rust examples.
    fn fault(&self) -> Option<&'static str> {
        if self.language.is_empty() {
            Some("name the block's language, or rustdoc takes it for Rust")
        } else if !self.is_rust() {
            None
        } else if !COMPILED.contains(&self.language) {
            Some("open the example with `rust` or `rust,no_run`")
        } else if names_a_module(&self.code) {
            Some("import from the crate's root, and export the item there")
        } else {
            None
        }
    }
}

fn blocks(page: &str) -> Vec<Block<'_>> {
    let mut blocks = Vec::new();
    let mut lines = page.lines().map(str::trim).enumerate();
    while let Some((index, line)) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let code = lines.by_ref().map(|(_, line)| line).take_while(|line| !line.starts_with("```"));
            blocks.push(Block { line: index + 1, language, code: code.collect::<Vec<_>>().join(" ") });
        }
    }
    blocks
}

/// Returns whether a path in the code goes through a module of the crate. Types begin with a capital, modules do not.
fn names_a_module(code: &str) -> bool {
    code.split("plimsoll::").skip(1).any(|rest| {
        let paths = match rest.strip_prefix('{') {
            Some(list) => list.split('}').next(),
            None => rest.split([' ', ';', '(']).next(),
        };
        paths.unwrap().split(',').map(str::trim).any(|path| path.starts_with(char::is_lowercase) && path.contains("::"))
    })
}
