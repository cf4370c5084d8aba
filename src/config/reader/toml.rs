//! TOML files that people write. An error is one line with the line's number, the key, the value and the remedy.

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::describe_line;
use super::value::{KeyValue, ValueError};

/// The most text besides comments. The parser needs up to a hundred times as much memory.
const SETTINGS_MIB_MAX: usize = 1;

/// Parses the syntax of a file.
pub(crate) fn parse(text: &str) -> Result<Spanned<DeTable<'_>>, String> {
    let settings = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    if settings.map(str::len).sum::<usize>() > SETTINGS_MIB_MAX << 20 {
        return Err(format!("has more than {SETTINGS_MIB_MAX} MiB of settings; check that this is the right file"));
    }
    DeTable::parse(text).map_err(|error| {
        let what = error.message().replace('\n', "; ");
        match error.span() {
            Some(span) => describe_syntax(text, span.start, &what),
            None => what,
        }
    })
}

/// Converts the table of `text` to a `T`. Accepts quoted numbers, units, and choices in any letter case.
pub(crate) fn convert<T: DeserializeOwned>(text: &str, table: Spanned<DeTable<'_>>) -> Result<T, String> {
    deserialize(table).map_err(|error| {
        let line = error.offset.map(|offset| format!("line {}: ", line_number(text, offset))).unwrap_or_default();
        let advice = error.foreign_key.as_deref().and_then(|key| advise_move::<T>(key, &error));
        format!("{line}{}", advice.unwrap_or(error.message))
    })
}

fn deserialize<T: DeserializeOwned>(table: Spanned<DeTable<'_>>) -> Result<T, ValueError> {
    let value = Spanned::new(table.span(), DeValue::Table(table.into_inner()));
    T::deserialize(KeyValue::root(&value))
}

/// Returns the advice for a key that another section of a `T` has.
fn advise_move<T: DeserializeOwned>(key: &str, error: &ValueError) -> Option<String> {
    let misplaced = format!("`{key}` stands {}", place(&error.section));
    let sections = deserialize::<T>(DeTable::parse("'' = 0").ok()?).err()?.known_keys;
    if sections.contains(&key) {
        return Some(format!("{misplaced}; move it to the top of the file, before the first [section]"));
    }
    let section = sections.iter().find(|section| {
        let text = format!("{section}.'' = 0");
        let error = DeTable::parse(&text).ok().and_then(|table| deserialize::<T>(table).err());
        error.is_some_and(|error| error.known_keys.contains(&key))
    })?;
    Some(format!("{misplaced}; move it to [{section}]"))
}

/// Returns where a key of this section stands, for a message.
pub(super) fn place(section: &str) -> String {
    if section.is_empty() { "at the top of the file".to_owned() } else { format!("in [{section}]") }
}

fn describe_syntax(text: &str, offset: usize, what: &str) -> String {
    let start = text[..offset].rfind('\n').map_or(0, |at| at + 1);
    let line = text[start..].lines().next().unwrap_or_default();
    let value = text[start..offset].split_once('=').and(line.split_once('=')).map(|(_, value)| value.trim_start());
    let advice = if value.is_some_and(|value| !value.starts_with(['"', '\'', '[', '{'])) {
        "has no valid value; give a number, true or false, or put the value in quotes"
    } else {
        &format!("is not valid TOML: {what}")
    };
    describe_line(line_number(text, offset), line, advice)
}

fn line_number(text: &str, offset: usize) -> usize {
    1 + text[..offset].matches('\n').count()
}
