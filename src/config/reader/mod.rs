//! Parses the text of a configuration: TOML, YAML and numbers with units. An error names the cause and the remedy, but
//! not the file.

pub(crate) mod toml;
pub(crate) mod units;
mod value;
pub(crate) mod yaml;

/// Returns an error about a line that a parser has rejected. Names what was pasted from a page or a word processor, if
/// the line has such a thing, and else gives `otherwise`.
fn describe_line(number: usize, line: &str, otherwise: &str) -> String {
    /// Characters of a line that an error repeats.
    const QUOTED_CHARS_MAX: usize = 80;

    let advice = if line.trim_start().starts_with("```") {
        "is a fence of Markdown; remove it, and the fence at the end"
    } else if line.contains(['“', '”', '„', '‘', '’']) {
        "has typographic quotes; replace them with \""
    } else if line.contains(|letter: char| letter.is_whitespace() && !letter.is_ascii()) {
        "has a no-break space; replace it with a normal space"
    } else {
        otherwise
    };
    let quoted: String = line.trim().chars().take(QUOTED_CHARS_MAX).collect();
    format!("line {number}: `{}` {advice}", crate::types::printable(&quoted))
}
