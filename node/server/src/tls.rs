//! TLS for one endpoint, with certificate files that are reloaded when they change.

mod names;

use std::{
    io,
    ops::Range,
    sync::{
        Arc, Once,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use everlog_common::{
    config::{self, ANY_NAME, Mode, PEER_NAME},
    net::{Socket, Stream},
    tls::Tls,
};
use everlog_runtime::lifecycle::ports::PortsTls;
use everlog_types::time::Time;
use everlog_util::text;
use parking_lot::{Mutex, MutexGuard};
use rustls::{
    ClientConfig, CommonState, RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use tokio::time::Instant;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_parser::oid_registry::{OID_NIST_EC_P521, OID_SIG_ECDSA_WITH_SHA512};

/// The end of an error about a key or a signature that this build cannot use.
pub(crate) const WITHOUT_P521: &str =
    "this binary was built without the Cargo feature `p521`; build it with `--features full`";

const READ_EVERY: Duration = Duration::from_secs(1);

/// Counts the calls of [`reload`].
static RELOADS: AtomicU64 = AtomicU64::new(0);

struct ReloadingTls {
    config: config::Tls,
    protocol: &'static str,
    loaded: Mutex<Loaded>,
}

struct Sides {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    /// The trusted authorities that have name constraints.
    constrained: Vec<CertificateDer<'static>>,
}

struct Loaded {
    sides: Arc<Sides>,
    validity: [Option<Range<Time>>; 2],
    /// Certificate, key and certificate authority as last read, and the time of that read.
    files: [String; 3],
    read: Instant,
    reloads: u64,
}

/// Makes every port reload its files before its next connection.
pub fn reload() {
    RELOADS.fetch_add(1, Ordering::Relaxed);
}

/// Installs the cryptography provider. Must be called before any use of TLS; idempotent.
///
/// `ring` lacks the curve P-521, ECDSA with SHA-512 and post-quantum key exchange. AWS-LC has them,
/// but takes much longer to build.
#[cfg_attr(not(feature = "p521"), expect(deprecated, reason = "`ring` is not post-quantum"))]
pub fn prepare() {
    #[cfg(feature = "p521")]
    use rustls::crypto::aws_lc_rs::default_provider as provider;
    #[cfg(not(feature = "p521"))]
    use rustls::crypto::ring::default_provider as provider;

    static ONCE: Once = Once::new();
    // This fails if the program has installed its own.
    ONCE.call_once(|| drop(provider().install_default()));
}

/// Loads the files of all ports.
pub fn of_ports(config: &config::Config) -> Result<PortsTls> {
    Ok(PortsTls {
        api: endpoint(config.api.tls.as_ref(), "h2")?,
        web: endpoint(config.api.tls.as_ref(), "http/1.1")?,
        metrics: endpoint(config.metrics.tls.as_ref(), "http/1.1")?,
        peer: mutual(config.peer.tls.as_ref())?,
    })
}

/// Loads the files of one endpoint. Returns `None` if TLS is off. `protocol` is the ALPN name.
pub fn endpoint(
    config: Option<&config::Tls>,
    protocol: &'static str,
) -> Result<Option<Arc<dyn Tls>>> {
    let Some(config) = config.filter(|config| config.mode != Mode::Off).cloned() else {
        return Ok(None);
    };
    prepare();

    let files = read(&config)?;
    let sides = load(&config, &files, protocol)
        .with_context(|| format!("{} cannot be used", config.certificate.display()))?;

    Ok(Some(Arc::new(ReloadingTls {
        config,
        protocol,
        loaded: Mutex::new(Loaded {
            sides,
            validity: validity(&files),
            files,
            read: Instant::now(),
            reloads: 0,
        }),
    })))
}

/// Like [`endpoint`], for mutual TLS between nodes.
pub fn mutual(config: Option<&config::Tls>) -> Result<Option<Arc<dyn Tls>>> {
    let mut config = config.cloned();
    if let Some(config) = config.as_mut().filter(|config| config.names.is_empty()) {
        config.names.push(PEER_NAME.to_owned());
    }
    endpoint(config.as_ref(), "h2")
}

#[tonic::async_trait]
impl Tls for ReloadingTls {
    fn is_required(&self) -> bool {
        self.config.mode == Mode::Required
    }

    fn validity(&self) -> [Option<Range<Time>>; 2] {
        self.loaded().validity.clone()
    }

    async fn accept(
        &self,
        socket: Box<dyn Socket>,
    ) -> io::Result<(Box<dyn Stream>, Arc<[String]>)> {
        let sides = self.loaded().sides.clone();
        let stream = sides.acceptor.accept(socket).await?;
        let names = self.check(&sides, stream.get_ref().1)?;
        Ok((Box::new(stream), names))
    }

    async fn connect(&self, host: &str, socket: Box<dyn Socket>) -> io::Result<Box<dyn Stream>> {
        let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let sides = self.loaded().sides.clone();
        let stream = sides.connector.connect(host, socket).await?;
        self.check(&sides, stream.get_ref().1)?;
        Ok(Box::new(stream))
    }
}

impl ReloadingTls {
    fn check(&self, sides: &Sides, connection: &CommonState) -> io::Result<Arc<[String]>> {
        let names = connection
            .peer_certificates()
            .and_then(|chain| names::of(chain, &sides.constrained))
            .unwrap_or_default();
        let allowed = &self.config.names;
        // With any list of names, the handshake has required a certificate.
        let admits_any = allowed.is_empty() || allowed.iter().any(|name| name == ANY_NAME);
        if !admits_any && !names.iter().any(|name| allowed.contains(name)) {
            return Err(io::Error::other(format!(
                "the certificate has the names {names:?}, and none of {allowed:?}"
            )));
        }
        Ok(names.into())
    }

    /// Reloads the files if due. Inconsistent files, such as a new key with the old certificate,
    /// are ignored.
    fn loaded(&self) -> MutexGuard<'_, Loaded> {
        let mut loaded = self.loaded.lock();
        let reloads = RELOADS.load(Ordering::Relaxed);
        if loaded.read.elapsed() >= READ_EVERY || loaded.reloads != reloads {
            let read = read(&self.config);
            let files = read.as_ref().cloned().unwrap_or_default();
            let path = self.config.certificate.display();
            if files != loaded.files {
                match read.and_then(|files| load(&self.config, &files, self.protocol)) {
                    Ok(sides) => {
                        loaded.sides = sides;
                        loaded.validity = validity(&files);
                    }
                    Err(error) => {
                        tracing::warn!(%path, "cannot load the changed TLS files; the old ones stay in use: {error:#}")
                    }
                }
            }

            loaded.files = files;
            loaded.read = Instant::now();
            loaded.reloads = reloads;
        }
        loaded
    }
}

fn read(config: &config::Tls) -> Result<[String; 3]> {
    Ok([
        text::read_pem(&config.certificate)?,
        text::read(&config.key)?,
        config.authority.as_ref().map(text::read_pem).transpose()?.unwrap_or_default(),
    ])
}

fn load(config: &config::Tls, files: &[String; 3], protocol: &str) -> Result<Arc<Sides>> {
    let [certificate, key, authority] = files;
    let chain = certificates(certificate)?;
    ensure!(!chain.is_empty(), "there is no certificate");
    chain.iter().try_for_each(check_algorithms)?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).context("there is no key")?;

    let mut roots = RootCertStore::empty();
    let mut constrained = Vec::new();
    for root in certificates(authority).context("the file of its authority is malformed")? {
        check_algorithms(&root).context("its authority is not supported")?;
        roots.add(root.clone())?;
        if roots.roots.last().is_some_and(|it| it.name_constraints.is_some()) {
            constrained.push(root);
        }
    }

    let provider = CryptoProvider::get_default().expect("`prepare` has installed a provider");
    let clients =
        WebPkiClientVerifier::builder_with_provider(roots.clone().into(), Arc::clone(provider));
    let clients = match config.authority {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(_) if config.names.is_empty() => clients.allow_unauthenticated().build()?,
        Some(_) => clients.build()?,
    };
    let mut server = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain.clone(), key.clone_key())?;
    // No session resumption: a session that is resumed repeatedly would outlive its certificate.
    server.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    server.alpn_protocols = vec![protocol.into()];

    let mut client = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    client.alpn_protocols = vec![protocol.into()];

    Ok(Arc::new(Sides {
        acceptor: Arc::new(server).into(),
        connector: Arc::new(client).into(),
        constrained,
    }))
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    Ok(CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>()?)
}

/// Rejects a certificate with which handshakes would fail, because this build lacks its algorithm.
fn check_algorithms(certificate: &CertificateDer<'_>) -> Result<()> {
    if cfg!(feature = "p521") {
        return Ok(());
    }
    // rustls reports a malformed one.
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(certificate) else {
        return Ok(());
    };

    let curve =
        certificate.public_key().algorithm.parameters().and_then(|curve| curve.as_oid().ok());
    ensure!(curve != Some(OID_NIST_EC_P521), "it has a P-521 key, but {WITHOUT_P521}");

    // The signature of a root is never verified.
    let is_root = certificate.issuer() == certificate.subject();
    let has_sha512 = certificate.signature_algorithm.algorithm == OID_SIG_ECDSA_WITH_SHA512;
    ensure!(is_root || !has_sha512, "it is signed with ECDSA and SHA-512, but {WITHOUT_P521}");
    Ok(())
}

fn validity([certificate, _, authority]: &[String; 3]) -> [Option<Range<Time>>; 2] {
    let time = |at: x509_parser::time::ASN1Time| Time(at.timestamp().saturating_mul(1_000_000_000));
    let period = |certificate: CertificateDer<'_>| {
        let (_, certificate) = x509_parser::parse_x509_certificate(&certificate).ok()?;
        Some(time(certificate.validity().not_before)..time(certificate.validity().not_after))
    };
    [certificate, authority].map(|file| {
        CertificateDer::pem_slice_iter(file.as_bytes())
            .flatten()
            .filter_map(period)
            .min_by_key(|it| it.end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEM: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----";

    #[test]
    fn no_certificate_of_a_bundle_is_skipped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let count = |bundle: String| {
            std::fs::write(&file, bundle).unwrap();
            let path = || file.path().to_owned();
            let config = config::Tls {
                mode: Mode::Required,
                certificate: path(),
                key: path(),
                authority: Some(path()),
                names: Vec::new(),
            };
            let [.., authority] = read(&config).ok()?;
            Some(certificates(&authority).unwrap().len())
        };
        assert_eq!(count(format!("\u{feff}{PEM}\r\n{PEM}\r\n")), Some(2));
        assert_eq!(count(format!("# {}\n{PEM}", PEM.replace('\n', "\n# "))), Some(1));
        assert_eq!(count(format!("{PEM}\n\u{feff}{PEM}")), None);
    }
}
