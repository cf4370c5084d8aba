//! Runs golden transcripts: files with commands and, below each command, what it has caused.
//!
//! `UPDATE_TRANSCRIPTS=1 cargo test --lib transcripts` writes the current output. Review the difference.
#![allow(clippy::unwrap_used)]

extern crate std;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use std::fs;
use std::path::{Path, PathBuf};

/// The system that a transcript commands. Each file begins with a new one.
pub(crate) trait Scripted: Sized {
    fn new() -> Self;

    /// Runs a command, and returns its output.
    fn run(&mut self, command: &str) -> Result<Vec<String>, String>;
}

/// Replays the transcripts of a directory. Fewer than `files_min` files mean that the wrong directory was read.
pub(crate) fn check<S: Scripted>(directory: &str, files_min: usize) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let files = fs::read_dir(&directory).expect("the directory of transcripts").map(|file| file.unwrap().path());
    let mut files: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|end| end == "txt")).collect();
    files.sort();
    assert!(files.len() >= files_min, "{} transcripts in {}", files.len(), directory.display());
    let update = std::env::var_os("UPDATE_TRANSCRIPTS").is_some();
    let mut differing = Vec::new();
    for path in files {
        let written = fs::read_to_string(&path).unwrap();
        let (done, commands) = replay::<S>(&written, &path);
        assert!(commands >= 3, "{} holds {commands} commands", path.display());
        if done == written {
            continue;
        }
        if update {
            fs::write(&path, done).unwrap();
        } else {
            let at = done.lines().zip(written.lines()).take_while(|(done, written)| done == written).count();
            let line = |text: &str| text.lines().nth(at).unwrap_or("(end)").to_string();
            differing.push(format!(
                "{}:{}\n  written: {}\n  done:    {}",
                path.display(),
                at + 1,
                line(&written),
                line(&done)
            ));
        }
    }
    assert!(differing.is_empty(), "UPDATE_TRANSCRIPTS=1 would rewrite:\n{}", differing.join("\n"));
}

/// Returns the transcript with the current output of its commands, and the number of commands.
fn replay<S: Scripted>(written: &str, path: &Path) -> (String, usize) {
    let mut system = S::new();
    let mut done = String::new();
    let mut commands = 0;
    let mut in_output = false;
    for line in written.lines() {
        if in_output {
            in_output = !line.is_empty();
            if in_output {
                continue;
            }
        }
        if line.is_empty() || line.starts_with('#') {
            done += line;
            done.push('\n');
            continue;
        }
        if line == "----" {
            in_output = true;
            continue;
        }
        commands += 1;
        let trace = system.run(line).unwrap_or_else(|wrong| panic!("{}: `{line}`: {wrong}", path.display()));
        let output = if trace.is_empty() { "(nothing)".into() } else { trace.join("\n") };
        done += &format!("{line}\n----\n{output}\n");
    }
    (done, commands)
}
