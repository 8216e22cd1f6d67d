//! Name resolution that outlasts its callers.
//!
//! The system's resolver can take many seconds, which is longer than an attempt to connect may
//! wait. So a lookup goes on when its caller gives up, and the next attempt uses the answer. A
//! lookup that hangs does not hold back a later one.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep_until, timeout},
};

/// An answer is used for this long without another lookup.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// Addresses are used for this long if the next lookup takes more than [`SLOW_AFTER`].
const USABLE_FOR: Duration = Duration::from_secs(30);
const SLOW_AFTER: Duration = Duration::from_millis(200);
/// Another lookup of a name begins if the latest has not ended within this time.
const REPEAT_AFTER: Duration = Duration::from_secs(3);
/// Maximum number of concurrent lookups. Each has a thread. Further lookups wait. Namespaces have
/// no shares, so one that may name this many slow hosts delays the others.
const LOOKUPS_MAX: usize = 64;
/// Above this many names, those that nobody waits for are dropped.
const NAMES_MAX: usize = 1_024;

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Resolves host names. Clones share their answers.
#[derive(Clone)]
pub struct Resolver {
    look_up: Arc<LookUp>,
    /// The receivers are notified of answers only.
    names: Arc<Mutex<HashMap<String, watch::Sender<Name>>>>,
    threads: Arc<Semaphore>,
}

#[derive(Default)]
struct Name {
    /// The beginning of the latest lookup, unless it has ended.
    pending: Option<Instant>,
    answer: Option<Answer>,
    /// The number of times that its addresses were returned.
    uses: usize,
}

struct Answer {
    began: Instant,
    ended: Instant,
    addresses: Result<Vec<SocketAddr>, String>,
}

impl Default for Resolver {
    fn default() -> Resolver {
        Resolver::new(Arc::new(|host| Ok((host, 0).to_socket_addrs()?.collect())))
    }
}

impl Resolver {
    fn new(look_up: Arc<LookUp>) -> Resolver {
        Resolver { look_up, names: Arc::default(), threads: Arc::new(Semaphore::new(LOOKUPS_MAX)) }
    }

    /// Returns the addresses of a name or an IP address, with port 0. Cancel safe.
    ///
    /// Each call begins with the next address, so that one with a wrong party does not keep callers
    /// from the others.
    pub async fn resolve(&self, host: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, 0)]);
        }

        let name = self.answered(host).await;
        let mut addresses = Err(String::new());
        name.send_if_modified(|name| {
            let answer = name.answer.as_ref().expect("the name has been answered");
            addresses = answer.addresses.clone();
            if let Ok(addresses) = &mut addresses {
                // The name server may rotate them too, which would cancel out.
                addresses.sort_unstable();
                let first = name.uses % addresses.len();
                addresses.rotate_left(first);
            }
            name.uses = name.uses.wrapping_add(1);
            false
        });
        addresses.map_err(|why| io::Error::other(format!("cannot resolve {host}: {why}")))
    }

    /// Waits until [`Self::resolve`] would return almost at once, with addresses or an error.
    pub async fn prepare(&self, host: &str) {
        if host.parse::<IpAddr>().is_err() {
            self.answered(host).await;
        }
    }

    /// Returns the state of a name once it has an answer that can be used.
    async fn answered(&self, host: &str) -> watch::Sender<Name> {
        let (name, mut answers) = self.subscribe(host);
        let known = (answers.borrow_and_update().answer.as_ref())
            .map(|answer| (answer.ended.elapsed(), answer.addresses.is_ok()));

        let next_answer = async {
            tokio::select! {
                _ = answers.changed() => {}
                () = self.keep_looking_up(host, &name) => {}
            }
        };
        match known {
            Some((age, _)) if age < FRESH_FOR => {}
            Some((age, true)) if age < USABLE_FOR => drop(timeout(SLOW_AFTER, next_answer).await),
            _ => next_answer.await,
        }
        name.clone()
    }

    fn subscribe(&self, host: &str) -> (watch::Sender<Name>, watch::Receiver<Name>) {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX {
            names.retain(|_, name| name.receiver_count() > 0);
        }
        let name = names.entry(host.to_owned()).or_default();
        (name.clone(), name.subscribe())
    }

    /// Begins a lookup whenever one is due. Never returns.
    async fn keep_looking_up(&self, host: &str, name: &watch::Sender<Name>) {
        loop {
            let pending = name.borrow().pending;
            if let Some(began) = pending {
                sleep_until(began + REPEAT_AFTER).await;
            }
            let permit = self.threads.clone().acquire_owned().await;

            // Another caller may have been first.
            let began = Instant::now();
            let mut is_due = false;
            name.send_if_modified(|name| {
                is_due = name.pending == pending;
                if is_due {
                    name.pending = Some(began);
                }
                false
            });
            if !is_due {
                continue;
            }

            // Not a blocking task, for which the runtime would wait when it shuts down.
            let look_up = self.look_up.clone();
            let host = host.to_owned();
            let of_thread = name.clone();
            let spawned = std::thread::Builder::new().name("resolver".into()).spawn(move || {
                record(&of_thread, began, look_up(&host));
                drop(permit);
            });
            if let Err(error) = spawned {
                record(name, began, Err(error));
                return std::future::pending().await;
            }
        }
    }
}

/// Records the outcome of a lookup, unless a later one has ended.
fn record(name: &watch::Sender<Name>, began: Instant, found: io::Result<Vec<SocketAddr>>) {
    let addresses = match found {
        Ok(addresses) if addresses.is_empty() => Err("it has no address".to_owned()),
        found => found.map_err(|error| error.to_string()),
    };

    name.send_if_modified(|name| {
        name.pending.take_if(|pending| *pending == began);
        let is_latest = name.answer.as_ref().is_none_or(|answer| answer.began <= began);
        if is_latest {
            name.answer = Some(Answer { began, ended: Instant::now(), addresses });
        }
        is_latest
    });
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    type Lookups = mpsc::UnboundedReceiver<oneshot::Sender<Vec<SocketAddr>>>;

    /// A resolver whose lookups wait for the test's answers.
    fn resolver() -> (Resolver, Lookups) {
        let (begun, lookups) = mpsc::unbounded_channel();
        let look_up = move |_: &str| {
            let (answer, answered) = oneshot::channel();
            let _ = begun.send(answer);
            answered.blocking_recv().map_err(|_| io::Error::other("no name server"))
        };
        (Resolver::new(Arc::new(look_up)), lookups)
    }

    fn addresses<const N: usize>(hosts: [u8; N]) -> Vec<SocketAddr> {
        hosts.map(|host| SocketAddr::from(([127, 0, 0, host], 0))).into()
    }

    #[tokio::test]
    async fn a_lookup_outlasts_its_caller_and_each_address_gets_its_turn() {
        let (resolver, mut lookups) = resolver();
        assert!(resolver.resolve("node").now_or_never().is_none());
        lookups.recv().await.unwrap().send(addresses([1, 2])).unwrap();

        assert_eq!(resolver.resolve("node").await.unwrap(), addresses([1, 2]));
        resolver.prepare("node").await;
        assert_eq!(resolver.resolve("node").await.unwrap(), addresses([2, 1]));
    }

    #[tokio::test]
    async fn a_lookup_that_hangs_is_overtaken() {
        let (resolver, mut lookups) = resolver();
        let answer_the_second = async {
            let hanging = lookups.recv().await.unwrap();
            lookups.recv().await.unwrap().send(addresses([2])).unwrap();
            hanging
        };
        let (found, _hanging) = tokio::join!(resolver.resolve("node"), answer_the_second);
        assert_eq!(found.unwrap(), addresses([2]));
    }

    #[tokio::test]
    async fn an_error_names_the_host_and_the_cause() {
        let (resolver, lookups) = resolver();
        drop(lookups);
        let error = resolver.resolve("node").await.unwrap_err();
        assert_eq!(error.to_string(), "cannot resolve node: no name server");
    }
}
