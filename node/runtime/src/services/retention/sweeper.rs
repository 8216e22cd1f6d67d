//! The sans-IO state machine that finds closed runs which have outlived their namespace's retention
//! period.
//!
//! A run sets its own deletion timer when it closes, which suffices while the period does not
//! change. So a namespace is swept when its period is shortened, and periodically in case that
//! change was missed during a restart. Every node tracks the pending namespaces, because any of
//! them may become the leader of shard 0; only the leader deletes.
//!
//! Each page is listed with the period that a linearizable read has just returned, so that an
//! operator who reverts a mistake stops the deletion.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_api::{backend::ListKind, checks::dynamic_config::DynamicConfig};
use everlog_engine::{
    cluster::{Cluster, Namespace},
    visibility::{ALL_DIVISIONS, Part},
};
use everlog_state::base::reject::Reject;
use everlog_types::{id::NamespaceId, time::Time};

use crate::services::visibility::ListQuery;

const CHECK_EVERY: Duration = Duration::from_secs(2);
const FULL_SWEEP_EVERY: Duration = Duration::from_secs(600);
const PAGE_RUNS: usize = 100;

/// The state of the node at one step.
pub(super) struct Observed<'a> {
    pub cluster: &'a Cluster,
    pub dynamic: &'a DynamicConfig,
    pub now: Time,
    /// Monotonic.
    pub uptime: Duration,
    /// This node is the leader of shard 0, and knows the time.
    pub may_delete: bool,
}

impl Observed<'_> {
    /// The period after which the sweep deletes closed runs; the maximum unless the namespace opts
    /// in.
    fn period(&self, namespace: &Namespace) -> Duration {
        if self.dynamic.api(&namespace.name).retention_applies_to_closed {
            namespace.retention
        } else {
            Duration::MAX
        }
    }
}

/// The result of the previous [`Action`].
#[derive(Debug)]
pub(super) enum Input {
    Done,
    Listed(Part),
    Failed(Reject),
}

#[derive(Debug)]
pub(super) enum Action {
    Sleep(Duration),
    /// Catch up with the cluster metadata.
    Refresh,
    List {
        query: ListQuery,
        after: Vec<u8>,
        limit: usize,
    },
    Expire {
        namespace_id: NamespaceId,
        page: Part,
    },
}

#[derive(Default)]
pub(super) struct Sweeper {
    /// The retention periods at the last check, by namespace id.
    periods: BTreeMap<NamespaceId, Duration>,
    last_full_sweep: Duration,
    is_full_sweep: bool,
    /// Namespaces that need a sweep. A round tries each of them once, in order.
    pending: BTreeSet<NamespaceId>,
    state: State,
}

#[derive(Default)]
enum State {
    #[default]
    Sleeping,
    Refreshing {
        namespace_id: NamespaceId,
        after: Vec<u8>,
    },
    Listing {
        namespace_id: NamespaceId,
    },
    /// `next` is `None` on the last page.
    Expiring {
        namespace_id: NamespaceId,
        next: Option<Vec<u8>>,
    },
}

impl Sweeper {
    pub(super) fn step(&mut self, observed: &Observed<'_>, input: Input) -> Action {
        match (std::mem::take(&mut self.state), input) {
            (State::Sleeping, _) => {
                self.check(observed);
                self.begin(observed, self.pending.first().cloned(), Vec::new())
            }
            (State::Refreshing { namespace_id, after }, Input::Done) => {
                self.list(observed, namespace_id, after)
            }
            (State::Listing { namespace_id }, Input::Listed(page)) => {
                let next = page
                    .rows
                    .last()
                    .map(|row| row.sort_key.clone())
                    .or_else(|| page.read_to.clone());
                self.state = State::Expiring { namespace_id: namespace_id.clone(), next };
                Action::Expire { namespace_id, page }
            }
            (State::Expiring { namespace_id, next: Some(after) }, Input::Done) => {
                self.begin(observed, Some(namespace_id), after)
            }
            (State::Expiring { namespace_id, next: None }, Input::Done) => {
                self.finish(observed, &namespace_id)
            }
            (
                State::Refreshing { namespace_id, .. }
                | State::Listing { namespace_id }
                | State::Expiring { namespace_id, .. },
                failure,
            ) => {
                // A failed sweep is retried in every round, so only the periodic one warns.
                if self.is_full_sweep
                    && let Input::Failed(reject) = failure
                {
                    tracing::warn!(
                        namespace_id = namespace_id.as_str(),
                        ?reject,
                        "cannot delete expired runs; will retry"
                    );
                }
                self.begin(observed, self.after(&namespace_id), Vec::new())
            }
        }
    }

    /// Updates the set of pending namespaces, at the start of a round.
    fn check(&mut self, observed: &Observed<'_>) {
        self.is_full_sweep = observed.uptime > self.last_full_sweep + FULL_SWEEP_EVERY;
        if self.is_full_sweep {
            self.last_full_sweep = observed.uptime;
        }

        let periods: BTreeMap<_, _> = observed
            .cluster
            .namespaces
            .iter()
            .map(|(id, namespace)| (id.clone(), observed.period(namespace)))
            .collect();
        for (id, period) in &periods {
            if self.is_full_sweep || self.periods.get(id).is_some_and(|before| period < before) {
                self.pending.insert(id.clone());
            }
        }

        self.pending.retain(|id| periods.get(id).is_some_and(|period| *period < Duration::MAX));
        self.periods = periods;
    }

    /// Begins a page, or ends the round if there is no namespace left or this node may not delete.
    fn begin(
        &mut self,
        observed: &Observed<'_>,
        namespace_id: Option<NamespaceId>,
        after: Vec<u8>,
    ) -> Action {
        match namespace_id {
            Some(namespace_id) if observed.may_delete => {
                self.state = State::Refreshing { namespace_id, after };
                Action::Refresh
            }
            _ => Action::Sleep(CHECK_EVERY),
        }
    }

    fn list(
        &mut self,
        observed: &Observed<'_>,
        namespace_id: NamespaceId,
        after: Vec<u8>,
    ) -> Action {
        let namespace =
            observed.cluster.namespace_by_id(&namespace_id).ok().filter(|it| !it.is_suspended());
        let cutoff = |period| {
            let since_epoch = observed.now.since(Time(0)).checked_sub(period)?;
            Some((Time(0) + since_epoch).proto())
        };
        let Some((namespace, usual)) =
            namespace.and_then(|it| Some((it, cutoff(observed.period(it))?)))
        else {
            return self.finish(observed, &namespace_id);
        };

        let mut text = format!("CloseTime < '{usual}' AND ({ALL_DIVISIONS})");
        let failed_retention = observed.dynamic.limits(namespace).failed_retention;
        if failed_retention > namespace.retention {
            let of_failed = cutoff(failed_retention).unwrap_or_default();
            text += &format!(
                " AND (ExecutionStatus NOT IN ('Failed', 'TimedOut') OR CloseTime < '{of_failed}')"
            );
        }
        let query = ListQuery::new(ListKind::Workflows, &namespace_id, &text);
        self.state = State::Listing { namespace_id };
        Action::List { query, after, limit: PAGE_RUNS }
    }

    fn finish(&mut self, observed: &Observed<'_>, namespace_id: &NamespaceId) -> Action {
        self.pending.remove(namespace_id);
        self.begin(observed, self.after(namespace_id), Vec::new())
    }

    fn after(&self, namespace_id: &NamespaceId) -> Option<NamespaceId> {
        self.pending.iter().find(|id| *id > namespace_id).cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use everlog_engine::{
        base::{context::DecisionContext, limits::Limits},
        cluster::{self, Request},
    };
    use everlog_proto::api::workflowservice::v1::RegisterNamespaceRequest;
    use everlog_state::base::codec::Proto;

    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    /// A leader on 11 January 1970, whose namespaces keep runs for five days.
    struct Node {
        sweeper: Sweeper,
        cluster: Cluster,
        dynamic: DynamicConfig,
        uptime: Duration,
        may_delete: bool,
    }

    impl Node {
        fn new(namespaces: u64) -> Node {
            let mut cluster = Cluster::initial(1);
            cluster.namespaces.clear();
            for seed in 0..namespaces {
                let request = Request::RegisterNamespace(Proto(RegisterNamespaceRequest {
                    namespace: format!("namespace-{seed}"),
                    workflow_execution_retention_period: (5 * DAY).try_into().ok(),
                    ..Default::default()
                }));
                let decided = cluster::decide(
                    &cluster,
                    &request,
                    &DecisionContext::new(Time(1), seed, &Limits::default()),
                );
                decided.unwrap().0.iter().for_each(|record| {
                    drop(everlog_state::cluster::rows::apply(&mut cluster, record))
                });
            }
            let (dynamic, _) =
                DynamicConfig::read([("retention.applyToClosedWorkflows", "true")]).unwrap();
            let mut node = Node {
                sweeper: Sweeper::default(),
                cluster,
                dynamic,
                uptime: Duration::ZERO,
                may_delete: true,
            };
            assert_eq!(node.step(Input::Done), "sleep");
            node
        }

        fn set_retention(&mut self, days: u32) {
            self.cluster
                .namespaces
                .values_mut()
                .for_each(|it| Arc::make_mut(it).retention = days * DAY);
        }

        fn step(&mut self, input: Input) -> String {
            let Node { cluster, dynamic, uptime, may_delete, .. } = self;
            let observed = Observed {
                cluster,
                dynamic,
                now: Time(0) + 10 * DAY,
                uptime: *uptime,
                may_delete: *may_delete,
            };
            match self.sweeper.step(&observed, input) {
                Action::Sleep(_) => "sleep".into(),
                Action::Refresh => "refresh".into(),
                Action::List { query, after, .. } => {
                    format!("list {} after {after:?}", &query.text()[13..23])
                }
                Action::Expire { .. } => "delete".into(),
            }
        }
    }

    fn page(read_to: Option<u8>) -> Input {
        Input::Listed(Part { rows: Vec::new(), read_to: read_to.map(|key| vec![key]) })
    }

    #[test]
    fn a_shorter_period_is_swept_page_by_page_and_a_revert_takes_effect_on_the_next_page() {
        let mut node = Node::new(1);
        node.set_retention(1);
        assert_eq!(node.step(Input::Done), "refresh");
        assert_eq!(node.step(Input::Done), "list 1970-01-10 after []");
        assert_eq!(node.step(page(Some(7))), "delete");
        assert_eq!(node.step(Input::Done), "refresh");
        node.set_retention(5);
        assert_eq!(node.step(Input::Done), "list 1970-01-06 after [7]");
        assert_eq!(node.step(page(None)), "delete");
        assert_eq!([node.step(Input::Done), node.step(Input::Done)], ["sleep"; 2]);
    }

    #[test]
    fn the_setting_starts_and_stops_a_sweep() {
        let mut node = Node::new(1);
        let enabled = std::mem::take(&mut node.dynamic);
        assert_eq!(node.step(Input::Done), "sleep");
        node.dynamic = enabled;
        assert_eq!(node.step(Input::Done), "refresh");
        node.dynamic = DynamicConfig::default();
        assert_eq!(node.step(Input::Done), "sleep");
    }

    #[test]
    fn nothing_is_swept_by_default() {
        let mut node = Node { dynamic: DynamicConfig::default(), ..Node::new(1) };
        node.set_retention(1);
        assert_eq!(node.step(Input::Done), "sleep");
        node.uptime = FULL_SWEEP_EVERY + CHECK_EVERY;
        assert_eq!(node.step(Input::Done), "sleep");
    }

    #[test]
    fn a_follower_remembers_the_sweep_until_it_may_delete() {
        let mut node = Node::new(1);
        node.may_delete = false;
        node.set_retention(1);
        assert_eq!([node.step(Input::Done), node.step(Input::Done)], ["sleep"; 2]);
        node.may_delete = true;
        assert_eq!(node.step(Input::Done), "refresh");
    }

    #[test]
    fn a_longer_period_waits_for_the_periodic_sweep() {
        let mut node = Node::new(1);
        node.set_retention(6);
        assert_eq!(node.step(Input::Done), "sleep");
        node.uptime = FULL_SWEEP_EVERY + CHECK_EVERY;
        assert_eq!(node.step(Input::Done), "refresh");
    }

    #[test]
    fn a_failing_namespace_is_retried_and_does_not_block_the_next() {
        let mut node = Node::new(2);
        node.set_retention(1);
        let first = node.cluster.namespaces.keys().next().cloned();
        assert_eq!(node.step(Input::Done), "refresh");
        assert_eq!(node.step(Input::Failed(Reject::Unavailable(String::new()))), "refresh");
        node.step(Input::Done);
        assert_eq!([node.step(page(None)), node.step(Input::Done)], ["delete", "sleep"]);
        assert_eq!(node.sweeper.pending, first.into_iter().collect());
        assert_eq!(node.step(Input::Done), "refresh");
    }
}
