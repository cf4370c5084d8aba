//! Sends the node's newest checkpoint to peers, each over a connection and a thread of its own.

use std::fs::File;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use super::fetch::invalid;
use super::problems::ProblemLog;
use crate::checkpoint::{AtPath as _, CheckpointStore, MANIFEST, is_path_error};
use crate::limits::VOTERS_MAX;
use crate::link::tcp::SecuredConnection;
use crate::os::fork;
use crate::security::FrameSocket;
use crate::watermark::hints::EngineHints;
use crate::wire::checkpoint::{PIECE_BYTES_MAX, PieceRequest, TAG_OFFSET, encode_reply};

/// Time in which a peer requests the next piece. It pauses between two pieces.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves connections until the lanes have ended, then closes them.
pub(super) fn run(store: &CheckpointStore, hints: &EngineHints, connections: &Receiver<SecuredConnection>) {
    let mut served: Vec<(TcpStream, JoinHandle<()>)> = Vec::new();
    let problems = Arc::new(Mutex::new(ProblemLog::default()));
    while let Ok(SecuredConnection { socket, keys, .. }) = connections.recv() {
        served.retain(|(_, thread)| !thread.is_finished());
        // Each peer needs one connection. The oldest ones are those that a peer has given up.
        if served.len() >= VOTERS_MAX {
            let (oldest, _) = served.remove(0);
            let _ = oldest.shutdown(Shutdown::Both);
        }
        let store = store.clone();
        hints.set_mark(store.standing());
        let is_shared = hints.shares_checkpoints();
        let problems = Arc::clone(&problems);
        let Ok(control) = fork::own(|| socket.try_clone()) else { continue };
        let serve = move || {
            let mut socket = FrameSocket::new(socket, keys);
            // The peer reports all other reasons why a transfer has ended early.
            if let Some(error) = send_checkpoint(&store, is_shared, &mut socket).err().filter(is_path_error) {
                let what = format!("cannot send a checkpoint to a peer: {error}");
                problems.lock().unwrap_or_else(PoisonError::into_inner).report(&what);
            }
            let _ = socket.socket.shutdown(Shutdown::Both);
        };
        if let Ok(thread) = crate::os::thread::spawn("checkpoint-peer", serve) {
            served.push((control, thread));
        }
    }
    for (control, thread) in served {
        let _ = control.shutdown(Shutdown::Both);
        let _ = thread.join();
    }
}

/// Answers requests until the peer closes the connection.
pub(super) fn send_checkpoint(store: &CheckpointStore, is_shared: bool, socket: &mut FrameSocket) -> io::Result<()> {
    socket.socket.set_nonblocking(false)?;
    socket.socket.set_read_timeout(Some(PEER_TIMEOUT))?;
    socket.socket.set_write_timeout(Some(PEER_TIMEOUT))?;
    let checkpoint = if is_shared { store.newest()? } else { None };
    let mut open: Option<(u32, File)> = None;
    let (mut frame, mut piece) = (Vec::new(), vec![0; PIECE_BYTES_MAX]);
    loop {
        socket.receive(&mut frame)?;
        let PieceRequest { file, offset } = PieceRequest::decode(&frame).map_err(invalid)?;
        let (mut file_bytes, mut piece_bytes) = (0, 0);
        if let Some(checkpoint) = &checkpoint {
            let listed = file.checked_sub(1).map(|number| checkpoint.manifest().files.get(number as usize));
            let name = match listed {
                None => MANIFEST,
                Some(Some(listed)) => &listed.name,
                Some(None) => return Err(io::Error::other("the peer requests a file that the manifest does not list")),
            };
            if open.as_ref().is_none_or(|(number, _)| *number != file) {
                open = Some((file, checkpoint.open_file(name)?));
            }
            let (_, content) = open.as_ref().expect("it was just opened");
            let path = checkpoint.path().join(name);
            let found = content.metadata().at("read", &path)?;
            file_bytes = found.len();
            if file == 0 && offset == TAG_OFFSET {
                let tag = [found.ino(), found.mtime() as u64, found.mtime_nsec() as u64];
                socket.send(encode_reply(file_bytes, size_of_val(&tag)).finish(), bytemuck::bytes_of(&tag))?;
                continue;
            }
            piece_bytes = file_bytes.saturating_sub(offset).min(PIECE_BYTES_MAX as u64) as usize;
            content.read_exact_at(&mut piece[..piece_bytes], offset).at("read", &path)?;
        }
        socket.send(encode_reply(file_bytes, piece_bytes).finish(), &piece[..piece_bytes])?;
    }
}
