//! Connection settings from `temporal.toml` and `TEMPORAL_*` variables, as the official SDKs and
//! the CLI read them.
//!
//! Public only for the `everlog` binary, which reads the same settings. It may change in any
//! release.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::PathBuf;

use everlog_util::text::{self, ReadError};
use serde::Deserialize;

const DEFAULT_ADDRESS: &str = "127.0.0.1:7233";

/// Environment variables.
pub type Variables = BTreeMap<OsString, OsString>;

/// The settings that a profile and the variables add up to.
pub struct Config {
    pub addresses: Vec<String>,
    pub namespace: Option<String>,
    pub api_key: Option<String>,
    pub headers: BTreeMap<String, String>,
    pub tls: Tls,
    pub has_codec_server: bool,
}

/// TLS settings.
#[derive(Clone, Default)]
pub struct Tls {
    /// The CA certificate (PEM) that replaces the system's roots.
    pub authority: Option<String>,
    /// The client certificate and its private key (PEM).
    pub identity: Option<(String, String)>,
    /// The server name to verify, if it differs from the host of the address.
    pub domain: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct File {
    profile: BTreeMap<String, Profile>,
}

/// An empty string is an unset value. Unknown keys are ignored, because other tools share the file.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Profile {
    address: String,
    namespace: String,
    api_key: String,
    authority: String,
    grpc_meta: BTreeMap<String, String>,
    tls: Option<TlsTable>,
    codec: CodecTable,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TlsTable {
    disabled: bool,
    client_cert_path: String,
    client_cert_data: String,
    client_key_path: String,
    client_key_data: String,
    server_ca_cert_path: String,
    server_ca_cert_data: String,
    server_name: String,
    disable_host_verification: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CodecTable {
    endpoint: String,
}

/// Loads a profile, by default that of `TEMPORAL_PROFILE`, and overrides it with the variables.
#[doc(hidden)]
pub fn load(name: Option<&str>, variables: &Variables) -> Result<Config, String> {
    let selected = variable(variables, "TEMPORAL_PROFILE").map(|name| name.to_string_lossy());
    let mut profile =
        Profile::read(path(variables).unwrap_or_default(), name.or(selected.as_deref()))?;
    profile.grpc_meta =
        profile.grpc_meta.into_iter().map(|(name, value)| (header_name(&name), value)).collect();
    for (name, value) in variables {
        if let Some(name) = name.to_str().and_then(|name| name.strip_prefix("TEMPORAL_")) {
            profile.set(name, value).map_err(|reason| format!("TEMPORAL_{name} {reason}"))?;
        }
    }
    profile.resolve()
}

fn variable<'a>(variables: &'a Variables, name: &str) -> Option<&'a OsString> {
    variables.get(&OsString::from(name)).filter(|value| !value.is_empty())
}

fn path(variables: &Variables) -> Option<PathBuf> {
    let path = |name| variable(variables, name).map(PathBuf::from);
    let directory = if cfg!(windows) {
        path("APPDATA")
    } else if cfg!(target_os = "macos") {
        path("HOME").map(|home| home.join("Library/Application Support"))
    } else {
        path("XDG_CONFIG_HOME").or(path("HOME").map(|home| home.join(".config")))
    };
    path("TEMPORAL_CONFIG_FILE")
        .or(directory.map(|directory| directory.join("temporalio/temporal.toml")))
}

fn header_name(name: &str) -> String {
    name.to_ascii_lowercase().replace('_', "-")
}

impl Profile {
    fn read(path: PathBuf, name: Option<&str>) -> Result<Self, String> {
        let text = match text::read(&path) {
            Ok(text) => text,
            Err(ReadError { source, .. }) if source.kind() == ErrorKind::NotFound => String::new(),
            Err(ReadError { source, .. }) => return Err(format!("cannot read {path:?}: {source}")),
        };
        let mut file = toml::from_str::<File>(&text).map_err(|error| {
            // The full error quotes the line, which may hold a secret.
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            format!(
                "{path:?}, line {}: {}",
                before.filter(|byte| *byte == b'\n').count() + 1,
                error.message()
            )
        })?;
        match name {
            Some(name) => file
                .profile
                .remove(name)
                .ok_or_else(|| format!("there is no profile {name:?} in {path:?}")),
            None => Ok(file.profile.remove("default").unwrap_or_default()),
        }
    }

    fn set(&mut self, variable: &str, value: &OsString) -> Result<(), &'static str> {
        let text = value.to_str().map(str::to_owned).ok_or("is not UTF-8");
        let flag = match value.to_ascii_lowercase().to_str() {
            Some("1" | "t" | "true") => Ok(true),
            Some("0" | "f" | "false") => Ok(false),
            _ => Err("is neither true nor false"),
        };
        match variable {
            "ADDRESS" => self.address = text?,
            "NAMESPACE" => self.namespace = text?,
            "API_KEY" => self.api_key = text?,
            "CLIENT_AUTHORITY" => self.authority = text?,
            "CODEC_ENDPOINT" => self.codec.endpoint = text?,
            "TLS" | "TLS_DISABLE_HOST_VERIFICATION" if value.is_empty() => {}
            "TLS" => self.tls().disabled = !flag?,
            "TLS_DISABLE_HOST_VERIFICATION" => self.tls().disable_host_verification = flag?,
            "TLS_CLIENT_CERT_PATH" => self.tls().client_cert_path = text?,
            "TLS_CLIENT_CERT_DATA" => self.tls().client_cert_data = text?,
            "TLS_CLIENT_KEY_PATH" => self.tls().client_key_path = text?,
            "TLS_CLIENT_KEY_DATA" => self.tls().client_key_data = text?,
            "TLS_SERVER_CA_CERT_PATH" => self.tls().server_ca_cert_path = text?,
            "TLS_SERVER_CA_CERT_DATA" => self.tls().server_ca_cert_data = text?,
            "TLS_SERVER_NAME" => self.tls().server_name = text?,
            _ if let Some(name) = variable.strip_prefix("GRPC_META_") => {
                self.grpc_meta.insert(header_name(name), text?);
            }
            _ => {}
        }
        Ok(())
    }

    fn tls(&mut self) -> &mut TlsTable {
        self.tls.get_or_insert_default()
    }

    fn resolve(mut self) -> Result<Config, String> {
        if !self.authority.is_empty() {
            return Err(
                "`authority` is not supported; to verify another name, set `tls.server_name`"
                    .into(),
            );
        }
        self.grpc_meta.retain(|_, value| !value.is_empty());
        let addresses = if self.address.is_empty() { DEFAULT_ADDRESS } else { &self.address };
        Ok(Config {
            addresses: addresses
                .split(',')
                .map(|address| self.url(address.trim()))
                .collect::<Result<_, _>>()?,
            namespace: given(self.namespace),
            api_key: given(self.api_key),
            headers: self.grpc_meta,
            tls: self.tls.filter(|tls| !tls.disabled).unwrap_or_default().resolve()?,
            has_codec_server: !self.codec.endpoint.is_empty(),
        })
    }

    fn url(&self, address: &str) -> Result<String, String> {
        let uses_tls = self.tls.as_ref().map_or(!self.api_key.is_empty(), |tls| !tls.disabled);
        let scheme = if uses_tls { "https" } else { "http" };
        match address.split_once("://") {
            None => Ok(format!("{scheme}://{address}")),
            Some((own, _)) if own == scheme || self.tls.is_none() => Ok(address.to_owned()),
            Some(_) => Err(format!(
                "the address {address:?} contradicts the TLS settings, which mean {scheme}"
            )),
        }
    }
}

impl TlsTable {
    fn resolve(self) -> Result<Tls, String> {
        if self.disable_host_verification {
            return Err(
                "`tls.disable_host_verification` is not supported; set `tls.server_name` instead"
                    .into(),
            );
        }
        let certificate = pem("client_cert", self.client_cert_path, self.client_cert_data)?;
        let key = pem("client_key", self.client_key_path, self.client_key_data)?;
        if certificate.is_some() != key.is_some() {
            return Err("the client certificate and its key must be set together".into());
        }
        let authority = pem("server_ca_cert", self.server_ca_cert_path, self.server_ca_cert_data)?;
        Ok(Tls { authority, identity: certificate.zip(key), domain: given(self.server_name) })
    }
}

fn pem(name: &str, path: String, data: String) -> Result<Option<String>, String> {
    match (given(path), given(data)) {
        (Some(_), Some(_)) => Err(format!("`tls.{name}_path` and `tls.{name}_data` are both set")),
        (Some(path), None) => text::read_pem(&path)
            .map(Some)
            .map_err(|error| format!("cannot read `tls.{name}_path` {path:?}: {}", error.source)),
        (None, data) => Ok(data),
    }
}

fn given(value: String) -> Option<String> {
    Some(value).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        [profile.default]
        address = "a.example.com:7233"
        namespace = "billing"
        grpc_meta = { X_Team = "tea", region = "eu" }
        unknown = 1
        [profile.secure.tls]
        server_ca_cert_data = "PEM"
    "#;

    /// Loads `file` with variables such as `TLS=1 API_KEY=k`.
    fn config(file: &str, name: Option<&str>, variables: &str) -> Result<Config, String> {
        let home = tempfile::tempdir().unwrap();
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let mut variables = Variables::from([("HOME".into(), home.path().into())]);
        let path = path(&variables).unwrap();
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, file).unwrap();
        variables
            .extend(pairs.map(|(name, value)| (format!("TEMPORAL_{name}").into(), value.into())));
        load(name, &variables)
    }

    #[test]
    fn variables_override_the_selected_profile() {
        let loaded = config(
            FILE,
            Some("default"),
            "PROFILE=secure GRPC_META_X_TEAM=coffee GRPC_META_REGION=",
        )
        .unwrap();
        assert_eq!(loaded.namespace.as_deref(), Some("billing"));
        assert_eq!(loaded.headers, [("x-team".into(), "coffee".into())].into());
        assert_eq!(
            config(FILE, None, "PROFILE=secure").unwrap().tls.authority.as_deref(),
            Some("PEM")
        );
        for (variables, addresses) in [
            ("", "http://a.example.com:7233"),
            ("CONFIG_FILE=missing.toml", "http://127.0.0.1:7233"),
            ("PROFILE=secure", "https://127.0.0.1:7233"),
            ("ADDRESS=b,c API_KEY=k", "https://b,https://c"),
            ("ADDRESS=b API_KEY=k TLS=false", "http://b"),
            ("ADDRESS=b TLS_SERVER_NAME=c", "https://b"),
            ("ADDRESS=https://b", "https://b"),
        ] {
            assert_eq!(
                config(FILE, None, variables).unwrap().addresses.join(","),
                addresses,
                "{variables}"
            );
        }
    }

    #[test]
    fn a_setting_that_cannot_take_effect_is_an_error() {
        for (variables, reason) in [
            ("PROFILE=other", "no profile"),
            ("TLS=maybe", "TEMPORAL_TLS is neither"),
            ("TLS=1 ADDRESS=http://b", "contradicts"),
            ("TLS_CLIENT_KEY_DATA=k", "together"),
            ("TLS_SERVER_CA_CERT_PATH=missing.pem", "cannot read"),
            ("TLS_SERVER_CA_CERT_PATH=ca.pem PROFILE=secure", "both set"),
            ("TLS_DISABLE_HOST_VERIFICATION=true", "not supported"),
            ("CLIENT_AUTHORITY=b", "not supported"),
        ] {
            let error = config(FILE, None, variables).err().expect(variables);
            assert!(error.contains(reason), "{error}");
        }
        let error = config("[profile.default]\napi_key = \"secret", None, "").err().unwrap();
        assert!(error.contains("line 2") && !error.contains("secret"), "{error}");
    }
}
