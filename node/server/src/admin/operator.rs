//! The `Operator` gRPC service of `cluster.proto`: commands on the whole cluster, which any node
//! accepts.
//!
//! Callers are authenticated by the peer port's mutual TLS. Every change is recorded in the audit
//! log under the name in the caller's certificate.

use std::{collections::BTreeSet, sync::Arc};

use everlog_api::{
    backend::Archive as _,
    status::{low_disk_space, of_reject},
};
use everlog_common::{audit::on_behalf, remote::Remote};
use everlog_engine::{
    cluster::{
        ApiKey, COPY_WARNING, Dataset, Member, MemberState, NodeInfo, ObjectName,
        Request as Change, archival_warning, standby_warning,
    },
    typed,
};
use everlog_proto::cluster::{
    self as proto, member::State, metadata_object::Kind, operator_server,
};
use everlog_runtime::{
    admin::{
        membership::{self, plan},
        upgrade,
    },
    drivers::{cluster, context::NodeContext, retry::Retry},
    services::{
        audit::{self, AuditCursor},
        erasure::Eraser,
    },
    storage::disk_space::DiskSpace,
};
use everlog_state::base::{
    audit::{AuditEvent, AuditRecord, AuditedCall},
    reject::Reject,
};
use everlog_types::{
    access::Principal,
    id::{NodeId, SlotId},
    time::Time,
};
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status};

use super::{backup::Backups, import, quarantine, settings};
use crate::archive::Archives;

type Replied<T> = Result<Response<T>, Status>;

pub struct Operator {
    pub context: NodeContext,
    pub backups: Arc<Backups>,
    pub(crate) archives: Arc<Archives>,
    pub eraser: Eraser,
    pub disk_space: DiskSpace,
}

impl Operator {
    async fn change_members<T>(
        &self,
        request: &Request<T>,
        change: plan::Change,
    ) -> Replied<proto::Done> {
        done(audited(request, membership::change(&self.context, change)).await)
    }

    async fn refresh(&self) -> Result<(), Status> {
        Retry::LEADER_CHANGE.run(|| cluster::refresh(&self.context)).await.map_err(of_reject)
    }

    async fn commit<T>(&self, request: &Request<T>, change: Change) -> Replied<proto::Done> {
        done(audited(request, membership::commit(&self.context, change)).await)
    }
}

#[tonic::async_trait]
impl operator_server::Operator for Operator {
    async fn list_members(
        &self,
        _: Request<proto::ListMembersRequest>,
    ) -> Replied<proto::ListMembersReply> {
        let cluster = self.context.cluster.borrow().clone();
        let placement = cluster.placement.voters.iter();
        Ok(Response::new(proto::ListMembersReply {
            members: cluster.members.values().map(member).collect(),
            replication_factor: cluster.placement.replicas.into(),
            placement: placement
                .map(|it| proto::Configuration {
                    voters: it.iter().copied().map(NodeId::get).collect(),
                })
                .collect(),
            feature_level: cluster.feature_level,
            warnings: cluster
                .namespaces
                .values()
                .flat_map(|it| [archival_warning(it), standby_warning(it)])
                .chain([cluster.ownership.is_copy().then(|| COPY_WARNING.to_owned())])
                .flatten()
                .collect(),
        }))
    }

    async fn join(&self, request: Request<proto::JoinRequest>) -> Replied<proto::JoinReply> {
        let proto::JoinRequest {
            name,
            zone,
            peer_address,
            api_address,
            feature_level,
            format_version,
        } = request.get_ref().clone();
        everlog_raft::data_dir::MixedFormats::check(format_version)
            .map_err(|mixed| Status::failed_precondition(mixed.to_string()))?;

        // The cluster assigns the id.
        let node = NodeInfo {
            id: NodeId::default(),
            name,
            zone,
            peer_address,
            public_address: api_address,
            feature_level,
        };
        let join = async {
            typed::cluster::JOINED
                .extract(membership::change(&self.context, plan::Change::Join(node)).await?)
        };
        let node_id = audited(&request, join).await?;
        Ok(Response::new(proto::JoinReply { node_id: node_id.get() }))
    }

    async fn drain(&self, request: Request<proto::DrainRequest>) -> Replied<proto::Done> {
        self.change_members(&request, plan::Change::Drain(NodeId::new(request.get_ref().node_id)))
            .await
    }

    async fn resume(&self, request: Request<proto::ResumeRequest>) -> Replied<proto::Done> {
        self.commit(&request, Change::Resume { node: NodeId::new(request.get_ref().node_id) }).await
    }

    async fn remove(&self, request: Request<proto::RemoveRequest>) -> Replied<proto::Done> {
        let proto::RemoveRequest { node_id, allow_fewer_replicas } = *request.get_ref();
        let node = NodeId::new(node_id);
        self.change_members(&request, plan::Change::Remove { node, allow_fewer_replicas }).await
    }

    async fn set_replicas(
        &self,
        request: Request<proto::SetReplicasRequest>,
    ) -> Replied<proto::Done> {
        let replicas = request.get_ref().replicas.try_into().unwrap_or(u8::MAX);
        self.commit(&request, Change::SetReplicas { replicas }).await
    }

    async fn upgrade(&self, request: Request<proto::UpgradeRequest>) -> Replied<proto::Done> {
        let raise =
            upgrade::request(&self.context, std::time::Duration::ZERO).await.map_err(of_reject)?;
        self.commit(&request, raise).await
    }

    async fn check_quorums(&self, _: Request<proto::CheckQuorumsRequest>) -> Replied<proto::Done> {
        done(membership::check_quorums(&self.context).await.map_err(of_reject))
    }

    async fn erase(&self, request: Request<proto::EraseRequest>) -> Replied<proto::Done> {
        let erase = async {
            audit::record(&self.context, "Erase", format!("node {}", self.context.me())).await;
            let cluster = self.context.cluster.borrow().clone();
            for namespace in cluster.namespaces.values().filter(|it| it.has_archive()) {
                self.archives.hurry(namespace);
            }
            self.eraser.erase_now().await.map_err(|error| Reject::Unavailable(format!("{error:#}")))
        };
        done(audited(&request, erase).await)
    }

    async fn list_quarantine(
        &self,
        _: Request<proto::ListQuarantineRequest>,
    ) -> Replied<proto::ListQuarantineReply> {
        Ok(Response::new(quarantine::list(&self.context).await))
    }

    async fn change_quarantine(
        &self,
        request: Request<proto::ChangeQuarantineRequest>,
    ) -> Replied<proto::Done> {
        let action = request.get_ref().action();
        let entity = request.get_ref().entity.clone().unwrap_or_default();
        done(audited(&request, quarantine::change(&self.context, action, &entity)).await)
    }

    async fn list_metadata(
        &self,
        request: Request<proto::ListMetadataRequest>,
    ) -> Replied<proto::ListMetadataReply> {
        self.refresh().await?;
        let cluster = self.context.cluster.borrow().clone();
        let namespace = &request.get_ref().namespace;
        let object = |kind: Kind, name, bytes: usize| proto::MetadataObject {
            kind: kind.into(),
            name,
            bytes: bytes as u64,
        };

        let mut objects: Vec<_> = if namespace.is_empty() {
            let all = cluster.namespaces.values();
            all.map(|it| object(Kind::Namespace, it.name.clone(), cluster.namespace_bytes(&it.id)))
                .collect()
        } else {
            let own = everlog_engine::cluster::objects(
                &cluster,
                &cluster.namespace(namespace).map_err(of_reject)?.id,
            )
            .into_iter();
            own.map(|(name, bytes)| match name {
                ObjectName::Batch(job_id) => object(Kind::Batch, job_id, bytes),
                ObjectName::TaskQueue(name) => object(Kind::TaskQueue, name, bytes),
            })
            .collect()
        };

        objects.sort_by_key(|object| std::cmp::Reverse(object.bytes));
        Ok(Response::new(proto::ListMetadataReply { objects }))
    }

    async fn delete_metadata(
        &self,
        request: Request<proto::DeleteMetadataRequest>,
    ) -> Replied<proto::Done> {
        let proto::DeleteMetadataRequest { namespace, name, .. } = request.get_ref().clone();
        let object = match request.get_ref().kind() {
            Kind::Batch => ObjectName::Batch(name),
            Kind::TaskQueue => ObjectName::TaskQueue(name),
            _ => return Err(Status::invalid_argument("the kind must be a task queue or a batch")),
        };

        let mut caller = caller(&request);
        if let Some(call) = &mut caller {
            call.event.namespace.clone_from(&namespace);
        }
        let deleted = cluster::decide(&self.context, Change::DeleteObject { namespace, object });
        done(on_behalf(caller, deleted).await.map_err(of_reject))
    }

    async fn get_setting(&self, request: Request<proto::SettingName>) -> Replied<proto::Setting> {
        settings::get(&self.context, request.into_inner())
            .await
            .map(Response::new)
            .map_err(of_reject)
    }

    async fn list_settings(
        &self,
        request: Request<proto::ListSettingsRequest>,
    ) -> Replied<proto::ListSettingsReply> {
        settings::list(&self.context, request.get_ref().include_defaults)
            .await
            .map(Response::new)
            .map_err(of_reject)
    }

    async fn change_settings(
        &self,
        request: Request<proto::ChangeSettingsRequest>,
    ) -> Replied<proto::ChangeSettingsReply> {
        let change = request.get_ref().change.clone();
        audited(&request, settings::change(&self.context, change)).await.map(Response::new)
    }

    async fn list_api_keys(
        &self,
        _: Request<proto::ListApiKeysRequest>,
    ) -> Replied<proto::ListApiKeysReply> {
        self.refresh().await?;
        Ok(Response::new(proto::ListApiKeysReply {
            keys: self.context.cluster.borrow().api_keys.values().map(api_key).collect(),
        }))
    }

    async fn create_api_key(
        &self,
        request: Request<proto::CreateApiKeyRequest>,
    ) -> Replied<proto::Done> {
        let proto::CreateApiKeyRequest { key, sha256 } = request.get_ref().clone();
        let proto::ApiKey { name, roles, expires_unix_nanos } = key.unwrap_or_default();
        let key = ApiKey {
            name,
            hash: sha256.into(),
            permissions: roles,
            expires: Time(expires_unix_nanos),
        };
        done(audited(&request, cluster::decide(&self.context, Change::CreateApiKey(key))).await)
    }

    async fn revoke_api_key(
        &self,
        request: Request<proto::RevokeApiKeyRequest>,
    ) -> Replied<proto::Done> {
        let revoke = Change::RevokeApiKey { name: request.get_ref().name.clone() };
        done(audited(&request, cluster::decide(&self.context, revoke)).await)
    }

    async fn read_audit_log(
        &self,
        request: Request<proto::ReadAuditLogRequest>,
    ) -> Replied<proto::ReadAuditLogReply> {
        let proto::ReadAuditLogRequest { since_unix_nanos, read_until } = request.into_inner();
        let mut cursor = AuditCursor { since: Time(since_unix_nanos), ..AuditCursor::default() };
        for (slot, time) in read_until {
            let slot = SlotId::try_from(slot)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            cursor.read.insert(slot, Time(time));
        }

        let records = audit::read(&self.context, &cursor).await.map_err(of_reject)?;
        let has_more = records.len() >= audit::PAGE_RECORDS;
        Ok(Response::new(proto::ReadAuditLogReply {
            records: records.into_iter().map(record).collect(),
            has_more,
        }))
    }

    async fn prepare_import(
        &self,
        request: Request<proto::PrepareImportRequest>,
    ) -> Replied<proto::PrepareImportReply> {
        audited(&request, import::namespace::prepare(&self.context, request.get_ref()))
            .await
            .map(Response::new)
    }

    async fn import(&self, request: Request<proto::ImportRequest>) -> Replied<proto::ImportReply> {
        let frees_space =
            matches!(request.get_ref().change, Some(proto::import_request::Change::Discard(_)));
        if self.disk_space.is_low() && !frees_space {
            return Err(low_disk_space());
        }

        let caller = caller(&request);
        let outcome = on_behalf(caller, import::import(&self.context, request.into_inner())).await;
        Ok(Response::new(proto::ImportReply { outcome: outcome.map_err(of_reject)? }))
    }

    async fn list_imported(
        &self,
        request: Request<proto::ListImportedRequest>,
    ) -> Replied<proto::ListImportedReply> {
        import::namespace::list(&self.context, request.get_ref())
            .await
            .map(Response::new)
            .map_err(of_reject)
    }

    async fn end_import(&self, request: Request<proto::EndImportRequest>) -> Replied<proto::Done> {
        done(audited(&request, import::namespace::end(&self.context, request.get_ref())).await)
    }

    type BackupStream = BoxStream<'static, Result<proto::BackupChunk, Status>>;

    async fn backup(&self, request: Request<proto::BackupRequest>) -> Replied<Self::BackupStream> {
        let chunks =
            on_behalf(caller(&request), self.backups.stream(&request.get_ref().base)).await?;
        Ok(Response::new(chunks.map_ok(|data| proto::BackupChunk { data }).boxed()))
    }

    async fn backup_status(
        &self,
        _: Request<proto::BackupStatusRequest>,
    ) -> Replied<proto::BackupStatusReply> {
        let status = self.backups.status().clone();
        let is_copy = self.context.cluster.borrow().ownership.is_copy();
        Ok(Response::new(proto::BackupStatusReply {
            target: status.target,
            every_seconds: status.every_seconds,
            newest_unix_seconds: status.newest,
            error: status.error.or(is_copy.then(|| COPY_WARNING.to_owned())),
        }))
    }

    async fn promote(
        &self,
        request: Request<proto::PromoteRequest>,
    ) -> Replied<proto::PromoteReply> {
        self.refresh().await?;
        let cluster = self.context.cluster.borrow().clone();
        if !cluster.ownership.is_copy() {
            return Ok(Response::new(proto::PromoteReply::default()));
        }

        let now = self.context.clock.time();
        let keys = cluster.api_keys.values();
        let keys = keys.filter(|key| cluster.ownership.suspends(key) && now < key.expires);
        let archived = cluster.namespaces.values().filter(|it| it.has_archive());
        let uris = archived.flat_map(|it| Dataset::ALL.map(|dataset| it.archival_uri(dataset)));
        let mut stores = BTreeSet::from_iter(uris.flatten().map(str::to_owned));
        stores.extend(Some(self.backups.status().target.clone()).filter(|it| !it.is_empty()));
        let reply = proto::PromoteReply {
            was_copy: true,
            keys: keys.map(api_key).collect(),
            stores: stores.into_iter().collect(),
        };

        if !request.get_ref().dry_run {
            audited(&request, cluster::decide(&self.context, Change::PromoteCopy)).await?;
        }
        Ok(Response::new(reply))
    }
}

fn api_key(key: &Arc<ApiKey>) -> proto::ApiKey {
    proto::ApiKey {
        name: key.name.clone(),
        roles: key.permissions.clone(),
        expires_unix_nanos: key.expires.0,
    }
}

fn done<T>(result: Result<T, Status>) -> Replied<proto::Done> {
    result.map(|_| Response::new(proto::Done {}))
}

/// Runs `work` on behalf of the request's caller.
fn audited<T, R, F: Future<Output = Result<R, Reject>>>(
    request: &Request<T>,
    work: F,
) -> impl Future<Output = Result<R, Status>> + use<T, R, F> {
    let work = on_behalf(caller(request), work);
    async { work.await.map_err(of_reject) }
}

fn caller<T>(request: &Request<T>) -> Option<Box<AuditedCall>> {
    let remote = Remote::of(request.extensions());
    let principal = remote
        .names
        .first()
        .map(|name| Principal { kind: "certificate".to_owned(), name: name.clone() });
    let event = AuditEvent {
        principal: principal.unwrap_or_default(),
        from: remote.address_text(),
        ..AuditEvent::default()
    };
    Some(Box::new(AuditedCall { event, is_routine: false }))
}

fn member(Member { info, state, .. }: &Member) -> proto::Member {
    let state = match state {
        MemberState::Learner => State::Joining,
        MemberState::Voter => State::Voter,
        MemberState::Draining => State::Drained,
        MemberState::Leaving => State::Leaving,
        MemberState::Removed => State::Removed,
    };
    proto::Member {
        node_id: info.id.get(),
        name: info.name.clone(),
        zone: info.zone.clone(),
        peer_address: info.peer_address.clone(),
        api_address: info.public_address.clone(),
        state: state.into(),
    }
}

fn record(AuditRecord { at, slot, shard, index, event }: AuditRecord) -> proto::AuditRecord {
    proto::AuditRecord {
        unix_nanos: at.0,
        slot: slot.into(),
        shard: shard.into(),
        index,
        principal: event.principal.to_string(),
        address: event.from,
        operation: event.operation,
        namespace: event.namespace,
        entity: event.entity,
        outcome: event.outcome,
    }
}
