//! Who calls, and whether the caller may: nothing is allowed that no role allows.
//!
//! The node that a client calls decides. It does so before it looks anything up, so a rejection tells nothing about what
//! exists. A forwarded call comes from a node, and says only whose it is.

pub mod api_key;
mod jwt;
pub mod signature;

use std::collections::BTreeMap;

use everlog_engine::base::{
    access::{Permission, Principal, Role},
    audit::{Act, Attempt},
    codec,
};
use http::{HeaderMap, header};
use tonic::{
    Status,
    metadata::{MetadataMap, MetadataValue},
};

use crate::{Shared, status};
use everlog_common::{
    audit,
    config::{self, Mode},
    tls::Remote,
};

/// The metadata key with the attempt of a forwarded call. Only the peer port reads it.
const ATTEMPT: &str = "everlog-attempt-bin";
const ATTEMPT_KIND: u8 = b'a';
const ATTEMPT_VERSION: u8 = 1;

/// The least that a method asks of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    Nothing,
    /// Any role, anywhere.
    AnyRole,
    /// In the request's namespace, or in the cluster if it has none.
    Role(Role),
}

pub struct Authenticator {
    config: config::Auth,
    jwt: Option<jwt::Verifier>,
}

/// The one who makes a call.
pub enum Caller {
    /// There are no roles, or another node has checked them and may say whose call it is.
    Trusted(Option<Box<Attempt>>),
    Checked {
        act: Box<Act>,
        permissions: Vec<Permission>,
        is_enforced: bool,
    },
}

impl Authenticator {
    /// None if everybody may do everything.
    pub fn new(config: Option<&config::Auth>) -> anyhow::Result<Option<Authenticator>> {
        let Some(config) = config.filter(|config| config.mode != Mode::Off).cloned() else { return Ok(None) };
        Ok(Some(Authenticator { jwt: config.jwt.clone().map(jwt::Verifier::new).transpose()?, config }))
    }

    /// A token or a key counts before a certificate. An error is UNAUTHENTICATED, and says why for the audit log.
    async fn identify(
        &self,
        shared: &Shared,
        headers: &HeaderMap,
        remote: &Remote,
    ) -> Result<(Principal, Vec<String>), Status> {
        let principal = |kind: &str, name: &str| Principal { kind: kind.to_owned(), name: name.to_owned() };
        let granted = |table: &BTreeMap<String, Vec<String>>, names: &[String]| {
            names.iter().filter_map(|name| table.get(name)).flatten().cloned().collect::<Vec<_>>()
        };
        let Some(header) = headers.get(header::AUTHORIZATION) else {
            let listed = remote.names.iter().find(|name| self.config.certificates.contains_key(*name));
            let name =
                listed.or(remote.names.first()).ok_or_else(|| Status::unauthenticated("no credential"))?;
            return Ok((principal("certificate", name), granted(&self.config.certificates, &remote.names)));
        };
        let bearer = header
            .to_str()
            .ok()
            .and_then(|it| it.split_once(' '))
            .filter(|it| it.0.eq_ignore_ascii_case("bearer"));
        let (_, token) = bearer.ok_or_else(|| Status::unauthenticated("no bearer token"))?;
        match &self.jwt {
            Some(jwt) if !token.starts_with(api_key::PREFIX) => {
                let claims = jwt.verify(token).await?;
                Ok((
                    principal("jwt", &claims.name),
                    [claims.permissions, granted(&self.config.groups, &claims.groups)].concat(),
                ))
            }
            _ => {
                let key = api_key::verify(&*shared.backend, token).await?;
                Ok((principal("api-key", &key.name), key.permissions.clone()))
            }
        }
    }
}

impl Caller {
    /// Finds out who calls. A caller without any role is rejected here, before its message is read.
    pub async fn authenticate(
        shared: &Shared,
        operation: &str,
        need: Need,
        headers: &HeaderMap,
        remote: &Remote,
    ) -> Result<Caller, Status> {
        let Some(authenticator) = &shared.authenticator else {
            remote.accept();
            return Ok(Caller::Trusted(None));
        };
        let is_enforced = authenticator.config.mode == Mode::Required;
        let mut act =
            Box::new(Act { from: remote.place(), operation: operation.to_owned(), ..Act::default() });
        let mut permissions = Vec::new();
        match Box::pin(authenticator.identify(shared, headers, remote)).await {
            Ok((principal, granted)) => {
                (act.principal, act.outcome) = (principal, "no such role".to_owned());
                permissions
                    .extend(granted.iter().filter_map(|permission| permission.parse::<Permission>().ok()));
            }
            // Workers give up when they are denied, so what cannot be checked now is not denied.
            Err(status) if is_enforced && status.code() == tonic::Code::Unavailable => return Err(status),
            Err(status) => act.outcome = status.message().to_owned(),
        }
        let caller = Caller::Checked { act, permissions, is_enforced };
        if caller.has(|_| true) {
            remote.accept();
        }
        if is_enforced && need != Need::Nothing {
            caller.check(shared, Need::AnyRole, None)?;
        }
        Ok(caller)
    }

    pub fn forwarded(headers: &HeaderMap) -> Caller {
        let attempt = headers.get(ATTEMPT).and_then(|value| {
            let metadata = MetadataMap::from_headers(
                [(header::HeaderName::from_static(ATTEMPT), value.clone())].into_iter().collect(),
            );
            codec::decode(ATTEMPT_KIND, ATTEMPT_VERSION, &metadata.get_bin(ATTEMPT)?.to_bytes().ok()?).ok()
        });
        Caller::Trusted(attempt)
    }

    pub fn may_read(&self, namespace: &str) -> bool {
        self.has(|permission| permission.allows(Role::Read, Some(namespace)))
    }

    pub fn may_write_anywhere(&self) -> bool {
        self.has(|permission| permission.role >= Role::Write)
    }

    /// Whether a credential is needed, and the caller has none that is valid.
    pub fn is_stranger(&self) -> bool {
        matches!(self, Caller::Checked { act, is_enforced: true, .. } if act.principal.kind.is_empty())
    }

    fn has(&self, suits: impl Fn(&Permission) -> bool) -> bool {
        match self {
            Caller::Checked { permissions, is_enforced: true, .. } => permissions.iter().any(suits),
            Caller::Checked { .. } | Caller::Trusted(_) => true,
        }
    }

    /// Rejects, and records that. Otherwise returns how a change of this call is to be recorded.
    pub fn check(
        &self,
        shared: &Shared,
        need: Need,
        namespace: Option<&str>,
    ) -> Result<Option<Box<Attempt>>, Status> {
        let (act, permissions, is_enforced) = match self {
            Caller::Trusted(attempt) => return Ok(attempt.clone()),
            Caller::Checked { act, permissions, is_enforced } => (act, permissions, *is_enforced),
        };
        let act_here =
            || Act { namespace: namespace.unwrap_or_default().to_owned(), ..(**act).clone() }.shortened();
        let is_allowed = match need {
            Need::Nothing => true,
            Need::AnyRole => !permissions.is_empty(),
            Need::Role(role) => permissions.iter().any(|permission| permission.allows(role, namespace)),
        };
        if !is_allowed {
            let verdict = if is_enforced { "denied" } else { "would be denied" };
            shared.backend.record(Act { outcome: format!("{verdict}: {}", act.outcome), ..act_here() });
            if is_enforced {
                return Err(status::unauthorized());
            }
        }
        let changes = matches!(need, Need::Role(role) if role > Role::Read);
        Ok(changes
            .then(|| Box::new(Attempt { act: act_here(), is_routine: need == Need::Role(Role::Worker) })))
    }
}

/// Tells the node that a call is forwarded to whose call it is.
pub fn propagate(metadata: &mut MetadataMap) {
    if let Some(attempt) = audit::attempt() {
        metadata.insert_bin(
            ATTEMPT,
            MetadataValue::from_bytes(&codec::encode(ATTEMPT_KIND, ATTEMPT_VERSION, &attempt)),
        );
    }
}
