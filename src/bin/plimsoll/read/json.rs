//! A record or a transaction as a line of JSON.

use std::io::{self, Write};

use data_encoding::HEXLOWER;
use serde::Serialize;

/// The fields of both kinds. A line has only those that are set.
#[derive(Default, Serialize)]
pub(super) struct JsonLine<'a> {
    pub(super) epoch: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) history: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) number: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) payload_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stream: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) term: Option<u64>,
    pub(super) timestamp: u64,
}

impl<'a> JsonLine<'a> {
    /// Returns a line with a payload: as text, or in hex if it is no UTF-8.
    pub(super) fn with(bytes: &'a [u8]) -> JsonLine<'a> {
        let payload = str::from_utf8(bytes).ok();
        JsonLine { payload, payload_hex: payload.is_none().then(|| HEXLOWER.encode(bytes)), ..JsonLine::default() }
    }

    pub(super) fn write(&self, out: &mut impl Write) -> io::Result<()> {
        serde_json::to_writer(&mut *out, self)?;
        out.write_all(b"\n")
    }
}
