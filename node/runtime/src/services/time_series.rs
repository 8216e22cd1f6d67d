//! The last hour of the cluster's load. Each node keeps its samples in memory, and a call merges those of all nodes.
//!
//! Intervals are aligned in cluster time, and identified by their end in Unix seconds.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use everlog_common::metrics::sample::{Latencies, Sample};
use everlog_proto::inspect::v1::{GetTimeSeriesResponse, TimeSeriesPoint};
use everlog_types::{id::NodeId, time::Time};
use prost_types::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{
    drivers::{
        context::NodeContext,
        rpc::{Handlers, rpcs},
    },
    storage::disk_space::DiskSpace,
};

const INTERVAL_SECONDS: i64 = 10;
const KEPT_SECONDS: i64 = 3600;
/// An interval is served this long after its end, when all nodes have sampled it.
const DELAY_SECONDS: i64 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct GetSamples {
    after: i64,
    until: i64,
}

rpcs! { GetSamples => Vec<(i64, Sample)>; }

/// The samples of this node. Clones share them.
#[derive(Clone, Default)]
pub struct Samples(Arc<Mutex<BTreeMap<i64, Sample>>>);

pub fn register(handlers: &mut Handlers) -> Samples {
    let samples = Samples::default();
    handlers.add(&samples, async |samples: Samples, request: GetSamples| Ok(samples.select(&request)));
    samples
}

impl Samples {
    /// Takes a sample at the end of each interval. Runs forever.
    pub async fn record(self, context: NodeContext, disk_space: DiskSpace) {
        let last_end = || context.clock.time().proto().seconds / INTERVAL_SECONDS * INTERVAL_SECONDS;
        loop {
            let start = last_end();
            let end = Time::from_proto(&Timestamp { seconds: start + INTERVAL_SECONDS, nanos: 0 });
            tokio::time::sleep(end.since(context.clock.time())).await;
            // Cluster time may have been slewed meanwhile.
            if last_end() != start {
                let disk = disk_space.local();
                let sample = context.metrics.take_sample();
                self.insert(
                    last_end(),
                    Sample { disk_free_bytes: disk.free, disk_size_bytes: disk.all, ..sample },
                );
            }
        }
    }

    fn insert(&self, end: i64, sample: Sample) {
        let mut samples = self.lock();
        samples.retain(|other, _| (end - KEPT_SECONDS..end).contains(other));
        samples.insert(end, sample);
    }

    fn select(&self, GetSamples { after, until }: &GetSamples) -> Vec<(i64, Sample)> {
        let samples = self.lock();
        let selected = samples.iter().filter(|(end, _)| after < *end && *end <= until);
        selected.map(|(end, sample)| (*end, sample.clone())).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<i64, Sample>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The points of the last `seconds`, or all points if that is zero.
pub async fn get(context: &NodeContext, seconds: u32) -> GetTimeSeriesResponse {
    let until = context.clock.time().proto().seconds - DELAY_SECONDS;
    let after = until - if seconds == 0 { KEPT_SECONDS } else { KEPT_SECONDS.min(seconds.into()) };
    let (replies, unreachable_nodes) = context.call_members(GetSamples { after, until }).await;

    let mut intervals = BTreeMap::<i64, Vec<Sample>>::new();
    for (end, sample) in replies.into_iter().flatten() {
        intervals.entry(end).or_default().push(sample);
    }
    GetTimeSeriesResponse {
        interval: Some(prost_types::Duration { seconds: INTERVAL_SECONDS, nanos: 0 }),
        points: intervals.iter().map(|(end, samples)| point(*end, samples)).collect(),
        unreachable_nodes: unreachable_nodes.into_iter().map(NodeId::get).collect(),
    }
}

fn point(end: i64, samples: &[Sample]) -> TimeSeriesPoint {
    let rate =
        |count: fn(&Sample) -> u64| samples.iter().map(count).sum::<u64>() as f64 / INTERVAL_SECONDS as f64;
    let mut latencies = Latencies::default();
    for sample in samples {
        latencies.merge(&sample.latencies);
    }

    // A node that has just started may not know its disk yet.
    let fullest = samples.iter().filter(|it| it.disk_size_bytes > 0).min_by_key(|it| it.disk_free_bytes);
    TimeSeriesPoint {
        time: Some(Timestamp { seconds: end, nanos: 0 }),
        nodes: samples.len() as u32,
        requests_per_second: rate(|it| it.requests),
        workflows_started_per_second: rate(|it| it.workflows_started),
        workflows_completed_per_second: rate(|it| it.workflows_completed),
        tasks_started_per_second: rate(|it| it.tasks_started),
        latency_p50_seconds: latencies.percentile(50),
        latency_p95_seconds: latencies.percentile(95),
        latency_p99_seconds: latencies.percentile(99),
        backlog: samples.iter().map(|it| it.backlog).sum(),
        backlog_age_seconds: samples
            .iter()
            .map(|it| it.backlog_age)
            .max()
            .unwrap_or(Duration::ZERO)
            .as_secs_f64(),
        request_errors_per_second: rate(|it| it.request_errors),
        requests_throttled_per_second: rate(|it| it.requests_throttled),
        workflows_failed_per_second: rate(|it| it.workflows_failed),
        tasks_failed_per_second: rate(|it| it.tasks_failed),
        disk_free_bytes: fullest.map_or(0, |it| it.disk_free_bytes),
        disk_size_bytes: fullest.map_or(0, |it| it.disk_size_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_those_of_all_nodes_calls() {
        let node = |requests: u64, millis, disk_free_bytes| {
            let mut sample = Sample { requests, disk_free_bytes, disk_size_bytes: 9, ..Sample::default() };
            (0..requests).for_each(|_| sample.latencies.observe(Duration::from_millis(millis)));
            sample
        };
        let merged = point(0, &[node(98, 3, 7), node(2, 700, 5), Sample::default()]);
        assert_eq!((merged.nodes, merged.requests_per_second, merged.disk_free_bytes), (3, 10.0, 5));
        for (found, expected) in [(merged.latency_p95_seconds(), 0.003), (merged.latency_p99_seconds(), 0.7)]
        {
            assert!((found / expected - 1.0).abs() < 0.1, "{found} is not about {expected}");
        }
        assert_eq!(point(0, &[Sample::default()]).latency_p50_seconds, None);
    }

    #[test]
    fn only_an_hour_is_kept() {
        let samples = Samples::default();
        (0..=400).for_each(|number| samples.insert(number * INTERVAL_SECONDS, Sample::default()));
        let found = samples.select(&GetSamples { after: 0, until: 410 });
        assert_eq!(Vec::from_iter(found.iter().map(|(end, _)| *end)), [400, 410]);
    }
}
