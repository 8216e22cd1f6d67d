//! What is set apart, as this node has applied it, and how an operator ends that.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use everlog_engine::{
    base::{
        reject::Reject,
        rows::{self, Kind},
    },
    cluster::Cluster,
    entity::{
        Entity,
        quarantine::{Order, Quarantine},
    },
};
use everlog_raft_store::{Payload, Tables};
use futures::future::{join, join_all};
use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::timeout};

use crate::runtime::{
    cluster,
    context::NodeContext,
    router::Place,
    rpc::{self, NodeMessage, NodeReply, misfit},
};
use everlog_api::status::NO_LEADER;
use everlog_common::metrics::Metrics;

/// How long an operator waits for a shard to have a leader, and for its answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// What a row of the list is about that stands for a shard whose leader did not answer.
pub const UNCONFIRMED_SHARD: &str = "shard";

/// A cheap handle to what a node knows to be set apart. It says what the rows say, at any index.
#[derive(Clone)]
pub struct Register {
    groups: Arc<[OfGroup]>,
}

struct OfGroup {
    slots: Vec<u16>,
    /// None before the rows were looked at.
    known: RwLock<Option<BTreeMap<Entity, Arc<Quarantine>>>>,
    changes: watch::Sender<()>,
}

impl Register {
    pub fn new(shards: u16) -> Register {
        let slots = Cluster::initial(shards).slots;
        let group = |shard| OfGroup {
            slots: slots.slots_of(shard).collect(),
            known: RwLock::default(),
            changes: watch::channel(()).0,
        };
        Register { groups: (0..shards).map(group).collect() }
    }

    /// The slots of a shard, as it is first.
    pub fn slots(&self, shard: u16) -> &[u16] {
        self.groups.get(usize::from(shard)).map_or(&[], |group| &group.slots)
    }

    /// Its blocks, each by its first slot.
    pub fn blocks(&self, shard: u16) -> impl Iterator<Item = u16> {
        self.slots(shard).iter().copied().step_by(everlog_engine::base::key::SLOTS_PER_BLOCK.into())
    }

    /// Looks at the rows of a shard, if nobody has. Entries are applied before a node has started.
    pub fn load(&self, shard: u16, tables: &Tables) {
        let Some(group) = self.groups.get(usize::from(shard)) else { return };
        if read(&group.known).is_some() {
            return;
        }
        let rows = group.slots.iter().flat_map(|slot| {
            tables.scan(rows::kind_start(*slot, Kind::Quarantine), rows::kind_end(*slot, Kind::Quarantine))
        });
        let found = rows.filter_map(|(key, value)| {
            let apart = Quarantine::decode(&value.to_bytes());
            apart.inspect_err(|error| tracing::error!(?key, %error, "an unreadable row")).ok()
        });
        let found = found.map(|apart| (apart.entity.clone(), Arc::new(apart))).collect();
        write(&group.known).get_or_insert(found);
    }

    /// The rows of a shard have been replaced.
    pub fn forget(&self, shard: u16) {
        if let Some(group) = self.groups.get(usize::from(shard)) {
            *write(&group.known) = None;
        }
    }

    pub fn get(&self, shard: u16, entity: &Entity) -> Option<Arc<Quarantine>> {
        read(&self.groups.get(usize::from(shard))?.known).as_ref()?.get(entity).cloned()
    }

    /// Whether anything of a shard is set apart.
    pub fn is_empty(&self, shard: u16) -> bool {
        self.groups
            .get(usize::from(shard))
            .is_none_or(|group| read(&group.known).iter().all(BTreeMap::is_empty))
    }

    /// An entry was applied that sets entities apart, or brings them back.
    pub fn take(&self, shard: u16, quarantined: Vec<Quarantine>, back: &[Entity]) {
        let Some(group) =
            self.groups.get(usize::from(shard)).filter(|_| !quarantined.is_empty() || !back.is_empty())
        else {
            return;
        };
        for apart in &quarantined {
            let (what, namespace_id, id) = apart.entity.named();
            let (index, term, reason) = (apart.index, apart.term, &apart.reason);
            tracing::error!(
                shard,
                index,
                term,
                what,
                namespace_id,
                id,
                reason,
                "set apart: a change does not apply"
            );
        }
        {
            let mut known = write(&group.known);
            let known = known.get_or_insert_default();
            back.iter().for_each(|entity| drop(known.remove(entity)));
            known.extend(quarantined.into_iter().map(|apart| (apart.entity.clone(), Arc::new(apart))));
        }
        group.changes.send_replace(());
    }

    /// Resolves when something of a shard was set apart or has come back. What the shard has in memory is wrong then.
    pub fn changes(&self, shard: u16) -> Option<watch::Receiver<()>> {
        self.groups.get(usize::from(shard)).map(|group| group.changes.subscribe())
    }

    fn all(&self) -> Vec<(u16, Arc<Quarantine>)> {
        let of_group = |(shard, group): (usize, &OfGroup)| {
            let known = read(&group.known);
            let known = known.iter().flat_map(BTreeMap::values);
            known.map(|apart| (shard as u16, apart.clone())).collect::<Vec<_>>()
        };
        self.groups.iter().enumerate().flat_map(of_group).collect()
    }

    pub fn report(&self, metrics: &Metrics) {
        let (register, gauge) = (self.clone(), Gauge::<i64>::default());
        metrics.register(|registry| {
            let help =
                "Workflows, schedules and others that are set apart, since a change of them does not apply";
            registry.register("everlog_set_apart", help, gauge.clone());
        });
        metrics.on_scrape(move || {
            gauge.set(register.all().len() as i64);
        });
    }
}

type Known = Option<BTreeMap<Entity, Arc<Quarantine>>>;

fn read(known: &RwLock<Known>) -> std::sync::RwLockReadGuard<'_, Known> {
    known.read().unwrap_or_else(PoisonError::into_inner)
}

fn write(known: &RwLock<Known>) -> std::sync::RwLockWriteGuard<'_, Known> {
    known.write().unwrap_or_else(PoisonError::into_inner)
}

/// What an operator asks, who knows names and no ids.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Asked {
    List,
    Order { action: Action, entity: Named },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Quarantined,
    Release,
    Remove,
}

/// An entity as operators name it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    /// "workflow", "schedule", "deployment", "activity", "operation" or "entry".
    pub what: String,
    pub namespace: String,
    pub id: String,
}

/// What is set apart, as operators see it, or an [`UNCONFIRMED_SHARD`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Shown {
    pub entity: Named,
    pub shard: u16,
    pub index: u64,
    pub term: u64,
    /// In nanoseconds since the Unix epoch.
    pub at: i64,
    pub reason: String,
    pub change: Vec<u8>,
}

/// Answers an operator, whichever node is asked.
pub async fn answer(context: &NodeContext, asked: Asked) -> Result<Vec<Shown>, Reject> {
    if let Asked::Order { action, entity } = asked {
        crate::services::audit::note(
            context,
            &format!("{action:?}"),
            format!("{} {} in {}", entity.what, entity.id, entity.namespace),
        )
        .await;
        for order in orders(context, action, &entity).await? {
            carry_out(context, order).await?;
        }
    }
    let (all, unconfirmed) = of_cluster(context).await;
    let row = |(shard, apart): (u16, Quarantine)| Shown {
        entity: shown(context, &apart.entity),
        shard,
        index: apart.index,
        term: apart.term,
        at: apart.at.0,
        reason: apart.reason,
        change: apart.change,
    };
    let warning = |shard: u16| Shown {
        entity: Named { what: UNCONFIRMED_SHARD.to_owned(), namespace: String::new(), id: shard.to_string() },
        shard,
        index: 0,
        term: 0,
        at: context.clock.time().0,
        reason: "no leader answers, so the list may be out of date".to_owned(),
        change: Vec::new(),
    };
    Ok(all.into_iter().map(row).chain(unconfirmed.into_iter().map(warning)).collect())
}

/// All that is set apart, as the leaders tell, and the shards whose leaders do not. Of those it has what this node
/// knows, which may be old, or nothing.
async fn of_cluster(context: &NodeContext) -> (Vec<(u16, Quarantine)>, Vec<u16>) {
    let asked = context.router.shards().map(|shard| retry(move || of_leader(context, shard)));
    // This node may be behind with the names of namespaces too. Without them it shows their ids.
    let (answers, _) = join(join_all(asked), retry(|| cluster::refresh(context))).await;
    let (mut all, mut unconfirmed) = (Vec::new(), Vec::new());
    for (shard, answer) in context.router.shards().zip(answers) {
        let found = answer.unwrap_or_else(|_| {
            unconfirmed.push(shard);
            of_shard(context, shard)
        });
        all.extend(found.into_iter().map(|apart| (shard, apart)));
    }
    (all, unconfirmed)
}

/// Asks a node that has just confirmed that it leads, and has applied all that was committed. The shard's own task
/// has no part in that.
async fn of_leader(context: &NodeContext, shard: u16) -> Result<Vec<Quarantine>, Reject> {
    let leader = match context.router.place(shard) {
        Place::Here { .. } => context.me,
        Place::There { node, .. } => node,
        Place::Nowhere { .. } => return Err(no_leader()),
    };
    rpc::send_to(context, leader, NodeMessage::Committed { shard }).await?;
    match rpc::send_to(context, leader, NodeMessage::Quarantined { shard }).await? {
        NodeReply::Quarantined(found) => Ok(found),
        _ => Err(misfit()),
    }
}

pub fn of_shard(context: &NodeContext, shard: u16) -> Vec<Quarantine> {
    context
        .register
        .all()
        .iter()
        .filter(|(owner, _)| *owner == shard)
        .map(|(_, apart)| (**apart).clone())
        .collect()
}

fn shown(context: &NodeContext, entity: &Entity) -> Named {
    let (what, namespace_id, id) = entity.named();
    let namespace = context.cluster.borrow().namespace_by_id(namespace_id).map(|found| found.name.clone());
    Named { what: what.to_owned(), namespace: namespace.unwrap_or_else(|_| namespace_id.to_owned()), id }
}

async fn orders(context: &NodeContext, action: Action, named: &Named) -> Result<Vec<Order>, Reject> {
    if action == Action::Quarantined {
        let namespace = context.cluster.borrow().namespace(&named.namespace)?.id.clone();
        let entity = Entity::of_name(&named.what, &namespace, &named.id)
            .ok_or_else(|| Reject::InvalidArgument(format!("no {} can be set apart", named.what)))?;
        let (reason, at) = ("an operator wanted it".to_owned(), context.clock.time());
        return Ok(vec![Order::Quarantined { entity, reason, at }]);
    }
    let (all, unconfirmed) = of_cluster(context).await;
    let entities = all.into_iter().map(|(_, apart)| apart.entity);
    let meant: Vec<Entity> = entities.filter(|entity| shown(context, entity) == *named).collect();
    if meant.is_empty() {
        let Named { what, id, .. } = named;
        return Err(match unconfirmed.first() {
            None => Reject::NotFound(format!("{what} {id:?} is not set apart")),
            Some(shard) => Reject::Unavailable(format!(
                "{what} {id:?} is not known to be set apart, but no leader answers for shard {shard}"
            )),
        });
    }
    let order = match action {
        Action::Remove => Order::Remove,
        _ => Order::Release,
    };
    Ok(meant.into_iter().map(order).collect())
}

/// Past the shard's own task, which may hang with this very entity.
async fn carry_out(context: &NodeContext, order: Order) -> Result<(), Reject> {
    let shard = context.cluster.borrow().shard_of(order.entity().slot()).unwrap_or_default();
    // An order that arrives twice takes effect once.
    let send = || rpc::send(context, shard, NodeMessage::Order { shard, order: order.clone() });
    match retry(send).await? {
        NodeReply::Index(_) => Ok(()),
        _ => Err(misfit()),
    }
}

/// Asks again while the leader changes, up to [`LEADER_TIMEOUT`] in all.
async fn retry<T, F: Future<Output = Result<T, Reject>>>(ask: impl Fn() -> F) -> Result<T, Reject> {
    let asking = async {
        loop {
            match ask().await {
                Err(Reject::Unavailable(_)) => {}
                answer => return answer,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    let late = |_| Reject::Unavailable("no leader of the shard answers in time, please retry".into());
    timeout(LEADER_TIMEOUT, asking).await.map_err(late)?
}

/// Returns the index of the order in the log.
pub async fn carry_out_here(context: &NodeContext, shard: u16, order: &Order) -> Result<u64, Reject> {
    let group = context.groups.get(u64::from(shard)).map_err(|_| no_leader())?;
    let known = *group.leadership().borrow();
    let proposed = group.propose(known.term, Payload::new(order.encode())).await;
    proposed.map(|applied| applied.index).map_err(|error| Reject::Unavailable(error.to_string()))
}

fn no_leader() -> Reject {
    Reject::Unavailable(NO_LEADER.into())
}
