//! Metrics of the process. Some use the names of their nearest equivalents in Temporal's Go runtime.

use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

use super::Metrics;
use crate::memory::bytes_of;

pub fn report(metrics: &Metrics) {
    let build = metrics.add("everlog_build_info", "The version of this node", Family::<_, Gauge>::default());
    build.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))]).set(1);
    metrics.add("restarts", "Starts of this process", <Counter>::default()).inc();
    let gauge = |name, help| metrics.add(name, help, <Gauge>::default());
    let (tasks, runtime) =
        (gauge("num_goroutines", "Tasks of the runtime"), tokio::runtime::Handle::current());
    let memory = [
        ("VmRSS:", gauge("process_resident_memory_bytes", "Bytes of memory in use")),
        ("RssAnon:", gauge("memory_allocated", "Bytes of memory in use that no file backs")),
        ("RssAnon:", gauge("memory_heap", "Same as memory_allocated")),
    ];
    metrics.on_scrape(move || {
        tasks.set(runtime.metrics().num_alive_tasks() as i64);
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        for (name, gauge) in &memory {
            gauge.set(bytes_of(&status, name).unwrap_or_default() as i64);
        }
    });
}
