//! Checks the lengths in a request before it is decoded.
//!
//! `kafka-protocol` reserves memory for an array as soon as it has read its length. A request of 20 bytes could end the
//! process. This module follows the same fields without allocating, and counts the elements that are really there.

use bytes::Buf as _;

use super::varint;

/// Maximum number of array elements and tagged fields in a request.
const ELEMENTS_MAX: usize = 8192;

/// The shape of a field on the wire.
#[derive(Clone, Copy, Debug)]
pub(super) enum FieldLayout {
    /// Numbers with this many bytes together.
    Fixed(usize),
    /// A string.
    Text,
    /// A sequence of bytes.
    Blob,
    /// An array of numbers or strings.
    Values(&'static FieldLayout),
    /// An array of structures.
    Structs(&'static [FieldLayout]),
    /// A field that exists from this version on.
    Since(i16, &'static FieldLayout),
    /// A field that exists up to this version.
    Until(i16, &'static FieldLayout),
}

struct LayoutReader<'a> {
    bytes: &'a [u8],
    version: i16,
    /// Whether lengths are varints, and structures end with tagged fields (KIP-482).
    is_flexible: bool,
    elements: usize,
}

/// Returns the number of elements in a request with its header, and the number of bytes after it. `None` if the request
/// is incomplete or has too many elements.
pub(super) fn measure(bytes: &[u8], body: &[FieldLayout], version: i16, is_flexible: bool) -> Option<(usize, usize)> {
    let mut reader = LayoutReader { bytes, version, is_flexible: false, elements: 0 };
    // The length of the client's name is no varint in any version.
    reader.structure(&[FieldLayout::Fixed(8), FieldLayout::Text])?;
    reader.is_flexible = is_flexible;
    reader.structure(&[])?;
    reader.structure(body)?;
    Some((reader.elements, reader.bytes.len()))
}

impl LayoutReader<'_> {
    fn structure(&mut self, fields: &[FieldLayout]) -> Option<()> {
        fields.iter().try_for_each(|field| self.field(field))?;
        let tagged = if self.is_flexible { self.varint()? } else { 0 };
        self.repeat(tagged, |reader| {
            let (_tag, len_bytes) = (reader.varint()?, reader.varint()?);
            reader.skip(len_bytes)
        })
    }

    fn field(&mut self, field: &FieldLayout) -> Option<()> {
        match *field {
            FieldLayout::Fixed(len_bytes) => self.skip(len_bytes),
            FieldLayout::Text => {
                self.length(2).filter(|len| i16::try_from(*len).is_ok()).and_then(|len| self.skip(len))
            }
            FieldLayout::Blob => self.length(4).and_then(|len| self.skip(len)),
            FieldLayout::Values(value) => self.length(4).and_then(|len| self.repeat(len, |it| it.field(value))),
            FieldLayout::Structs(fields) => self.length(4).and_then(|len| self.repeat(len, |it| it.structure(fields))),
            FieldLayout::Since(first, field) if self.version >= first => self.field(field),
            FieldLayout::Until(last, field) if self.version <= last => self.field(field),
            FieldLayout::Since(..) | FieldLayout::Until(..) => Some(()),
        }
    }

    fn repeat(&mut self, count: usize, each: impl Fn(&mut Self) -> Option<()>) -> Option<()> {
        self.elements = Some(self.elements + count).filter(|elements| *elements <= ELEMENTS_MAX)?;
        (0..count).try_for_each(|_| each(self))
    }

    /// Reads a length, which has `width` bytes unless it is a varint. Null has the length 0.
    fn length(&mut self, width: usize) -> Option<usize> {
        if self.is_flexible {
            return Some(self.varint()?.saturating_sub(1));
        }
        let length = if width == 2 { self.bytes.try_get_i16().map(i32::from) } else { self.bytes.try_get_i32() };
        Some(length.ok()?.max(0) as usize)
    }

    fn varint(&mut self) -> Option<usize> {
        u32::try_from(varint(&mut self.bytes, 5)?).ok().map(|value| value as usize)
    }

    fn skip(&mut self, len_bytes: usize) -> Option<()> {
        self.bytes.split_off(..len_bytes).map(drop)
    }
}
