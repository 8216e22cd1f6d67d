//! The last hour of the cluster's load. Each node sends its samples to all others, which keep them
//! in memory, so the past does not change when a node dies.
//!
//! Intervals are aligned in cluster time, and identified by their end in Unix seconds.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_common::metrics::sample::{Latencies, Sample};
use everlog_proto::inspect::v1::{GetTimeSeriesResponse, TimeSeriesPoint};
use everlog_types::{id::NodeId, time::Time};
use parking_lot::Mutex;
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
    /// Otherwise only those that the node has taken itself.
    of_all_nodes: bool,
}

/// The end of an interval, and the node that has sampled it.
type SampleKey = (i64, NodeId);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct AddSample(SampleKey, Sample);

rpcs! {
    GetSamples => Vec<(SampleKey, Sample)>;
    AddSample => ();
}

/// The samples that this node knows. Clones share them.
#[derive(Clone, Default)]
pub struct Samples(Arc<Mutex<BTreeMap<SampleKey, Sample>>>);

pub fn register(handlers: &mut Handlers, context: &NodeContext) -> Samples {
    let samples = Samples::default();
    handlers.add(
        &(context.clone(), samples.clone()),
        async |(context, samples), request: GetSamples| {
            let mut selected = samples.select(request.after, request.until);
            selected.retain(|((_, node), _)| request.of_all_nodes || *node == context.me());
            Ok(selected)
        },
    );
    handlers.add(&samples, async |samples: Samples, AddSample(key, sample)| {
        samples.0.lock().insert(key, sample);
        Ok(())
    });
    samples
}

impl Samples {
    /// Takes a sample at the end of each interval. Runs forever.
    pub async fn record(self, context: NodeContext, disk_space: DiskSpace) {
        let last_end =
            || context.clock.time().proto().seconds / INTERVAL_SECONDS * INTERVAL_SECONDS;
        let mut has_past = false;
        loop {
            let start = last_end();
            let end = Time::from_proto(&Timestamp { seconds: start + INTERVAL_SECONDS, nanos: 0 });
            tokio::time::sleep(end.since(context.clock.time())).await;
            // Cluster time may have been slewed meanwhile.
            let end = last_end();
            if end == start {
                continue;
            }

            let disk = disk_space.local();
            let sample = Sample {
                disk_free_bytes: disk.free,
                disk_size_bytes: disk.all,
                ..context.metrics.take_sample()
            };
            context.call_members(AddSample((end, context.me()), sample)).await;

            // A restart has erased this node's copy.
            if !has_past {
                let request =
                    GetSamples { after: end - KEPT_SECONDS, until: end, of_all_nodes: true };
                let (replies, unreachable_nodes) = context.call_members(request).await;
                has_past = replies.len() > unreachable_nodes.len();
                self.0.lock().extend(replies.into_iter().flatten());
            }
            self.keep_hour_until(end);
        }
    }

    /// The points of the last `seconds`, or all points if that is zero.
    pub async fn get(&self, context: &NodeContext, seconds: u32) -> GetTimeSeriesResponse {
        let until = context.clock.time().proto().seconds - DELAY_SECONDS;
        let after =
            until - if seconds == 0 { KEPT_SECONDS } else { KEPT_SECONDS.min(seconds.into()) };
        // A node may have been cut off when it sent a sample.
        let (replies, unreachable_nodes) =
            context.call_members(GetSamples { after, until, of_all_nodes: false }).await;
        self.0.lock().extend(replies.into_iter().flatten());

        let mut intervals = BTreeMap::<i64, Vec<Sample>>::new();
        for ((end, _), sample) in self.select(after, until) {
            intervals.entry(end).or_default().push(sample);
        }
        GetTimeSeriesResponse {
            interval: Some(prost_types::Duration { seconds: INTERVAL_SECONDS, nanos: 0 }),
            points: intervals.iter().map(|(end, samples)| point(*end, samples)).collect(),
            unreachable_nodes: unreachable_nodes.into_iter().map(NodeId::get).collect(),
        }
    }

    fn keep_hour_until(&self, latest: i64) {
        self.0.lock().retain(|(end, _), _| {
            (latest - KEPT_SECONDS..=latest + INTERVAL_SECONDS).contains(end)
        });
    }

    fn select(&self, after: i64, until: i64) -> Vec<(SampleKey, Sample)> {
        let samples = self.0.lock();
        let selected = samples.iter().filter(|((end, _), _)| after < *end && *end <= until);
        selected.map(|(key, sample)| (*key, sample.clone())).collect()
    }
}

fn point(end: i64, samples: &[Sample]) -> TimeSeriesPoint {
    let rate = |count: fn(&Sample) -> u64| {
        samples.iter().map(count).sum::<u64>() as f64 / INTERVAL_SECONDS as f64
    };
    let mut latencies = Latencies::default();
    for sample in samples {
        latencies.merge(&sample.latencies);
    }

    // A node that has just started may not know its disk yet.
    let fullest =
        samples.iter().filter(|it| it.disk_size_bytes > 0).min_by_key(|it| it.disk_free_bytes);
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
            let mut sample =
                Sample { requests, disk_free_bytes, disk_size_bytes: 9, ..Sample::default() };
            (0..requests).for_each(|_| sample.latencies.observe(Duration::from_millis(millis)));
            sample
        };
        let merged = point(0, &[node(98, 3, 7), node(2, 700, 5), Sample::default()]);
        assert_eq!(
            (merged.nodes, merged.requests_per_second, merged.disk_free_bytes),
            (3, 10.0, 5)
        );
        for (found, expected) in
            [(merged.latency_p95_seconds(), 0.003), (merged.latency_p99_seconds(), 0.7)]
        {
            assert!((found / expected - 1.0).abs() < 0.1, "{found} is not about {expected}");
        }
        assert_eq!(point(0, &[Sample::default()]).latency_p50_seconds, None);
    }

    #[test]
    fn only_an_hour_is_kept() {
        let samples = Samples::default();
        samples.0.lock().extend(
            (0..=400)
                .map(|number| ((number * INTERVAL_SECONDS, NodeId::new(1)), Sample::default())),
        );
        samples.keep_hour_until(400 * INTERVAL_SECONDS);
        assert_eq!(
            Vec::from_iter(samples.select(0, 410).iter().map(|((end, _), _)| *end)),
            [400, 410]
        );
    }
}
