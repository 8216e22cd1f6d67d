//! The queue in front of a model of a cluster, in simulated time: a server that completes one piece
//! of work in each millisecond, in the order of admission.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{sync::Semaphore, task::JoinSet, time::sleep};

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct Cluster {
    queue: AdmissionQueue,
    server: Arc<Semaphore>,
}

/// Clients that each make one call after another, until this is dropped.
struct Flood {
    _clients: JoinSet<()>,
    completed: Arc<AtomicUsize>,
}

impl Cluster {
    fn new() -> Cluster {
        Cluster { queue: AdmissionQueue::new(2), server: Arc::new(Semaphore::new(1)) }
    }

    /// Returns the time until the call was answered.
    async fn call(&self, namespace: &str, priority: Priority) -> Result<Duration, Duration> {
        let began = Instant::now();
        let admitted =
            self.queue.admit_call(Work::new(&namespace.into(), priority), Some(10 * SECOND)).await;
        let serve = async {
            let _turn = self.server.acquire().await;
            sleep(MILLISECOND).await;
        };
        admitted.map_err(|Overloaded| began.elapsed())?.hold(serve).await;
        Ok(began.elapsed())
    }

    fn flood(&self, namespace: &'static str, priority: Priority, clients: usize) -> Flood {
        let completed = Arc::new(AtomicUsize::new(0));
        let client = |_| {
            let cluster = self.clone();
            let completed = completed.clone();
            async move {
                loop {
                    match cluster.call(namespace, priority).await {
                        Ok(_) => drop(completed.fetch_add(1, Relaxed)),
                        Err(_) => sleep(SECOND).await,
                    }
                }
            }
        };
        Flood { _clients: (0..clients).map(client).collect(), completed }
    }

    /// The longest of a hundred calls in a row, after a hundred that let the limits adapt.
    async fn worst_latency(&self, namespace: &str, priority: Priority) -> Duration {
        let mut latencies = Vec::new();
        for _ in 0..200 {
            latencies.push(
                self.call(namespace, priority).await.expect("a light load is never rejected"),
            );
        }
        latencies.drain(100..).max().unwrap()
    }
}

/// The calls per second that each flood completes, once the limits have adapted.
async fn rates<const N: usize>(floods: [&Flood; N]) -> [usize; N] {
    sleep(5 * SECOND).await;
    let before = floods.map(|flood| flood.completed.load(Relaxed));
    sleep(5 * SECOND).await;
    std::array::from_fn(|index| (floods[index].completed.load(Relaxed) - before[index]) / 5)
}

#[tokio::test(start_paused = true)]
async fn one_namespace_uses_the_whole_cluster_until_another_calls() {
    let cluster = Cluster::new();
    let backfill = cluster.flood("backfill", Priority::New, 2_000);
    assert_eq!(rates([&backfill]).await, [1_000]);
    assert!(cluster.queue.seats_max() > 30, "long queues make large commits");
    assert!(cluster.queue.is_cluster_overloaded());

    assert!(cluster.worst_latency("shop", Priority::New).await <= 15 * MILLISECOND);
    assert_eq!(rates([&backfill]).await, [1_000]);
}

#[tokio::test(start_paused = true)]
async fn a_backfill_delays_another_namespace_in_proportion_on_a_fast_machine() {
    let cluster = Cluster::new();
    cluster
        .queue
        .set_environment(Conditions { is_shared: true, ..Conditions::default() }, MILLISECOND);
    let backfill = cluster.flood("backfill", Priority::New, 2_000);
    assert_eq!(rates([&backfill]).await, [1_000]);

    let latency = cluster.worst_latency("shop", Priority::New).await;
    assert!(latency <= 5 * MILLISECOND, "{latency:?}");
}

#[tokio::test(start_paused = true)]
async fn two_backfills_yield_to_a_bystander_but_not_to_each_other() {
    let cluster = Cluster::new();
    cluster.queue.set_environment(Conditions::default(), MILLISECOND);
    let backfills = ["one", "other"].map(|it| cluster.flood(it, Priority::New, 2_000));

    // Neither had a queue at its first call, which counts for some seconds.
    sleep(15 * SECOND).await;
    let mut seats = 0;
    for _ in 0..100 {
        sleep(20 * MILLISECOND).await;
        seats += cluster.queue.0.lock().held();
    }
    assert!(seats >= 100 * 6, "longer queues make larger commits: {seats}");

    let latency = cluster.worst_latency("shop", Priority::New).await;
    assert!(latency <= 5 * MILLISECOND, "{latency:?}");
    let [one, other] = rates(backfills.each_ref()).await;
    assert!(one.abs_diff(other) <= 20 && one + other >= 990, "{one} and {other}");
}

#[tokio::test(start_paused = true)]
async fn a_sudden_burst_does_not_take_the_seats_that_were_idle() {
    let cluster = Cluster::new();
    cluster.worst_latency("shop", Priority::New).await;

    let _timers = cluster.flood("timers", Priority::Continue, 2_000);
    for _ in 0..100 {
        assert!(cluster.call("shop", Priority::New).await.unwrap() <= 40 * MILLISECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn busy_namespaces_get_equal_shares_whatever_their_clients_and_priorities() {
    let cluster = Cluster::new();
    let floods =
        [cluster.flood("many", Priority::Finish, 1_000), cluster.flood("few", Priority::New, 20)];
    let [many, few] = rates(floods.each_ref()).await;
    assert!(many.abs_diff(few) <= 20 && many + few >= 990, "{many} and {few}");
}

#[tokio::test(start_paused = true)]
async fn running_work_goes_first_and_nothing_starves() {
    let cluster = Cluster::new();
    let [continuing, new, background] = [Priority::Continue, Priority::New, Priority::Background]
        .map(|it| cluster.flood("shop", it, 500));
    let [continued, started, read] = rates([&continuing, &new, &background]).await;
    assert!(continued >= 970 && started >= 1 && read >= 1, "{continued}, {started} and {read}");
    assert!(cluster.worst_latency("shop", Priority::Finish).await <= 600 * MILLISECOND);

    let _responses = cluster.flood("shop", Priority::Finish, 3_000);
    assert!(cluster.worst_latency("shop", Priority::Heartbeat).await <= SECOND);
}

#[tokio::test(start_paused = true)]
async fn new_work_yields_to_a_backlog_that_another_node_reports() {
    let cluster = Cluster::new();
    let backfill = cluster.flood("shop", Priority::New, 500);
    cluster
        .queue
        .set_environment(Conditions { has_backlog: true, ..Conditions::default() }, Duration::ZERO);
    assert_eq!(rates([&backfill]).await, [1_000]);
    assert!(cluster.worst_latency("shop", Priority::Finish).await <= 10 * MILLISECOND);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_without_an_overload_delays_no_call() {
    const LATENCY: Duration = Duration::from_millis(30);
    let queue = AdmissionQueue::new(2);
    queue
        .set_environment(Conditions { has_backlog: true, ..Conditions::default() }, Duration::ZERO);

    let namespace_id = "shop".into();
    for _ in 0..100 {
        let began = Instant::now();
        let call = || queue.run(&namespace_id, Priority::New, sleep(LATENCY));
        tokio::join!(call(), call(), call(), call());
        assert_eq!(began.elapsed(), LATENCY);
    }
}

#[tokio::test(start_paused = true)]
async fn running_work_on_one_node_displaces_new_work_on_another() {
    let one = Cluster::new();
    let other = Cluster { queue: AdmissionQueue::new(2), ..one.clone() };
    let floods =
        [one.flood("shop", Priority::Finish, 300), other.flood("shop", Priority::New, 2_000)];
    let [finished, started] = rates(floods.each_ref()).await;
    assert!(finished >= 950 && started > 0, "{finished} and {started}");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_would_wait_too_long_is_rejected_early() {
    let cluster = Cluster::new();
    let mut calls = JoinSet::new();
    for _ in 0..10_000 {
        for _ in 0..5 {
            let cluster = cluster.clone();
            calls.spawn(async move { cluster.call("shop", Priority::New).await });
        }
        sleep(MILLISECOND).await;
    }

    let outcomes = calls.join_all().await;
    let served: Vec<_> = outcomes.iter().flatten().collect();
    assert!(
        served.len() >= 10_000 && served.iter().all(|took| **took <= 5 * SECOND),
        "{}",
        served.len()
    );
    assert!(outcomes.iter().all(|outcome| outcome.err().is_none_or(|took| took <= SECOND)));
    assert_eq!(cluster.call("shop", Priority::New).await, Ok(MILLISECOND));
}

#[tokio::test(start_paused = true)]
async fn a_few_dozen_readers_behind_urgent_work_are_not_rejected() {
    let cluster = Cluster::new();
    let shared = Conditions { is_shared: true, ..Conditions::default() };
    cluster.queue.set_environment(shared, MILLISECOND);
    let _timers = cluster.flood("shop", Priority::Continue, 100);

    let reader = async |_| {
        for _ in 0..5 {
            cluster.call("shop", Priority::Background).await.expect("it has its turn in time");
        }
    };
    (0..48).map(reader).collect::<FuturesUnordered<_>>().count().await;
}

#[tokio::test(start_paused = true)]
async fn a_distant_cluster_is_not_taken_for_a_busy_one() {
    const LATENCY: Duration = Duration::from_millis(200);
    let queue = AdmissionQueue::new(2);
    queue.set_environment(Conditions { is_shared: true, ..Conditions::default() }, LATENCY / 2);

    let client = |_| {
        let queue = queue.clone();
        async move {
            for _ in 0..50 {
                queue.run(&"shop".into(), Priority::New, sleep(LATENCY)).await;
            }
            let began = Instant::now();
            queue.run(&"shop".into(), Priority::New, sleep(LATENCY)).await;
            began.elapsed()
        }
    };
    let latencies = (0..1_000).map(client).collect::<JoinSet<_>>().join_all().await;
    assert!(latencies.iter().all(|latency| *latency == LATENCY));
}

#[tokio::test(start_paused = true)]
async fn work_that_waits_for_something_else_blocks_nothing() {
    let cluster = Cluster::new();
    let stuck = |number| {
        let queue = cluster.queue.clone();
        let work =
            Work { is_long_poll: number % 3 == 0, ..Work::new(&"shop".into(), Priority::Finish) };
        async move {
            let wait = async {
                if number > 50 && number % 3 != 0 {
                    give_up_seats();
                }
                std::future::pending::<()>().await;
            };
            queue.admit(work).await.hold(wait).await;
        }
    };

    let _stuck: JoinSet<_> = (0..3_000).map(stuck).collect();
    sleep(2 * SECOND).await;
    assert!(cluster.queue.0.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn callers_that_leave_take_no_seat_along() {
    let cluster = Cluster::new();
    let floods = Priority::ALL.map(|priority| cluster.flood(priority.name(), priority, 300));
    sleep(SECOND).await;
    drop(floods);
    sleep(MILLISECOND).await;
    assert!(cluster.queue.0.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_is_not_overtaken_forever_by_other_namespaces() {
    // It is above the target, so the limit falls to its minimum, which the light namespaces
    // together exceed.
    const LATENCY: Duration = Duration::from_millis(30);
    let queue = AdmissionQueue::new(2);
    let light = |number: u32| {
        let queue = queue.clone();
        async move {
            sleep(number * MILLISECOND).await;
            loop {
                queue
                    .run(&number.to_string().as_str().into(), Priority::Continue, sleep(LATENCY))
                    .await;
            }
        }
    };
    let _others: JoinSet<()> = (0..6).map(light).collect();
    sleep(5 * SECOND).await;

    let call = async || {
        let seats = queue.admit_call(Work::new(&"shop".into(), Priority::New), None).await;
        seats.expect("the call has had its turn").hold(sleep(LATENCY)).await;
    };
    let began = Instant::now();
    tokio::join!(call(), call(), call(), call());
    assert_eq!(began.elapsed(), 2 * LATENCY, "the fourth call waits only for one of the others");

    // Too many to be light.
    (0..20).map(|_| call()).collect::<FuturesUnordered<_>>().count().await;
}
