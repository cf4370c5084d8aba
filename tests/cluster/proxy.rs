//! Proxies between the nodes, which can disconnect a node while its process keeps running.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use plimsoll::local::Cluster;
use plimsoll::types::NodeId;

/// A text whose datagrams are counted.
pub(crate) const MARKER: [u8; 16] = [0x5a; 16];

/// One proxy for each ordered pair of nodes.
pub(crate) struct Proxies(Vec<Proxy>);

struct Proxy {
    from: NodeId,
    to: NodeId,
    shared: Arc<ProxyState>,
}

#[derive(Default)]
struct ProxyState {
    /// Carries nothing, but keeps connections open, as with a pulled cable.
    cut: AtomicBool,
    cut_datagrams: AtomicBool,
    /// Lost datagrams per thousand; as many are duplicated, and as many reordered.
    fault_permille: AtomicU32,
    faulted_datagrams: AtomicU64,
    marked_datagrams: AtomicU64,
    stream_bytes: AtomicU64,
    stopped: AtomicBool,
    sockets: Mutex<Vec<TcpStream>>,
}

impl Proxies {
    /// Puts a proxy between each pair of nodes, one per direction. Call it before the nodes start; for one lane.
    pub(crate) fn between(cluster: &mut Cluster) -> Proxies {
        let ids = cluster.ids();
        let mut proxies = Vec::new();
        for &from in &ids {
            for &to in ids.iter().filter(|&&to| to != from) {
                let target = cluster.config(to).own_member().unwrap().peer.socket_addr().unwrap();
                let (proxy, address) = Proxy::start(from, to, target);
                cluster
                    .reconfigure(from, |config| {
                        let member = config.members.iter_mut().find(|member| member.node_id() == to).unwrap();
                        member.peer = address.into();
                    })
                    .unwrap();
                proxies.push(proxy);
            }
        }
        Proxies(proxies)
    }

    pub(crate) fn cut(&self, node: NodeId) {
        self.set(node, true);
    }

    pub(crate) fn heal(&self, node: NodeId) {
        self.set(node, false);
    }

    /// Drops all datagrams between the nodes, or carries them again. Connections are not affected.
    pub(crate) fn cut_datagrams(&self, cut: bool) {
        for proxy in &self.0 {
            proxy.shared.cut_datagrams.store(cut, Ordering::SeqCst);
        }
    }

    /// Sets how many of a thousand datagrams are lost; as many are duplicated, and as many reordered.
    pub(crate) fn set_fault_permille(&self, permille: u32) {
        for proxy in &self.0 {
            proxy.shared.fault_permille.store(permille, Ordering::SeqCst);
        }
    }

    pub(crate) fn faulted_datagrams(&self) -> u64 {
        self.0.iter().map(|proxy| proxy.shared.faulted_datagrams.load(Ordering::SeqCst)).sum()
    }

    /// Returns how many datagrams have contained the [`MARKER`].
    pub(crate) fn marked_datagrams(&self) -> u64 {
        self.0.iter().map(|proxy| proxy.shared.marked_datagrams.load(Ordering::SeqCst)).sum()
    }

    /// Returns how many bytes all TCP connections have carried.
    pub(crate) fn stream_bytes(&self) -> u64 {
        self.0.iter().map(|proxy| proxy.shared.stream_bytes.load(Ordering::SeqCst)).sum()
    }

    fn set(&self, node: NodeId, cut: bool) {
        for proxy in self.0.iter().filter(|proxy| proxy.from == node || proxy.to == node) {
            proxy.shared.cut.store(cut, Ordering::SeqCst);
        }
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        for Proxy { shared, .. } in &self.0 {
            shared.stopped.store(true, Ordering::SeqCst);
            for socket in shared.sockets.lock().unwrap().drain(..) {
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
    }
}

impl Proxy {
    fn start(from: NodeId, to: NodeId, target: SocketAddr) -> (Proxy, SocketAddr) {
        let (listener, datagrams) = same_port();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(ProxyState::default());
        relay(datagrams, target, &shared);
        let accepting = Arc::clone(&shared);
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                if accepting.stopped.load(Ordering::SeqCst) {
                    return;
                }
                let (Ok(near), Ok(far)) = (socket, TcpStream::connect(target)) else { continue };
                for (from, to) in [(&near, &far), (&far, &near)] {
                    let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                    let shared = Arc::clone(&accepting);
                    std::thread::spawn(move || carry(from, to, &shared));
                }
                accepting.sockets.lock().unwrap().extend([near, far]);
            }
        });
        (Proxy { from, to, shared }, address)
    }
}

/// Binds one port for both TCP and UDP, because a node has one address for both.
fn same_port() -> (TcpListener, UdpSocket) {
    for _ in 0..100 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        if let Ok(datagrams) = UdpSocket::bind(listener.local_addr().unwrap()) {
            return (listener, datagrams);
        }
    }
    panic!("no port is free for both TCP and UDP");
}

/// Carries datagrams to the target, and its replies to the last sender. Datagrams that arrive during a cut are lost.
fn relay(near: UdpSocket, target: SocketAddr, shared: &Arc<ProxyState>) {
    let far = UdpSocket::bind("127.0.0.1:0").unwrap();
    far.connect(target).unwrap();
    let sender: Arc<Mutex<Option<SocketAddr>>> = Arc::default();
    let (near_too, far_too) = (near.try_clone().unwrap(), far.try_clone().unwrap());
    let (shared_too, sender_too) = (Arc::clone(shared), Arc::clone(&sender));
    std::thread::spawn(move || {
        pump(&near_too, &shared_too, |bytes, from| {
            *sender_too.lock().unwrap() = Some(from);
            let _ = far_too.send(bytes);
        });
    });
    let shared = Arc::clone(shared);
    std::thread::spawn(move || {
        pump(&far, &shared, |bytes, _| {
            let sender = *sender.lock().unwrap();
            let _ = sender.map(|sender| near.send_to(bytes, sender));
        });
    });
}

fn pump(socket: &UdpSocket, shared: &ProxyState, mut send: impl FnMut(&[u8], SocketAddr)) {
    // The timeout lets the thread notice `stopped`: a UDP socket reports no closed connection.
    socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let mut bytes = vec![0; 64 << 10];
    let mut held: Option<(Vec<u8>, SocketAddr)> = None;
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    while !shared.stopped.load(Ordering::SeqCst) {
        // An error means that the other end has no socket at the moment, or that the timeout has expired.
        let Ok((len, from)) = socket.recv_from(&mut bytes) else { continue };
        if shared.cut.load(Ordering::SeqCst) || shared.cut_datagrams.load(Ordering::SeqCst) {
            continue;
        }
        let is_marked = bytes[..len].windows(MARKER.len()).any(|text| text == MARKER);
        shared.marked_datagrams.fetch_add(is_marked.into(), Ordering::SeqCst);
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let permille = u64::from(shared.fault_permille.load(Ordering::SeqCst));
        let drawn = random % 1000;
        shared.faulted_datagrams.fetch_add(u64::from(drawn < 3 * permille), Ordering::SeqCst);
        if drawn < permille {
            continue;
        }
        let late = (drawn < 2 * permille && held.is_none()).then(|| (bytes[..len].to_vec(), from));
        if late.is_some() {
            held = late;
            continue;
        }
        send(&bytes[..len], from);
        if drawn < 3 * permille {
            send(&bytes[..len], from);
        }
        if let Some((bytes, from)) = held.take() {
            send(&bytes, from);
        }
    }
}

fn carry(mut from: TcpStream, mut to: TcpStream, shared: &ProxyState) {
    to.set_nodelay(true).unwrap();
    let mut bytes = vec![0; 64 << 10];
    while let Ok(len) = from.read(&mut bytes)
        && len > 0
    {
        // Data in transit during a cut arrives afterwards, as TCP delivers it.
        while shared.cut.load(Ordering::SeqCst) && !shared.stopped.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
        shared.stream_bytes.fetch_add(len as u64, Ordering::SeqCst);
        if to.write_all(&bytes[..len]).is_err() {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
