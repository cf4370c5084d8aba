//! Words of the commands that messages advise. An operator pastes these commands into a shell, often as root.

use std::ffi::OsStr;

use crate::types::printable;

/// Returns a path or a name as one word for a shell. Control characters appear as their escapes.
pub fn shell_word(word: impl AsRef<OsStr>) -> String {
    let text = printable(&word.as_ref().to_string_lossy()).to_string();
    shlex::try_quote(&text).expect("printable text has no NUL").into_owned()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::shell_word;

    #[test]
    fn shell_reads_each_word_unchanged() {
        assert_eq!(shell_word("/var/lib/plimsoll@books/lane-0"), "/var/lib/plimsoll@books/lane-0");
        assert_eq!(shell_word("a\0\n"), shell_word(r"a\u{0}\n"));
        for word in ["", "/srv/my data", "it's", "a\"b", "$HOME", "`true`", "a;b", "*", "~", "a\\b", "Zürich!"] {
            let script = format!("printf '<%s>' {}", shell_word(word));
            let output = Command::new("sh").args(["-c", &script]).output().expect("every system has a shell");
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("<{word}>"));
        }
    }
}
