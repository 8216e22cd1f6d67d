//! Metrics whose labels contain names that users choose, with a limit on their cardinality.
//!
//! Namespaces share the series of a metric as they share any [`Budget`]. An observation that gets
//! no series of its own is counted under [`OTHER`], so sums stay correct. Finding a series does not
//! allocate.

use std::{
    collections::HashMap,
    fmt,
    hash::{BuildHasher, Hasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use everlog_types::budget::Budget;
use parking_lot::RwLock;
use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder},
    metrics::{MetricType, TypedMetric},
};
use tokio::time::Instant;

/// The namespace label of something that belongs to no known namespace, as in Temporal.
pub const UNKNOWN: &str = "_unknown_";
/// The label value that stands for all names beyond the limit.
pub const OTHER: &str = "_other_";
/// Maximum series with names, for each metric of a node. Further names are counted under [`OTHER`].
const SERIES_MAX: usize = 4_000;
/// The same for a histogram, of which Prometheus stores 25 values.
const HISTOGRAMS_MAX: usize = 1_000;
/// Longer names are truncated.
const NAME_BYTES_MAX: usize = 200;
/// A metric that is at its limit drops the series that were not used for this long.
const IDLE_KEPT: Duration = Duration::from_secs(15 * 60);

/// The value of a label.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// One of a few values that the server defines.
    Fixed(&'static str),
    /// The name of the observation's namespace, [`sanitized`].
    Namespace,
    /// The same, as the user wrote it.
    ExactNamespace,
    /// A name within that namespace, [`sanitized`].
    Name(&'a str),
    /// The same, as the user wrote it.
    ExactName(&'a str),
}

/// The names that a series keeps. The others are [`OTHER`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    All,
    Namespace,
    Nothing,
}

impl<'a> Value<'a> {
    fn text(
        self,
        namespace: &'a str,
        detail: Detail,
        buffer: &'a mut [u8; NAME_BYTES_MAX],
    ) -> &'a [u8] {
        match self {
            Value::Fixed(value) => value.as_bytes(),
            _ if detail == Detail::Nothing => OTHER.as_bytes(),
            Value::Namespace => sanitize(namespace, buffer),
            Value::ExactNamespace => truncate(namespace).as_bytes(),
            _ if detail == Detail::Namespace => OTHER.as_bytes(),
            Value::Name(name) => sanitize(name, buffer),
            Value::ExactName(name) => truncate(name).as_bytes(),
        }
    }
}

fn truncate(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

fn sanitize<'a>(name: &str, buffer: &'a mut [u8; NAME_BYTES_MAX]) -> &'a [u8] {
    let mut length = 0;
    for (byte, letter) in buffer.iter_mut().zip(name.chars()) {
        *byte = if letter.is_ascii_alphanumeric() { letter as u8 } else { b'_' };
        length += 1;
    }
    &buffer[..length]
}

/// Truncates a name, and replaces all characters but ASCII letters and digits with `_`, as Temporal
/// does.
pub fn sanitized(name: &str) -> String {
    String::from_utf8_lossy(sanitize(name, &mut [0; NAME_BYTES_MAX])).into_owned()
}

/// The series of one metric. Clones share them.
#[derive(Clone, Debug)]
pub struct LimitedFamily<M> {
    table: Arc<RwLock<Table<M>>>,
    create: fn() -> M,
}

#[derive(Debug)]
struct Table<M> {
    /// By a keyed hash of the label values, for which nobody can construct a collision.
    series: HashMap<u64, Series<M>>,
    keys: RandomState,
    budget: Budget,
    sweep_at: Instant,
}

#[derive(Debug)]
struct Series<M> {
    labels: Vec<(&'static str, String)>,
    /// The namespace that it is charged to. A series without one is never dropped.
    owner: Option<Box<str>>,
    /// Whether it was used since the last sweep.
    is_used: AtomicBool,
    metric: M,
}

impl<M: TypedMetric + Default> Default for LimitedFamily<M> {
    fn default() -> Self {
        Self::new(M::default)
    }
}

impl<M: TypedMetric> LimitedFamily<M> {
    /// A family whose series start as `create` returns them.
    pub fn new(create: fn() -> M) -> Self {
        let table = Table {
            series: HashMap::new(),
            keys: RandomState::new(),
            budget: Budget::new(Table::<M>::CAPACITY),
            sweep_at: Instant::now(),
        };
        LimitedFamily { table: Arc::new(RwLock::new(table)), create }
    }

    /// Calls `update` with the series of these labels, or with the one that stands in for it.
    ///
    /// `namespace` must be the name of an existing namespace, or [`UNKNOWN`].
    pub fn with<T>(
        &self,
        namespace: &str,
        labels: &[(&'static str, Value<'_>)],
        update: impl FnOnce(&M) -> T,
    ) -> T {
        {
            let table = self.table.read();
            let (key, detail) = table.place(namespace, labels);
            if let Some(series) = table.series.get(&key)
                && !table.must_sweep(detail)
            {
                series.is_used.store(true, Ordering::Relaxed);
                return update(&series.metric);
            }
        }
        update(self.table.write().insert(namespace, labels, self.create))
    }

    /// Replaces all series at once, so that no scrape sees a part of them.
    pub fn replace(&self, fill: impl FnOnce(&Self)) {
        let fresh = Self::new(self.create);
        fill(&fresh);
        std::mem::swap(&mut *self.table.write(), &mut *fresh.table.write());
    }
}

impl<M: TypedMetric> Table<M> {
    const CAPACITY: usize =
        if matches!(M::TYPE, MetricType::Histogram) { HISTOGRAMS_MAX } else { SERIES_MAX };

    /// Finds the most detailed series for these labels that exists or may be created.
    fn place(&self, namespace: &str, labels: &[(&'static str, Value<'_>)]) -> (u64, Detail) {
        let key_of = |detail| {
            let mut hasher = self.keys.build_hasher();
            let mut buffer = [0; NAME_BYTES_MAX];
            for (_, value) in labels {
                hasher.write(value.text(namespace, detail, &mut buffer));
                // UTF-8 never has this byte.
                hasher.write_u8(0xff);
            }
            hasher.finish()
        };

        let key = key_of(Detail::All);
        if self.series.contains_key(&key) || self.budget.allows(namespace, 1) {
            return (key, Detail::All);
        }

        // These series use the budget's reserve.
        let key = key_of(Detail::Namespace);
        if self.series.contains_key(&key) || self.budget.total() < Self::CAPACITY {
            return (key, Detail::Namespace);
        }
        (key_of(Detail::Nothing), Detail::Nothing)
    }

    /// Below the limit nothing is dropped, because Prometheus misses the first increment of a
    /// counter that returns.
    fn must_sweep(&self, detail: Detail) -> bool {
        detail != Detail::All && self.sweep_at <= Instant::now()
    }

    fn insert(
        &mut self,
        namespace: &str,
        labels: &[(&'static str, Value<'_>)],
        create: fn() -> M,
    ) -> &M {
        if self.must_sweep(self.place(namespace, labels).1) {
            self.sweep();
        }

        let (key, detail) = self.place(namespace, labels);
        let series = self.series.entry(key).or_insert_with(|| {
            let has_names = detail != Detail::Nothing
                && labels.iter().any(|it| !matches!(it.1, Value::Fixed(_)));
            self.budget.acquire(namespace, has_names.into());
            let text = |value: &Value<'_>| {
                String::from_utf8_lossy(value.text(namespace, detail, &mut [0; NAME_BYTES_MAX]))
                    .into_owned()
            };
            Series {
                labels: labels.iter().map(|(label, value)| (*label, text(value))).collect(),
                owner: has_names.then(|| namespace.into()),
                is_used: AtomicBool::default(),
                metric: create(),
            }
        });
        *series.is_used.get_mut() = true;
        &series.metric
    }

    fn sweep(&mut self) {
        self.sweep_at = Instant::now() + IDLE_KEPT;
        self.series.retain(|_, series| match &series.owner {
            Some(owner) if !series.is_used.swap(false, Ordering::Relaxed) => {
                self.budget.release(owner, 1);
                false
            }
            _ => true,
        });
    }
}

impl<M: EncodeMetric + TypedMetric + Clone> EncodeMetric for LimitedFamily<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        // Encoding takes milliseconds. Under the lock, one new series would block all calls for
        // that long.
        let all: Vec<_> = self
            .table
            .read()
            .series
            .values()
            .map(|it| (it.labels.clone(), it.metric.clone()))
            .collect();
        for (labels, metric) in &all {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }

    fn is_empty(&self) -> bool {
        self.table.read().series.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;

    use super::*;
    use crate::metrics::Metrics;

    fn family() -> (Metrics, LimitedFamily<Counter>) {
        let metrics = Metrics::new();
        let family = metrics.add("tasks", "", LimitedFamily::default());
        (metrics, family)
    }

    fn count(family: &LimitedFamily<Counter>, namespace: &str, queue: &str) {
        family.with(namespace, &[("n", Value::Namespace), ("q", Value::Name(queue))], Counter::inc);
    }

    #[test]
    fn names_are_sanitized_or_escaped_and_never_give_duplicate_series() {
        let (metrics, family) = family();
        let long = "x".repeat(NAME_BYTES_MAX);
        for queue in ["a-b", "aüb", &format!("{long}1"), &format!("{long}2")] {
            count(&family, "my-ns", queue);
        }
        family.with(
            "my-ns",
            &[("n", Value::ExactNamespace), ("q", Value::ExactName("\"\n"))],
            Counter::inc,
        );
        let text = metrics.text();
        for series in
            [r#"{n="my_ns",q="a_b"} 2"#, &format!("{long}\"}} 2"), r#"{n="my-ns",q="\"\n"} 1"#]
        {
            assert!(text.contains(series), "{series} is not in\n{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_names_is_limited_spares_others_and_expires() {
        let (metrics, family) = family();
        (0..SERIES_MAX).for_each(|queue| count(&family, "greedy", &queue.to_string()));
        count(&family, "small", "orders");
        (0..SERIES_MAX).for_each(|namespace| count(&family, &namespace.to_string(), "orders"));
        let text = metrics.text();
        for series in [
            r#"n="greedy",q="_other_"} 1000"#,
            r#"n="small",q="orders"} 1"#,
            r#"n="_other_",q="_other_""#,
        ] {
            assert!(text.contains(series), "{series}");
        }
        assert_eq!(family.table.read().series.len(), SERIES_MAX + 1);
        let sum: u64 = family.table.read().series.values().map(|it| it.metric.get()).sum();
        assert_eq!(sum, 2 * SERIES_MAX as u64 + 1);

        count(&family, "greedy", "7");
        tokio::time::advance(IDLE_KEPT).await;
        count(&family, "greedy", "new");
        let text = metrics.text();
        assert!(
            text.contains(r#"q="new"} 1"#)
                && text.contains(r#"q="7"} 2"#)
                && !text.contains(r#"q="8""#)
        );
    }
}
