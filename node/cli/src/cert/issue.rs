//! Issues a certificate, and creates the certificate authority on first use.

use std::{
    fs,
    io::Write as _,
    net::IpAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, ensure};
use everlog_common::config::PEER_NAME;
use everlog_util::text;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose as Purpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use x509_parser::{extensions::GeneralName, pem::parse_x509_pem};

use super::{Holder, Options};

const AUTHORITY: &str = "ca";
const AUTHORITY_DAYS: u16 = 3_650;
const DAY: Duration = Duration::from_secs(86_400);

pub(crate) fn run(Options { holder, name, hosts, dir, days, output }: Options) -> Result<()> {
    let had_authority = files(&dir, AUTHORITY)[0].exists();
    issue(&dir, holder, &name, hosts, days)?;
    if !had_authority {
        for path in files(&dir, AUTHORITY) {
            output.note(format!("wrote {}", path.display()));
        }
    }

    let paths = |name: &str| files(&dir, name).map(|path| path.display().to_string());
    let [certificate, key] = paths(&name);
    let [authority, _] = paths(AUTHORITY);
    output.result_lines(
        serde_json::json!({ "certificate": certificate, "key": key, "authority": authority }),
        format!("wrote {certificate}\nwrote {key}"),
    );
    Ok(())
}

/// Writes `NAME.pem` and `NAME.key` to the directory of a certificate authority.
pub(crate) fn issue(
    dir: &Path,
    holder: Holder,
    name: &str,
    mut hosts: Vec<String>,
    days: u16,
) -> Result<()> {
    ensure!(
        !["", AUTHORITY, PEER_NAME].contains(&name) && !name.contains('/'),
        "the name is empty, reserved or contains a slash; choose another name"
    );
    ensure!(holder == Holder::Node || hosts.is_empty(), "only node certificates can have hosts");

    fs::create_dir_all(dir)?;
    let [certificate, key] = files(dir, AUTHORITY);
    if !certificate.exists() {
        ensure!(
            !key.exists(),
            "{} is missing; put it back, or remove {} to create another authority",
            certificate.display(),
            key.display()
        );
        let mut authority = parameters("Everlog authority", Vec::new(), AUTHORITY_DAYS)?;
        let key = KeyPair::generate()?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        save(dir, AUTHORITY, &authority.self_signed(&key)?, &key)?;
    }

    let key = KeyPair::from_pem(&text::read(key)?)?;
    let issuer = Issuer::from_ca_cert_pem(&text::read(certificate)?, key)?;

    if holder == Holder::Node {
        let [renewed, _] = files(dir, name);
        if hosts.is_empty() && renewed.exists() {
            hosts = hosts_of(&renewed)?;
            hosts.retain(|host| host != name && host != PEER_NAME);
        }
        hosts.push(name.to_owned());
    }
    if holder != Holder::Client {
        hosts.push(PEER_NAME.to_owned());
    }

    let mut wanted = parameters(name, hosts, days)?;
    let key = KeyPair::generate()?;
    wanted.use_authority_key_identifier_extension = true;
    wanted.extended_key_usages = vec![Purpose::ClientAuth];
    if holder == Holder::Node {
        wanted.extended_key_usages.push(Purpose::ServerAuth);
    }
    save(dir, name, &wanted.signed_by(&key, &issuer)?, &key)
}

/// The DNS names and IP addresses of a certificate.
fn hosts_of(path: &Path) -> Result<Vec<String>> {
    let unreadable = || format!("cannot read the hosts of {}; name them", path.display());
    let text = text::read(path)?;
    let (_, pem) = parse_x509_pem(text.as_bytes()).ok().with_context(unreadable)?;
    let certificate = pem.parse_x509().with_context(unreadable)?;

    let names = certificate.subject_alternative_name().with_context(unreadable)?;
    let hosts =
        names.iter().flat_map(|it| &it.value.general_names).filter_map(|name| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                Some(
                    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string(),
                )
            }
            _ => None,
        });
    Ok(hosts.collect())
}

fn parameters(name: &str, hosts: Vec<String>, days: u16) -> Result<CertificateParams> {
    let mut parameters = CertificateParams::new(hosts)?;
    let now = SystemTime::now();
    parameters.distinguished_name.push(DnType::CommonName, name);
    // Backdated by a day, in case the clock of another machine is slow.
    parameters.not_before = (now - DAY).into();
    parameters.not_after = (now + DAY * days.into()).into();
    Ok(parameters)
}

fn files(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["pem", "key"].map(|extension| dir.join(format!("{name}.{extension}")))
}

/// Writes both files atomically, readable by their owner only.
fn save(dir: &Path, name: &str, certificate: &rcgen::Certificate, key: &KeyPair) -> Result<()> {
    for (path, text) in
        files(dir, name).into_iter().zip([certificate.pem(), key.serialize_pem()]).rev()
    {
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.persist(&path)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use everlog_common::config::{ANY_NAME, Mode, Tls};
    use tokio::io::{BufReader, duplex};

    use super::*;

    #[test]
    fn a_renewal_without_hosts_keeps_them() -> Result<()> {
        let dir = tempfile::tempdir()?;
        for hosts in [vec!["db.example".into(), "10.0.0.1".into(), "::1".into()], Vec::new()] {
            issue(dir.path(), Holder::Node, "node", hosts, 1)?;
            let hosts = hosts_of(&dir.path().join("node.pem"))?;
            assert_eq!(hosts, ["db.example", "10.0.0.1", "::1", "node", PEER_NAME]);
        }
        Ok(())
    }

    #[test]
    fn the_key_of_an_authority_is_never_replaced() -> Result<()> {
        let dir = tempfile::tempdir()?;
        issue(dir.path(), Holder::Client, "first", Vec::new(), 1)?;
        let [certificate, key] = files(dir.path(), AUTHORITY);
        let before = fs::read(&key)?;
        fs::remove_file(certificate)?;

        let error = issue(dir.path(), Holder::Client, "second", Vec::new(), 1).unwrap_err();
        assert!(error.to_string().contains("ca.pem is missing"), "{error}");
        assert_eq!(fs::read(&key)?, before);
        Ok(())
    }

    #[tokio::test]
    async fn a_bundle_with_a_byte_order_mark_admits_the_clients_of_both_authorities() -> Result<()>
    {
        let root = tempfile::tempdir()?;
        let dirs @ [old, _] = &["old", "new"].map(|name| root.path().join(name));
        issue(old, Holder::Node, "node", Vec::new(), 1)?;
        let mut both = "\u{feff}".to_owned();
        for dir in dirs {
            issue(dir, Holder::Client, "app", Vec::new(), 1)?;
            both += &text::read(dir.join("ca.pem"))?;
        }

        let bundle = root.path().join("both.pem");
        let endpoint = |dir: &Path, name: &str| {
            let [certificate, key] = files(dir, name);
            let (authority, names) = (Some(bundle.clone()), vec![ANY_NAME.to_owned()]);
            let config = Tls { mode: Mode::Required, certificate, key, authority, names };
            everlog_server::tls::endpoint(Some(&config), "h2")?.context("TLS is off")
        };
        let windows = both.replace('\n', "\r\n");
        for bytes in
            [both.into_bytes(), windows.encode_utf16().flat_map(u16::to_le_bytes).collect()]
        {
            fs::write(&bundle, bytes)?;
            for dir in dirs {
                let (server, client) = (endpoint(old, "node")?, endpoint(dir, "app")?);
                let (near, far) = duplex(1 << 16);
                tokio::try_join!(
                    server.accept(Box::new(BufReader::new(near))),
                    client.connect("node", Box::new(BufReader::new(far))),
                )?;
            }
        }
        Ok(())
    }
}
