//! Certificates and keys that expire: a metric for each, and a warning and a failing check in good
//! time.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use everlog_common::{clock::Clock, metrics::Metrics, tls::Tls};
use everlog_types::time::Time;
use parking_lot::Mutex;
use prometheus_client::metrics::{family::Family, gauge::Gauge};

/// The notice for an API key, and the longest for a certificate.
pub(super) const NOTICE_MAX: Duration = Duration::from_hours(30 * 24);
/// The notice for a certificate is its lifetime divided by this. Automatic renewal usually happens
/// while a third is left.
const NOTICE_DIVISOR: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Per source, only the earliest expiries are reported: a cluster may have thousands of keys.
const REPORTED_MAX: usize = 100;
const NAMED_MAX: usize = 5;

/// A certificate or key with its expiry time. Sorted by that time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiring {
    pub at: Time,
    /// `certificate`, `authority` or `api_key`.
    pub kind: &'static str,
    /// The port, or the name of the key.
    pub name: String,
    /// The warning begins this long before.
    pub notice: Duration,
}

impl Expiring {
    fn certificate(kind: &'static str, port: &str, validity: Range<Time>) -> Expiring {
        let notice = NOTICE_MAX.min(validity.end.since(validity.start) / NOTICE_DIVISOR);
        Expiring { at: validity.end, kind, name: port.to_owned(), notice }
    }

    fn is_due(&self, now: Time) -> bool {
        self.at <= now + self.notice
    }
}

impl std::fmt::Display for Expiring {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = &self.name;
        let at = self.at.proto();
        match self.kind {
            "api_key" => write!(to, "the API key {name} expires at {at}: replace and revoke it"),
            "authority" => {
                write!(to, "a CA certificate of the {name} port expires at {at}: replace it")
            }
            _ => write!(to, "the certificate of the {name} port expires at {at}: renew it"),
        }
    }
}

/// The certificates and keys that have expired, or soon will.
#[derive(Debug, thiserror::Error)]
pub(super) struct ExpiresSoon(BTreeSet<Expiring>);

impl std::fmt::Display for ExpiresSoon {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut named: Vec<_> = self.0.iter().take(NAMED_MAX).map(ToString::to_string).collect();
        if self.0.len() > NAMED_MAX {
            named.push("and more".to_owned());
        }
        to.write_str(&named.join("; "))
    }
}

type Source = Box<dyn Fn() -> Vec<Expiring> + Send + Sync>;

/// Tracks the expiry of this node's certificates and keys. Cloning is cheap.
#[derive(Clone)]
pub struct Expiry {
    clock: Clock,
    sources: Arc<Mutex<Vec<Source>>>,
    /// The result of the last poll, cached because sources read files and a health check must not
    /// block.
    due: Arc<Mutex<BTreeSet<Expiring>>>,
}

impl Expiry {
    pub(super) fn new(clock: Clock) -> Expiry {
        Expiry { clock, sources: Arc::default(), due: Arc::default() }
    }

    /// Adds a source of things that expire. It is called every few seconds.
    pub fn add(&self, source: impl Fn() -> Vec<Expiring> + Send + Sync + 'static) {
        self.sources.lock().push(Box::new(source));
    }

    pub(super) fn add_certificates(&self, port: &'static str, tls: Option<Arc<dyn Tls>>) {
        let Some(tls) = tls else { return };
        self.add(move || {
            let found = ["certificate", "authority"].into_iter().zip(tls.validity());
            found.filter_map(|(kind, it)| Some(Expiring::certificate(kind, port, it?))).collect()
        });
    }

    /// Fails while something has expired, or soon will.
    pub(super) fn check(&self) -> Result<(), ExpiresSoon> {
        let due = self.due.lock();
        if due.is_empty() { Ok(()) } else { Err(ExpiresSoon(due.clone())) }
    }

    /// Keeps the metric and the check up to date, and warns once of each expiry. Never returns.
    pub(super) async fn watch(&self, metrics: &Metrics) {
        let help = "Expiry time of a certificate or an API key, in seconds since the Unix epoch";
        let times =
            metrics.add("everlog_expiry_timestamp_seconds", help, Family::<_, Gauge>::default());
        let labels = |it: &Expiring| [("kind", it.kind.to_owned()), ("name", it.name.clone())];

        let mut reported = BTreeSet::new();
        loop {
            let all = self.earliest();
            for gone in reported.difference(&all) {
                times.remove(&labels(gone));
            }
            for new in all.difference(&reported) {
                times.get_or_create(&labels(new)).set(new.at.proto().seconds);
            }

            let now = self.clock.machine_time();
            let due: BTreeSet<Expiring> = all.iter().filter(|it| it.is_due(now)).cloned().collect();
            let warned = std::mem::replace(&mut *self.due.lock(), due.clone());
            for new in due.difference(&warned) {
                tracing::warn!("{new}");
            }

            reported = all;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn earliest(&self) -> BTreeSet<Expiring> {
        let sources = self.sources.lock();
        let earliest =
            |source: &Source| BTreeSet::from_iter(source()).into_iter().take(REPORTED_MAX);
        sources.iter().flat_map(earliest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notice_for_a_certificate_is_a_fraction_of_its_lifetime() {
        let day = |number: u64| Time(0) + Duration::from_hours(24 * number);
        for (lifetime, first_warning) in [(5, 4), (90, 72), (365, 335)] {
            let certificate = Expiring::certificate("certificate", "api", day(0)..day(lifetime));
            let is_due = [first_warning - 1, first_warning].map(|it| certificate.is_due(day(it)));
            assert_eq!(is_due, [false, true], "{lifetime} days");
        }
    }
}
