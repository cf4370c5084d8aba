//! The risen number of a data directory. A running node raises it, and sends it to its peers once it is durable.
//!
//! ```text
//! row  0 run       u64  random number of the sender's process, as in its greeting
//!      8 number    u32  above 0
//!     12 reserved       0
//! ```

use bytemuck::{Pod, Zeroable};

use super::DecodeError;
use super::frame::{self, FrameKind};
use crate::types::Incarnation;

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct IncarnationRow {
    run: u64,
    number: u32,
    reserved: [u32; 13],
}

/// Encodes the sender's incarnation as a whole frame.
pub fn encode(raised: Incarnation) -> [u8; 96] {
    let row = IncarnationRow { run: raised.run, number: raised.number, reserved: [0; 13] };
    frame::encode_row(FrameKind::Incarnation, &bytemuck::cast(row))
}

/// Decodes a whole frame.
pub fn decode(frame: &[u8]) -> Result<Incarnation, DecodeError> {
    let (table, body) = frame::decode_kind(FrameKind::Incarnation, frame)?;
    let [row] = table else { return Err(DecodeError::Field("count")) };
    let IncarnationRow { run, number, reserved } = bytemuck::pod_read_unaligned(row);
    if number == 0 {
        return Err(DecodeError::Field("number"));
    }
    if reserved != [0; 13] || !body.is_empty() {
        return Err(DecodeError::Field("reserved"));
    }
    Ok(Incarnation { number, run })
}
