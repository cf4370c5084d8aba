//! YAML files that people write.

use saphyr::{LoadableYamlNode as _, Mapping, Yaml};
use saphyr_parser::{Event, Parser, ScanError};

use super::describe_line;

/// Maximum depth of lists and mappings within each other.
const DEPTH_MAX: usize = 64;

/// Parses the documents of a file.
pub(crate) fn parse(text: &str) -> Result<Vec<Yaml<'_>>, String> {
    // The loader recurses, so a deep file would overflow the stack.
    let mut depth = 0;
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        match event {
            Event::SequenceStart(..) | Event::MappingStart(..) => depth += 1,
            Event::SequenceEnd | Event::MappingEnd => depth -= 1,
            _ => {}
        }
        if depth > DEPTH_MAX {
            let line = span.start.line();
            return Err(format!("line {line} is nested too deeply: the limit is {DEPTH_MAX} levels; check the file"));
        }
    }
    Yaml::load_from_str(text).map_err(|error| describe_syntax(text, &error))
}

fn describe_syntax(text: &str, error: &ScanError) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let mut number = error.marker().line().clamp(1, lines.len().max(1));
    // A colon before a no-break space ends no key. The parser may notice that only in the next line.
    if number > 1 && lines[number - 2].contains(":\u{a0}") {
        number -= 1;
    }
    let line = lines.get(number - 1).copied().unwrap_or_default();
    if line.trim_start_matches(' ').starts_with('\t') {
        return describe_line(number, line, "is indented with a tab, which YAML forbids; indent with spaces");
    }
    describe_line(number, line, &format!("is not YAML: {}", error.info()))
}

/// Returns the entries of a mapping, with the entries of its merge keys (`<<`). An empty value has no entries. `None`
/// for other values.
pub(crate) fn entries<'a>(value: &Yaml<'a>) -> Option<Mapping<'a>> {
    if value.is_null() || value.is_badvalue() || value.as_str() == Some("") {
        return Some(Mapping::new());
    }
    let mut own = value.as_mapping()?.clone();
    let Some(merged) = own.remove(&Yaml::value_from_str("<<")) else { return Some(own) };
    for source in merged.as_sequence().map_or(core::slice::from_ref(&merged), Vec::as_slice) {
        for (key, value) in entries(source)? {
            own.entry(key).or_insert(value);
        }
    }
    Some(own)
}
