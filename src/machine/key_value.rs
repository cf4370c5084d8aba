//! Key-value store with conditional writes.

use std::collections::BTreeMap;

use super::StateMachine;
use crate::types::Index;

/// Length of a field that is absent.
const ABSENT: u32 = u32::MAX;

/// Map from keys to values, both any bytes. Its commands are [`KeyWrite`]s.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValueStore {
    values: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// Write to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyWrite<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The new value. `None` deletes the key.
    pub value: Option<&'a [u8]>,
    /// The value that the key must have, or `Some(None)` if it must not exist. `None` writes in any case.
    pub expected: Option<Option<&'a [u8]>>,
}

/// Result of a [`KeyWrite`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Vec<u8>,
    /// The key's value before the write.
    pub before: Option<Vec<u8>>,
    /// The key's value after the write.
    pub after: Option<Vec<u8>>,
    /// Whether the key had the expected value. Otherwise nothing was written.
    pub is_written: bool,
}

impl KeyValueStore {
    /// Returns the value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.values.get(key).map(Vec::as_slice)
    }

    /// Returns all keys and values, in the order of the keys.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.values.iter().map(|(key, value)| (key.as_slice(), value.as_slice()))
    }
}

impl<'a> KeyWrite<'a> {
    /// Encodes the command.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![u8::from(self.expected.is_some())];
        put(&mut bytes, Some(self.key));
        put(&mut bytes, self.value);
        put(&mut bytes, self.expected.flatten());
        bytes
    }

    /// Decodes a command. `None` if the bytes are no write.
    pub fn decode(bytes: &'a [u8]) -> Option<KeyWrite<'a>> {
        let (is_conditional, mut rest) = bytes.split_first()?;
        let (key, value, expected) = (take(&mut rest)??, take(&mut rest)?, take(&mut rest)?);
        let is_valid = rest.is_empty() && (*is_conditional == 1 || *is_conditional == 0 && expected.is_none());
        is_valid.then_some(KeyWrite { key, value, expected: (*is_conditional == 1).then_some(expected) })
    }
}

impl StateMachine for KeyValueStore {
    /// `None` for bytes that are no [`KeyWrite`].
    type Answer = Option<Change>;

    fn kind_name() -> &'static str {
        "plimsoll::KeyValueStore"
    }

    fn apply(&mut self, _: Index, command: &[u8]) -> Option<Change> {
        let KeyWrite { key, value, expected } = KeyWrite::decode(command)?;
        let before = self.values.get(key).cloned();
        let is_written = expected.is_none_or(|expected| expected == before.as_deref());
        if is_written {
            match value {
                Some(value) => drop(self.values.insert(key.to_vec(), value.to_vec())),
                None => drop(self.values.remove(key)),
            }
        }
        Some(Change { key: key.to_vec(), before, after: self.values.get(key).cloned(), is_written })
    }

    fn save(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (key, value) in &self.values {
            put(&mut bytes, Some(key));
            put(&mut bytes, Some(value));
        }
        bytes
    }

    fn restore(mut saved: &[u8]) -> Option<KeyValueStore> {
        let mut values = Vec::new();
        while !saved.is_empty() {
            values.push((take(&mut saved)??.to_vec(), take(&mut saved)??.to_vec()));
        }
        Some(KeyValueStore { values: values.into_iter().collect() })
    }

    fn is_command(record: &[u8]) -> bool {
        KeyWrite::decode(record).is_some()
    }

    fn shrinks(command: &[u8]) -> bool {
        KeyWrite::decode(command).is_some_and(|write| write.value.is_none())
    }
}

/// Appends a field: its length, then its bytes.
fn put(bytes: &mut Vec<u8>, field: Option<&[u8]>) {
    bytes.extend_from_slice(&field.map_or(ABSENT, |field| field.len() as u32).to_le_bytes());
    bytes.extend_from_slice(field.unwrap_or_default());
}

/// Removes a field from the front. `None` if it is cut off, `Some(None)` if it is absent.
fn take<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let (len, rest) = bytes.split_first_chunk()?;
    let len = u32::from_le_bytes(*len);
    if len == ABSENT {
        *bytes = rest;
        return Some(None);
    }
    let (field, rest) = rest.split_at_checked(len as usize)?;
    *bytes = rest;
    Some(Some(field))
}
