//! The configuration of TLS, authentication and roles. See `docs/security.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
};

use everlog_types::access::Permission;
use serde::{Deserialize, Serialize};

use super::{Config, Error, MetricsPort, require};

/// The name in the certificates that `everlog cert` issues to nodes and operators.
pub const PEER_NAME: &str = "everlog-peer";

/// The enforcement level. A running cluster is migrated through these in order, node by node.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    Off,
    /// Used if the other side supports it, but not required.
    Permissive,
    #[default]
    Required,
}

/// Stands for every certificate of the authority, in a list of names.
pub const ANY_NAME: &str = "*";

/// PEM files, which are reloaded when they change.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    #[serde(default)]
    pub mode: Mode,
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The certificate authority that must have signed the other side's certificate.
    pub authority: Option<PathBuf>,
    /// The other side's certificate must have one of these names. Empty means that a client needs
    /// no certificate, and a peer needs the name [`PEER_NAME`]. [`ANY_NAME`] admits every
    /// certificate of the authority.
    #[serde(default)]
    pub names: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Auth {
    pub mode: Mode,
    /// One section for each issuer.
    #[serde(with = "one_or_many", skip_serializing_if = "Vec::is_empty")]
    pub jwt: Vec<Jwt>,
    /// Permissions by the groups in a token, and by the names in a client's certificate.
    pub groups: BTreeMap<String, Vec<String>>,
    pub certificates: BTreeMap<String, Vec<String>>,
}

#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Jwt {
    /// The file or URL of a JSON Web Key Set.
    pub keys: String,
    pub refresh_seconds: u64,
    /// The time for which keys stay in use after their refresh is due, if it fails.
    pub stale_seconds: u64,
    pub issuer: String,
    #[serde(with = "one_or_many")]
    pub audience: Vec<String>,
    /// The first of these claims that a token has must contain an audience.
    #[serde(with = "one_or_many")]
    pub audience_claim: Vec<String>,
    /// Names of claims, or paths to them such as `realm_access.roles`.
    pub name_claim: String,
    pub permissions_claim: String,
    pub groups_claim: String,
}

impl Default for Jwt {
    fn default() -> Jwt {
        Jwt {
            keys: String::new(),
            refresh_seconds: 60,
            stale_seconds: 3_600,
            issuer: String::new(),
            audience: Vec::new(),
            audience_claim: vec!["aud".to_owned(), "client_id".to_owned()],
            name_claim: "sub".to_owned(),
            permissions_claim: "permissions".to_owned(),
            groups_claim: "groups".to_owned(),
        }
    }
}

/// A list in which a single item needs no brackets.
mod one_or_many {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
    use toml::Value;

    pub(super) fn serialize<T: Serialize, S: Serializer>(
        all: &[T],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        match all {
            [one] => one.serialize(to),
            _ => all.serialize(to),
        }
    }

    pub(super) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Vec<T>, D::Error> {
        let value = Value::deserialize(from)?;
        let all = if value.is_array() { value } else { Value::Array(vec![value]) };
        Vec::deserialize(all).map_err(D::Error::custom)
    }
}

/// The answer of a [closed](Config::is_peer_port_closed) peer port.
pub const PEER_PORT_CLOSED: &str = "the peer port rejects all operator commands, because the API requires \
    authentication and this port has none; require `[peer.tls]`, or set `insecure = true`";

/// The callers who may read the metrics and the reasons of failed cluster checks, which have the
/// names that users chose.
#[derive(Clone)]
pub enum MetricsAccess {
    Everybody,
    /// Those who present this token.
    Bearer(String),
    Nobody,
}

fn is_required(tls: Option<&Tls>) -> bool {
    tls.is_some_and(|tls| tls.mode == Mode::Required)
}

/// Whether a port for clients admits only those with a certificate.
fn is_mutual(tls: Option<&Tls>) -> bool {
    is_required(tls.filter(|tls| !tls.names.is_empty()))
}

impl Config {
    /// Whether the API rejects callers without a credential.
    pub fn requires_authentication(&self) -> bool {
        self.requires_roles() || is_mutual(self.api.tls.as_ref())
    }

    fn requires_roles(&self) -> bool {
        self.auth.iter().any(|auth| auth.mode == Mode::Required)
    }

    /// Whether the peer port rejects all callers, because it cannot authenticate them as the API does.
    pub fn is_peer_port_closed(&self) -> bool {
        self.requires_authentication() && !self.is_peer_port_protected() && !self.insecure
    }

    /// Whether the API requires both TLS and authentication.
    pub fn is_api_protected(&self) -> bool {
        is_required(self.api.tls.as_ref()) && self.requires_authentication()
    }

    /// Whether the peer port rejects callers without a certificate.
    pub fn is_peer_port_protected(&self) -> bool {
        is_required(self.peer.tls.as_ref())
    }

    /// Reads `metrics.token_file`, if that is set.
    pub fn metrics_access(&self) -> Result<MetricsAccess, Error> {
        let MetricsPort { token_file, tls, .. } = &self.metrics;
        if token_file.as_os_str().is_empty() {
            let is_open =
                self.insecure || !self.requires_authentication() || is_mutual(tls.as_ref());
            return Ok(if is_open { MetricsAccess::Everybody } else { MetricsAccess::Nobody });
        }

        let token = everlog_util::text::read(token_file)?.trim().to_owned();
        require(
            !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()),
            "metrics.token_file",
            "must contain one word of ASCII characters",
        )?;
        Ok(MetricsAccess::Bearer(token))
    }

    /// Whether the API authenticates its callers.
    pub fn is_api_restricted(&self) -> bool {
        self.is_api_protected() || self.auth.iter().any(|auth| auth.mode != Mode::Off)
    }

    /// Returns the ways around authentication that are legal, but probably not intended.
    pub fn security_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.is_peer_port_closed() {
            warnings.push(PEER_PORT_CLOSED.to_owned());
        } else if self.is_api_restricted() && !self.is_peer_port_protected() {
            warnings.push(format!(
                "the peer port {} does not require TLS, so any process that reaches it can create an \
                 administrator's API key; require `[peer.tls]`",
                self.peer.listen
            ));
        }

        if !self.is_api_restricted()
            && self.api.tls.as_ref().is_some_and(|tls| tls.authority.is_some())
        {
            warnings.push(
                "`[api.tls]` has an `authority`, but admits clients without a certificate; to require one, set \
                 `names = [\"*\"]`"
                    .to_owned(),
            );
        }

        let dir = self.data_dir.display();
        let mode = self.data_dir.metadata().map_or(0, |it| it.mode() & 0o777);
        if mode & 0o022 != 0 {
            warnings.push(format!(
                "other users can replace the files of the data directory (mode {mode:o}); run `chmod 700 {dir}`"
            ));
        }
        warnings
    }

    pub(super) fn validate_security(&self) -> Result<(), Error> {
        let has_authority =
            |tls: &Option<Tls>| tls.as_ref().is_some_and(|tls| tls.authority.is_some());
        require(
            self.peer.tls.is_none() || has_authority(&self.peer.tls),
            "peer.tls",
            "needs an `authority`",
        )?;
        for (key, tls) in [("api.tls", &self.api.tls), ("metrics.tls", &self.metrics.tls)] {
            require(
                tls.as_ref().is_none_or(|tls| tls.names.is_empty()) || has_authority(tls),
                key,
                "needs an `authority` for its `names`",
            )?;
        }

        if let Some(auth) = &self.auth {
            for (key, table) in
                [("auth.groups", &auth.groups), ("auth.certificates", &auth.certificates)]
            {
                let are_valid = table.values().flatten().all(|it| it.parse::<Permission>().is_ok());
                require(are_valid, key, "must have lists of NAMESPACE:read|worker|write|admin")?;
            }
            require(
                auth.certificates.is_empty() || has_authority(&self.api.tls),
                "auth.certificates",
                "needs `api.tls.authority`",
            )?;

            let is_filled = |all: &[String]| !all.is_empty() && !all.iter().any(String::is_empty);
            let is_complete = |jwt: &Jwt| {
                // A provider may sign the tokens of all its tenants with the same keys.
                !jwt.keys.is_empty()
                    && !jwt.issuer.is_empty()
                    && is_filled(&jwt.audience)
                    && jwt.refresh_seconds > 0
            };
            require(
                auth.jwt.iter().all(is_complete),
                "auth.jwt",
                "needs `keys`, an `issuer`, an `audience`, and `refresh_seconds` above 0",
            )?;

            let issuers: BTreeSet<_> = auth.jwt.iter().map(|jwt| &jwt.issuer).collect();
            require(
                issuers.len() == auth.jwt.len(),
                "auth.jwt",
                "needs a different `issuer` in each of its sections",
            )?;
        }

        let is_trusted = |listen: SocketAddr| self.insecure || listen.ip().is_loopback();
        let peer = self.is_peer_port_protected();
        let api = self.is_api_protected();
        for (key, listen, is_protected) in [
            ("peer.listen", Some(self.peer.listen), peer),
            ("api.listen", Some(self.api.listen), api),
            ("api.http_listen", self.api.http_listen, api),
            ("ui.listen", self.ui.listen, api),
        ] {
            require(
                is_protected || listen.is_none_or(is_trusted),
                key,
                "can be reached by other machines and has no TLS with authentication; require both, use a loopback \
                 address, or set `insecure = true` in a network that you trust (`names = [\"*\"]` admits any \
                 certificate of the `authority`)",
            )?;
        }

        // Other nodes need the port, and so does the command that creates API keys.
        let needs_peer_port =
            self.peers.len() > 1 || !self.join.is_empty() || self.requires_roles();
        require(
            !(self.is_peer_port_closed() && needs_peer_port),
            "peer.tls",
            "must be required when the API requires authentication, or any process of this machine can create an \
             administrator's API key; see `everlog cert --help`, or set `insecure = true` if you trust them all",
        )
    }
}
