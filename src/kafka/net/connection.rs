//! Reads the requests of one connection, and writes their responses in the same order.
//!
//! A request that has arrived whole is carried out, even if the client has closed the connection since. The
//! exception is a deletion that has waited for a stalled gateway.

use std::io;

use bytes::{BufMut as _, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc;

use super::limits::{BufferPermit, ConnectionPermit};
use crate::kafka::api::{ConnectionPhase, KafkaSession, PendingResponse};
use crate::kafka::codec::decode_request;

const REQUEST_BYTES_MAX: usize = 32 << 20;

/// Longest request before the client has authenticated.
const GREETING_BYTES_MAX: usize = 4 << 10;

/// Memory that a request gets before its bytes arrive.
const FIRST_READ_BYTES: usize = 32 << 10;

/// Requests that are read while an earlier one has no response. Their batches share a commit.
const PIPELINE_DEPTH: usize = 8;

type Pipelined<'a> = (PendingResponse<'a>, BufferPermit<'a>);

pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite,
    session: &KafkaSession<'_>,
    permit: &ConnectionPermit,
) -> io::Result<()> {
    let ((reader, writer), (sender, receiver)) = (tokio::io::split(stream), mpsc::channel(PIPELINE_DEPTH));
    let read = async {
        let ended = tokio::select! {
            biased;
            () = session.await_phase(ConnectionPhase::Dismissed) => Ok(()),
            ended = read_requests(BufReader::new(reader), sender, session, permit) => ended,
        };
        session.enter(ConnectionPhase::Ending);
        Ok(ended)
    };
    tokio::try_join!(biased; read, write_responses(writer, receiver, session))?.0
}

async fn read_requests<'a>(
    mut reader: impl AsyncRead + Unpin,
    pipeline: mpsc::Sender<Pipelined<'a>>,
    session: &'a KafkaSession<'_>,
    permit: &'a ConnectionPermit,
) -> io::Result<()> {
    while let Ok(place) = pipeline.reserve().await {
        let len_bytes = reader.read_u32().await? as usize;
        let bytes_max = if session.is_authenticated() { REQUEST_BYTES_MAX } else { GREETING_BYTES_MAX };
        if len_bytes > bytes_max {
            return Err(io::Error::other(format!("a request has {len_bytes} bytes; send at most {bytes_max}")));
        }
        let _announced = permit.intake().admit(len_bytes).await;
        let buffer = permit.buffer();
        let request = decode_request(read_frame(&mut reader, len_bytes, &buffer).await?).map_err(io::Error::other)?;
        buffer.resize(request.memory_bytes);
        place.send((session.begin(request).await.map_err(io::Error::other)?, buffer));
        if session.is_authenticated() {
            permit.renew();
        }
    }
    Ok(())
}

/// Reads a frame. Its memory grows with the bytes that have arrived, not with the announced length.
async fn read_frame(
    reader: &mut (impl AsyncRead + Unpin),
    len_bytes: usize,
    buffer: &BufferPermit<'_>,
) -> io::Result<Bytes> {
    let mut frame = Vec::new();
    while frame.len() < len_bytes {
        let missing = len_bytes - frame.len();
        if frame.len() == frame.capacity() {
            frame.reserve_exact(frame.len().max(FIRST_READ_BYTES).min(missing));
            buffer.resize(frame.capacity());
        }
        if reader.read_buf(&mut (&mut frame).limit(missing)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(frame.into())
}

async fn write_responses(
    mut writer: impl AsyncWrite + Unpin,
    mut pipeline: mpsc::Receiver<Pipelined<'_>>,
    session: &KafkaSession<'_>,
) -> io::Result<()> {
    let mut is_writing = true;
    while let Some((response, buffer)) = pipeline.recv().await {
        let frame = response.await.map_err(io::Error::other)?;
        is_writing = match frame.filter(|_| is_writing) {
            Some(frame) => {
                buffer.respond(frame.len());
                writer.write_all(&frame).await.is_ok() && writer.flush().await.is_ok()
            }
            None => false,
        };
        if !is_writing {
            session.enter(ConnectionPhase::Ending);
        }
        session.check_login().map_err(io::Error::other)?;
        if !pipeline.is_empty() {
            // Other connections get a turn between two responses.
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}
