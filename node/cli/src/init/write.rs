//! Issues the certificates, and fills in the templates of this directory.
//!
//! The peer port has a certificate authority of its own, since each of its certificates controls
//! the cluster.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

use anyhow::{Context as _, Result, ensure};
use everlog_api::auth::api_key;

use super::{Host, Options};
use crate::{
    cert::{DAYS, Holder, issue},
    key::ADMINISTRATOR,
    server::quoted,
};

const PUBLIC: u32 = 0o644;
const SECRET: u32 = 0o600;
const EXECUTABLE: u32 = 0o755;

pub(crate) fn run(options: Options) -> Result<()> {
    let Options { hosts, balancer, backup, dir, output } = &options;
    for (index, host) in hosts.iter().enumerate() {
        let name = host.name();
        ensure!(
            !hosts[..index].contains(host),
            "{name} is listed twice; each node needs its own machine"
        );
        ensure!(
            host.is_loopback() == hosts[0].is_loopback(),
            "{name} and {} cannot reach each other: one of them is a loopback address",
            hosts[0].name()
        );
        ensure!(
            !balancer.contains(host),
            "a node and the load balancer cannot both listen on port 7233 of {name}; pass another --balancer"
        );
    }
    ensure!(
        !dir.exists() || fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none()),
        "{} is not an empty directory, and may hold the keys of a cluster; pass another --dir",
        dir.display()
    );

    write_all(&options).with_context(|| format!("cannot write {}", dir.display()))?;

    let nodes = Vec::from_iter(hosts.iter().map(Host::name));
    let address = format!("{}:7233", balancer[0].bracketed());
    let warning = if backup.is_none() {
        "\nThere will be no backups until you set `backup.target` on each node.\n"
    } else {
        ""
    };
    output.result_lines(
        serde_json::json!({ "dir": dir.to_string_lossy(), "nodes": nodes, "address": address }),
        format!(
            "wrote {}\n\n{}{warning}",
            dir.display(),
            fs::read_to_string(dir.join("README.txt"))?
        ),
    );
    Ok(())
}

fn write_all(Options { hosts, balancer, backup, dir, .. }: &Options) -> Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;

    let absolute = dir.canonicalize()?;
    let absolute = absolute.to_str().context("its path is not UTF-8")?;
    let token = api_key::generate("metrics");
    let mut values = vec![
        ("token", token.clone()),
        ("dir", format!("'{}'", absolute.replace('\'', r"'\''"))),
        ("backup", quoted(backup.as_deref().unwrap_or_default())),
        ("balancer", balancer[0].bracketed()),
        ("bind", balancer[0].balancer_bind()),
    ];
    values.extend(["host1", "host2", "host3"].into_iter().zip(hosts.iter().map(Host::bracketed)));

    for (host, id) in hosts.iter().zip(1..) {
        let name = format!("node-{id}");
        let node = dir.join(&name);
        for (port, aliases) in [("peer", &[][..]), ("api", balancer)] {
            let authority = dir.join("ca").join(port);
            let names = [host].into_iter().chain(aliases).map(Host::name).collect();
            issue(&authority, Holder::Node, &name, names, DAYS)?;
            fs::create_dir_all(node.join(port))?;
            for file in [&format!("{name}.pem"), &format!("{name}.key"), "ca.pem"] {
                fs::copy(authority.join(file), node.join(port).join(file))?;
            }
        }

        let values = [&values[..], &[("id", id.to_string()), ("listen", host.listen())]].concat();
        write(&node.join("everlog.toml"), &fill(include_str!("everlog.toml.in"), &values), PUBLIC)?;
        write(&node.join("metrics.token"), &format!("{token}\n"), SECRET)?;
        write(&node.join("everlog.service"), include_str!("everlog.service"), PUBLIC)?;
        write(&node.join("install.sh"), include_str!("install.sh"), EXECUTABLE)?;
    }

    issue(&dir.join("ca/peer"), Holder::Operator, "operator", Vec::new(), DAYS)?;
    write(&dir.join("admin.key"), &format!("{}\n", api_key::generate(ADMINISTRATOR)), SECRET)?;
    write(&dir.join("everlog-ca.pem"), &fs::read_to_string(dir.join("ca/api/ca.pem"))?, PUBLIC)?;
    write(&dir.join("alerts.yml"), include_str!("alerts.yml"), PUBLIC)?;

    // It has the token of the metrics.
    write(&dir.join("prometheus.yml"), &fill(include_str!("prometheus.yml.in"), &values), SECRET)?;

    for (name, template) in [
        ("haproxy.cfg", include_str!("haproxy.cfg.in")),
        ("operator.env", include_str!("operator.env.in")),
        ("README.txt", include_str!("README.txt.in")),
    ] {
        write(&dir.join(name), &fill(template, &values), PUBLIC)?;
    }
    Ok(())
}

/// Replaces each `@NAME@` with its value.
fn fill(template: &str, values: &[(&str, String)]) -> String {
    let value = |piece: &str| {
        values.iter().find(|(name, _)| *name == piece).map(|(_, value)| value.as_str())
    };
    template.split('@').map(|piece| value(piece).unwrap_or(piece)).collect()
}

fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    let mut file = fs::File::options().write(true).create_new(true).mode(mode).open(path)?;
    Ok(file.write_all(text.as_bytes())?)
}

impl Host {
    fn name(&self) -> String {
        match self {
            Host::Ip(ip) => ip.to_string(),
            Host::Name(name) => name.clone(),
        }
    }

    fn is_loopback(&self) -> bool {
        match self {
            Host::Ip(ip) => ip.is_loopback(),
            Host::Name(name) => name == "localhost",
        }
    }

    /// The form that can be followed by `:PORT`.
    fn bracketed(&self) -> String {
        match self {
            Host::Ip(ip) if ip.is_ipv6() => format!("[{ip}]"),
            _ => self.name(),
        }
    }

    /// The address for a node to listen on. A machine's own name often resolves to loopback there.
    fn listen(&self) -> String {
        match self {
            Host::Ip(_) => self.bracketed(),
            Host::Name(_) => "[::]".to_owned(),
        }
    }

    /// The address for a load balancer to listen on. Its public address may be translated, or move
    /// between machines.
    fn balancer_bind(&self) -> String {
        match self {
            Host::Ip(ip) if ip.is_loopback() => self.bracketed(),
            Host::Ip(ip) if ip.is_ipv6() => "[::]".to_owned(),
            Host::Name(_) if self.is_loopback() => "127.0.0.1".to_owned(),
            _ => "0.0.0.0".to_owned(),
        }
    }
}
