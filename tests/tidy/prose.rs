//! Plain words: comments, texts and documents begin sentences with a noun or a verb, and use the field's terms.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use crate::source::{collect, root};

/// No sentence begins with these words, unless it is a question.
const OPENINGS: &[&str] = &["What", "Who", "Whoever", "Whose", "Whom", "Of", "So many", "So much", "And", "Nobody"];

/// No sentence has these words.
const WORDS: &[&str] = &[
    "to be had",
    "come again",
    "comes again",
    "came again",
    "is told",
    "are told",
    "was told",
    "were told",
    "be told",
    "under way",
    "whoever",
    "laid",
    "lays",
];

/// Sentences of all texts, and those that break a rule.
#[derive(Default)]
struct Prose {
    words: usize,
    violations: String,
}

#[test]
fn sentences_begin_with_a_noun_or_a_verb() {
    let mut files: Vec<PathBuf> = Vec::new();
    for top in ["src", "bench", "examples", "tests", "docs", "deploy"] {
        collect(&root().join(top), &mut files);
    }
    files.extend(["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "tuning.md"].map(|page| root().join(page)));
    let mut prose = Prose::default();
    for path in files.iter().filter(|path| !path.ends_with("tests/tidy/prose.rs")) {
        let Ok(text) = fs::read_to_string(path) else { continue };
        let name = path.strip_prefix(root()).unwrap_or(path).display().to_string();
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("rs") => prose.read(&name, &text, comment_of),
            Some("md") => prose.read(&name, &text, |line| Some(line.trim_start_matches(['#', '-', '*', '>', ' ']))),
            _ => {}
        }
    }
    let count = prose.violations.lines().count();
    println!("{count} sentences break a rule, {:.2} per 1,000 words", 1000.0 * count as f64 / prose.words as f64);
    assert!(prose.words > 50_000, "only {} words were found", prose.words);
    assert!(count == 0, "{count} sentences:\n{}", prose.violations);
}

/// The text of a comment line; `None` for code.
fn comment_of(line: &str) -> Option<&str> {
    let text = line.trim_start().strip_prefix("//")?;
    Some(text.trim_start_matches(['/', '!']).trim())
}

impl Prose {
    /// Checks the paragraphs of a file. Fenced code, tables and drawings are skipped.
    fn read<'a>(&mut self, name: &str, text: &'a str, prose_of: impl Fn(&'a str) -> Option<&'a str>) {
        let (mut paragraph, mut first_line, mut is_code) = (String::new(), 0, false);
        for (number, line) in text.lines().chain([""]).enumerate() {
            let line = prose_of(line).unwrap_or_default().trim();
            let is_fence = line.starts_with("```");
            is_code ^= is_fence;
            let ends = is_code || is_fence || line.is_empty() || line.starts_with('|');
            if ends {
                self.check(name, first_line, &std::mem::take(&mut paragraph));
            } else {
                if paragraph.is_empty() {
                    first_line = number + 1;
                }
                paragraph += line;
                paragraph.push(' ');
            }
        }
    }

    fn check(&mut self, name: &str, line: usize, paragraph: &str) {
        self.words += paragraph.split_whitespace().count();
        // Code in a sentence may have any words.
        let plain: String = paragraph.split('`').step_by(2).collect::<Vec<_>>().join("X");
        for sentence in plain.split_inclusive(['.', '?', '!']).map(str::trim) {
            let begins = |opening: &&str| {
                sentence.strip_prefix(*opening).is_some_and(|rest| rest.starts_with([' ', ',']))
                    && !sentence.ends_with('?')
            };
            let lower = format!(" {} ", sentence.to_lowercase().replace(|sign: char| !sign.is_alphanumeric(), " "));
            let has = |word: &&str| lower.contains(&format!(" {word} "));
            let wrong = OPENINGS
                .iter()
                .copied()
                .find(|opening| begins(opening))
                .or_else(|| WORDS.iter().copied().find(|word| has(word)));
            if let Some(wrong) = wrong {
                let _ = writeln!(self.violations, "{name}:{line}: \"{wrong}\" in: {sentence}");
            }
        }
    }
}

#[test]
fn forbidden_sentences_are_found() {
    let mut prose = Prose::default();
    let text =
        "/// Returns the leader. What it knows is told\n/// to `whoever` asks.\nlet x = 1; // Fine.\n//! Who leads?\n";
    prose.read("x.rs", text, comment_of);
    assert_eq!(prose.violations, "x.rs:1: \"What\" in: What it knows is told to X asks.\n");
}
