//! DNS lookups that do not block the caller: getaddrinfo may take many seconds.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::mpsc::{Receiver, Sender, channel};

use super::{Address, Host};
use crate::os::fork::ForkGeneration;

/// Resolves a name. Blocks.
type LookupFn = fn(&str) -> io::Result<Vec<IpAddr>>;

/// Resolves each [`Address`] to a socket address. Has one owner, which polls it.
///
/// Every call starts a new lookup and uses the latest answer. If DNS fails later, the last good answer stays in use.
/// Each lookup has a thread of its own, so that a slow name delays no other.
#[derive(Debug)]
pub struct Resolver {
    lookup: LookupFn,
    thread: Option<LookupThread>,
    cache: Vec<CachedName>,
}

#[derive(Debug)]
struct LookupThread {
    requests: Sender<Box<str>>,
    results: Receiver<(Box<str>, io::Result<Vec<IpAddr>>)>,
    generation: ForkGeneration,
}

#[derive(Debug, Default)]
struct CachedName {
    name: Box<str>,
    /// The last good answer.
    addresses: Vec<IpAddr>,
    /// The error of the last lookup, if it failed.
    error: Option<io::Error>,
    is_pending: bool,
    /// Number of connections to each port so far. Each one uses the next address.
    dials: BTreeMap<u16, usize>,
}

/// Result of resolving an address.
#[derive(Debug)]
pub enum Resolution {
    /// The address to connect to.
    Ready(SocketAddr),
    /// The first lookup is still running. Ask again in some milliseconds.
    Pending,
    /// The name does not resolve. The next call tries again.
    Failed(io::Error),
}

impl Default for Resolver {
    fn default() -> Resolver {
        Resolver::with_lookup(system_lookup)
    }
}

impl Resolver {
    fn with_lookup(lookup: LookupFn) -> Resolver {
        Resolver { lookup, thread: None, cache: Vec::new() }
    }

    /// Resolves `address` with the latest answer. Never blocks.
    pub fn resolve(&mut self, address: &Address) -> Resolution {
        let name = match &address.host {
            Host::Ip(ip) => return Resolution::Ready(SocketAddr::new(*ip, address.port)),
            Host::Name(name) => name,
        };
        self.receive_results();
        let at = self.cache.iter().position(|known| known.name == *name).unwrap_or_else(|| {
            self.cache.push(CachedName { name: name.clone(), ..CachedName::default() });
            self.cache.len() - 1
        });
        let failed = self.cache[at].error.take();
        if !self.cache[at].is_pending && failed.is_none() {
            match self.start_lookup(name) {
                Ok(()) => self.cache[at].is_pending = true,
                Err(error) => return Resolution::Failed(error),
            }
        }
        let known = &mut self.cache[at];
        let dials = known.dials.entry(address.port).or_default();
        if let Some(ip) = known.addresses.get(*dials % known.addresses.len().max(1)) {
            *dials += 1;
            return Resolution::Ready(SocketAddr::new(*ip, address.port));
        }
        failed.map_or(Resolution::Pending, Resolution::Failed)
    }

    fn receive_results(&mut self) {
        let Some(thread) = &self.thread else { return };
        for (name, answer) in thread.results.try_iter() {
            let Some(known) = self.cache.iter_mut().find(|known| known.name == name) else { continue };
            known.is_pending = false;
            match answer {
                Ok(found) => (known.addresses, known.error) = (found, None),
                Err(error) => known.error = Some(error),
            }
        }
    }

    fn start_lookup(&mut self, name: &str) -> io::Result<()> {
        let thread = match &self.thread {
            Some(thread) => thread,
            None => self.thread.insert(LookupThread::start(self.lookup)?),
        };
        // The thread exits only when its channels close, so this send cannot fail.
        let _ = thread.requests.send(name.into());
        Ok(())
    }
}

impl Drop for Resolver {
    fn drop(&mut self) {
        // In a forked child, the missing thread may hold a lock of the channels.
        core::mem::forget(self.thread.take_if(|thread| thread.generation.is_inherited()));
    }
}

impl LookupThread {
    fn start(lookup: LookupFn) -> io::Result<LookupThread> {
        let (requests, incoming) = channel::<Box<str>>();
        let (sender, results) = channel();
        crate::os::thread::spawn("resolver", move || {
            crate::os::affinity::use_all_cores();
            for name in incoming {
                let sender = sender.clone();
                // The send fails if the resolver was dropped.
                let look_up = move || drop(sender.send((name.clone(), lookup(&name))));
                if crate::os::thread::spawn("lookup", look_up.clone()).is_err() {
                    look_up();
                }
            }
        })?;
        Ok(LookupThread { requests, results, generation: ForkGeneration::current() })
    }
}

fn system_lookup(name: &str) -> io::Result<Vec<IpAddr>> {
    Ok((name, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;

    /// Repeats the call until a lookup has ended.
    fn resolve_blocking(resolver: &mut Resolver, address: &str) -> Result<String, String> {
        let address = address.parse().unwrap();
        loop {
            match resolver.resolve(&address) {
                Resolution::Ready(found) => return Ok(found.to_string()),
                Resolution::Failed(error) => return Err(error.to_string()),
                Resolution::Pending => std::thread::yield_now(),
            }
        }
    }

    #[test]
    fn ip_addresses_need_no_thread() {
        let mut resolver = Resolver::default();
        assert_eq!(resolve_blocking(&mut resolver, "[::1]:7100").unwrap(), "[::1]:7100");
        assert!(resolver.thread.is_none());
    }

    #[test]
    fn the_system_resolves_a_name() {
        let found = resolve_blocking(&mut Resolver::default(), "localhost:7100").unwrap();
        assert!(["127.0.0.1:7100", "[::1]:7100"].contains(&&*found), "{found}");
    }

    #[test]
    fn a_machine_that_moved_is_found_and_a_failed_lookup_keeps_its_last_address() {
        static PLACE: AtomicU8 = AtomicU8::new(0);
        let mut resolver = Resolver::with_lookup(|name| match PLACE.load(Ordering::SeqCst) {
            0 => Err(io::Error::other(format!("{name} is unknown"))),
            last => Ok(vec![[10, 0, 0, last].into()]),
        });
        assert_eq!(resolve_blocking(&mut resolver, "db1:7100").unwrap_err(), "db1 is unknown");
        PLACE.store(1, Ordering::SeqCst);
        // An earlier lookup may still deliver its answer.
        while resolve_blocking(&mut resolver, "db1:7100") != Ok("10.0.0.1:7100".to_owned()) {}
        PLACE.store(2, Ordering::SeqCst);
        while resolve_blocking(&mut resolver, "db1:7100") != Ok("10.0.0.2:7100".to_owned()) {}
        PLACE.store(0, Ordering::SeqCst);
        for _ in 0..100 {
            assert_eq!(resolve_blocking(&mut resolver, "db1:7100").unwrap(), "10.0.0.2:7100");
        }
    }

    #[test]
    fn dials_take_the_addresses_of_a_name_in_turn() {
        let mut resolver =
            Resolver::with_lookup(|_| Ok(vec![[10, 0, 0, 1].into(), "2001:db8::1".parse().map_err(io::Error::other)?]));
        let dials = [(); 3].map(|()| resolve_blocking(&mut resolver, "db1:7100").unwrap());
        assert_eq!(dials, ["10.0.0.1:7100", "[2001:db8::1]:7100", "10.0.0.1:7100"]);
        assert_eq!(resolve_blocking(&mut resolver, "db1:7200").unwrap(), "10.0.0.1:7200");
    }

    #[test]
    fn slow_name_delays_no_other() {
        static GATE: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _closed = GATE.lock().unwrap();
        let mut resolver = Resolver::with_lookup(|name| {
            drop((name == "slow").then(|| GATE.lock()));
            Ok(vec![[10, 0, 0, 1].into()])
        });
        assert!(matches!(resolver.resolve(&"slow:1".parse().unwrap()), Resolution::Pending));
        let fast = "fast:1".parse().unwrap();
        crate::support::wait_for("the other name", || matches!(resolver.resolve(&fast), Resolution::Ready(_)));
    }
}
