//! Looks for the archives of all namespaces, on every node. A node that does not find one fails the
//! check `archive`, and lets none of its runs expire.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use everlog_api::status::of_reject;
use everlog_common::metrics::HealthChecks;
use everlog_engine::cluster::{Cluster, Dataset, Namespace};
use everlog_state::base::reject::Reject;
use futures::future::join_all;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout},
};

use super::stores::Archives;

/// The longest pause before a store that was not found is checked again.
const RETRY_AFTER: Duration = Duration::from_secs(5);
const PAUSE_MIN: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// The datasets that are enabled, by URI.
type Users<'a> = BTreeMap<&'a str, Vec<(&'a Namespace, Dataset)>>;

struct Checked {
    error: Option<String>,
    next: Instant,
}

/// Runs forever.
pub(crate) async fn monitor(archives: Arc<Archives>, checks: HealthChecks) {
    let (problem, reported) = watch::channel(None::<String>);
    checks.check("archive", move || reported.borrow().clone().map_or(Ok(()), Err));

    archives.context.dynamic.loaded().await;
    let mut view = archives.context.cluster.clone();
    let mut checked = BTreeMap::<String, Checked>::new();
    loop {
        let cluster = view.borrow_and_update().clone();
        // A restored copy owns no store.
        let users = if cluster.ownership.is_copy() { Users::new() } else { users(&cluster) };
        checked.retain(|uri, _| users.contains_key(uri.as_str()));

        let is_due = |uri: &str| checked.get(uri).is_none_or(|it| it.next <= Instant::now());
        let due = Vec::from_iter(users.iter().filter(|(uri, _)| is_due(uri)));
        let checks = Vec::from_iter(due.iter().map(|(_, users)| check(&archives, users)));
        for ((uri, _), now) in due.iter().zip(join_all(checks).await) {
            let before = checked.remove(**uri).and_then(|it| it.error);
            if let Some(error) = now.error.as_ref().filter(|_| now.error != before) {
                tracing::error!(uri, "the archive is unusable, so its runs do not expire: {error}");
            }
            checked.insert((**uri).to_owned(), now);
        }

        let namespaces = |is_found: bool| {
            let stores = users.iter().filter(|(uri, _)| checked[**uri].error.is_none() == is_found);
            HashSet::from_iter(stores.flat_map(|(_, users)| users).map(|(it, _)| it.id.clone()))
        };
        let [found, missing]: [HashSet<_>; 2] = [true, false].map(namespaces);
        archives.context.dynamic.set_found_archives(&found - &missing);
        problem.send_replace(checked.values().find_map(|it| it.error.clone()));

        let next = checked.values().map(|it| it.next).min();
        tokio::select! {
            Ok(()) = view.changed() => {}
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            else => std::future::pending().await,
        }
    }
}

fn users(cluster: &Cluster) -> Users<'_> {
    let mut users = Users::new();
    for namespace in cluster.namespaces.values().filter(|it| it.has_archive()) {
        for dataset in Dataset::ALL.into_iter().filter(|it| namespace.archives(*it)) {
            let uri = namespace.archival_uri(dataset).expect("the dataset is enabled");
            users.entry(uri).or_default().push((namespace, dataset));
        }
    }
    users
}

/// Checks one URI. Any of its users may have the files that let it be adopted.
async fn check(archives: &Archives, users: &[(&Namespace, Dataset)]) -> Checked {
    let own = async {
        let mut owned = Ok(());
        for (namespace, dataset) in users {
            owned = match archives.locate(namespace, *dataset) {
                Ok(location) => location.check().await,
                Err(reject) => Err(reject),
            };
            if owned.is_ok() {
                break;
            }
        }
        owned?;
        users.iter().try_for_each(|(namespace, _)| archives.check_consent(&namespace.name))
    };
    let silent = |_| Err(Reject::Unavailable("the archive does not respond".into()));
    let error = timeout(CHECK_TIMEOUT, own).await.unwrap_or_else(silent).err();

    let delay = archives.context.dynamic.api(&users[0].0.name).archival_delay;
    let pause = if error.is_some() { delay.min(RETRY_AFTER) } else { delay };
    let error = error.map(|reject| of_reject(reject).message().to_owned());
    Checked { error, next: Instant::now() + pause.max(PAUSE_MIN) }
}
