//! Accepts the connections of Kafka clients, and secures them.

mod connection;
mod intake;
mod limits;

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::{spawn_local, yield_now};
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use self::intake::RequestIntake;
use self::limits::{ConnectionLimits, ConnectionPermit};
use super::api::KafkaSession;
use super::broker::Broker;
use crate::os::fork;
use crate::types::Access;

/// The first byte of a TLS connection. A request that began with it would be far too long.
const TLS_HANDSHAKE: u8 = 0x16;

/// Starts a task for each connection.
pub(super) async fn accept(broker: Rc<Broker>, listener: TcpListener) {
    let limits = Rc::new(ConnectionLimits::new(RequestIntake::new(broker.budget.clone())));
    loop {
        match fork::poll_accepted(&listener).await {
            Ok((socket, address)) if socket.as_raw_fd() >= broker.options.descriptor_limit => {
                broker.warn(format_args!("rejected Kafka client {address}: too many open files; raise their limit"));
                limits.evict_connection();
            }
            Ok((socket, address)) => drop(spawn_local(serve(Rc::clone(&broker), socket, address, limits.admit()))),
            Err(error) => {
                broker.warn(format_args!("cannot accept a Kafka client: {error}"));
                sleep(Duration::from_millis(100)).await;
            }
        }
        // Established connections come before a flood of new ones.
        yield_now().await;
    }
}

async fn serve(broker: Rc<Broker>, socket: TcpStream, address: SocketAddr, permit: ConnectionPermit) {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let metrics = &broker.options.metrics;
    metrics.connections.fetch_add(1, Ordering::Relaxed);
    let ended = tokio::select! {
        biased;
        ended = secure_and_serve(&broker, socket, address, &permit) => ended,
        why = permit.revoked() => Err(io::Error::other(why)),
    };
    metrics.connections.fetch_sub(1, Ordering::Relaxed);
    if let Err(error) = ended
        && !matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
    {
        metrics.disconnects.fetch_add(1, Ordering::Relaxed);
        broker.warn(format_args!("disconnected Kafka client {address}: {error}"));
    }
}

async fn secure_and_serve(
    broker: &Broker,
    socket: TcpStream,
    address: SocketAddr,
    permit: &ConnectionPermit,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let session = |access| KafkaSession::new(broker, address, access);
    if broker.options.authenticator.as_ref().is_none_or(|authenticator| authenticator.accepts_plain()) {
        permit.trust();
    }
    let mut first = [0];
    if socket.peek(&mut first).await? == 0 {
        return Ok(());
    }
    match (&broker.options.authenticator, first == [TLS_HANDSHAKE]) {
        (Some(authenticator), true) => {
            let stream = TlsAcceptor::from(authenticator.tls()).accept(socket).await?;
            let chain = stream.get_ref().1.peer_certificates();
            let session = session(None);
            if let Some(chain) = chain {
                session.admit(authenticator.check_certificate(chain)?);
                permit.trust();
            }
            tokio::select! {
                biased;
                () = session.await_withdrawal(authenticator.reloads()) => {
                    Err(io::Error::other("its certificate or password is withdrawn, or has another role"))
                }
                result = connection::serve(stream, &session, permit) => result,
            }
        }
        (None, true) => Err(io::Error::other("this node has no [security]; set security.protocol to PLAINTEXT")),
        (Some(authenticator), false) if !authenticator.accepts_plain() => {
            Err(io::Error::other("this node requires TLS; set security.protocol to SSL or SASL_SSL"))
        }
        (_, false) => connection::serve(socket, &session(Some(Access::All)), permit).await,
    }
}
