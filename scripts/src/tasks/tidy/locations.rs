//! Rejects absolute paths and hosts that would tie the project to one machine or one network.
//!
//! The lists say what is allowed, so that the rules also find locations that nobody has thought of.

use std::net::Ipv4Addr;

use super::{Findings, Text};

/// Top-level directories that mean the same on every Unix system.
const SYSTEM_DIRECTORIES: &[&str] =
    &["bin", "dev", "etc", "lib", "proc", "run", "sys", "tmp", "usr", "var"];
/// First segments of the HTTP routes of the server and of the examples.
const ROUTES: &[&str] = &[
    "api",
    "auth",
    "cluster",
    "events",
    "everlog",
    "inspect",
    "namespaces",
    "nexus",
    "users",
    "v1",
];
/// Beginnings of other text that looks like an absolute path.
const OTHER_PATHS: &[&str] = &[
    // Parts of paths, which code appends or searches for.
    "/compile_fail/",
    "/golden/",
    "/programs/",
    "/registry/src/",
    "/src/",
    "/testdata/",
    "/tests/",
    "/transcripts/",
    "/vendor/",
    // Directories within our containers, and examples.
    "/archive/",
    "/docker/a",
    "/keys/",
    "/mnt/backups",
    "/state/everlog",
    // Temporal's reserved task queues.
    "/temporal-sys/",
];

/// Domains that RFC 2606 reserves for examples and tests. Their subdomains are allowed too.
const RESERVED_DOMAINS: &[&str] =
    &["example", "example.com", "example.net", "example.org", "invalid", "localhost", "test"];
/// Hosts of documentation, standards and source code. A package registry does not belong here: each
/// package manager knows its own, and the user may have configured another.
const HOSTS: &[&str] = &[
    "axodotdev.github.io",
    "developers.google.com",
    "docs.rs",
    "docs.temporal.io",
    "github.com",
    "keepachangelog.com",
    "musl.libc.org",
    "restate.dev",
    "temporal.io",
    "www.apache.org",
    "www.standardwebhooks.com",
    // Papers.
    "arxiv.org",
    "doi.org",
    "raft.github.io",
    "www.rfc-editor.org",
    "www.usenix.org",
    // Names of schemas, labels and Go modules.
    "app.kubernetes.io",
    "go.temporal.io",
    "golang.org",
    "google.golang.org",
    "json-schema.org",
    "kubernetes.io",
    "maven.apache.org",
    "monitoring.coreos.com",
    "pod-security.kubernetes.io",
    "topology.kubernetes.io",
    "type.googleapis.com",
    "www.w3.org",
    // Credits that tools write into their output.
    "opencollective.com",
    "tidelift.com",
];
/// Endings that identify a host without a scheme, as in the name of an image.
const TOP_LEVEL_DOMAINS: &[&str] = &[".com", ".dev", ".internal", ".io", ".net", ".org"];
/// The workflow that uploads a release, and so has to name the destination.
const PUBLISHER: &str = ".github/workflows/publish.yml";

pub fn paths(texts: &[Text]) -> Findings {
    let mut findings = Findings::new();
    for text in texts {
        for (number, line) in checked_lines(text) {
            for path in absolute_paths(&line).into_iter().filter(|path| !is_allowed_path(path)) {
                findings.push(
                    text.finding(number, format!("{path} is not a path that {} allows", file!())),
                );
            }
        }
    }
    findings
}

pub fn hosts(texts: &[Text]) -> Findings {
    let mut findings = Findings::new();
    for text in texts.iter().filter(|text| text.path != PUBLISHER) {
        for (number, line) in checked_lines(text) {
            for host in
                named_hosts(&line.to_lowercase()).into_iter().filter(|host| !is_allowed_host(host))
            {
                findings.push(
                    text.finding(number, format!("{host} is not a host that {} allows", file!())),
                );
            }
        }
    }
    findings
}

/// The numbered lines of a file, with the pieces of each `concat!` joined.
fn checked_lines(text: &Text) -> Vec<(usize, String)> {
    // A lock file is generated too, but may record where its packages were downloaded.
    let is_lock_file = text.path.ends_with(".lock") || text.path.ends_with("-lock.json");
    // The tests of this file need locations that are rejected.
    if text.path == file!() || (text.is_generated() && !is_lock_file) {
        return Vec::new();
    }

    let join = |line: &str| {
        if line.contains("concat!(") { line.replace("\", \"", "") } else { line.to_owned() }
    };
    text.content.lines().map(join).enumerate().collect()
}

/// The words that begin with a slash, a name and another slash.
fn absolute_paths(line: &str) -> Vec<&str> {
    let is_separator = |c: char| c.is_whitespace() || "\"'`=:,;([".contains(c);
    let mut paths = Vec::new();
    for word in line.split(is_separator) {
        // The path of a `file` URL follows two more slashes.
        let path = word.strip_prefix("//").unwrap_or(word);
        if top_directory(path).is_some() {
            paths.push(path);
        }
    }
    paths
}

fn top_directory(path: &str) -> Option<&str> {
    let (name, _) = path.strip_prefix('/')?.split_once('/')?;
    // This excludes the services of gRPC, whose names have dots, and most regular expressions.
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || "-_".contains(c));
    (is_plain && name.starts_with(char::is_alphabetic)).then_some(name)
}

fn is_allowed_path(path: &str) -> bool {
    let top = top_directory(path).unwrap_or_default();
    SYSTEM_DIRECTORIES.contains(&top)
        || ROUTES.contains(&top)
        || OTHER_PATHS.iter().any(|it| path.starts_with(it))
}

/// The hosts of URLs, and the domain names that are followed by a path.
fn named_hosts(line: &str) -> Vec<&str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !".-_:/@".contains(c);
    let mut hosts = Vec::new();
    // The scope of an npm package can look like a host.
    for word in line.split(is_separator).filter(|word| !word.starts_with('@')) {
        if let Some((_, address)) = word.split_once("://") {
            hosts.push(host_of(address));
        } else if word.contains('/')
            && TOP_LEVEL_DOMAINS.iter().any(|it| host_of(word).ends_with(it))
        {
            hosts.push(host_of(word));
        }
    }
    hosts
}

/// The host in `user@host:port/path`.
fn host_of(address: &str) -> &str {
    let authority = address.split('/').next().unwrap_or_default();
    let host_and_port = authority.rsplit('@').next().unwrap_or_default();
    host_and_port.split(':').next().unwrap_or_default().trim_matches('.')
}

fn is_allowed_host(host: &str) -> bool {
    if let Ok(address) = host.parse::<Ipv4Addr>() {
        let is_of_the_guides = matches!(address.octets(), [10, 0, 0, _]);
        return address.is_loopback()
            || address.is_unspecified()
            || address.is_documentation()
            || is_of_the_guides;
    }

    // A name without a possible top-level domain is a placeholder, or the input of a test.
    let is_placeholder = host.rsplit_once('.').is_none_or(|(_, top)| top.len() < 2);
    let is_reserved = RESERVED_DOMAINS
        .iter()
        .any(|domain| host == *domain || host.ends_with(&format!(".{domain}")));
    is_placeholder || is_reserved || HOSTS.contains(&host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(path: &str, content: &str) -> [Text; 1] {
        [Text { path: path.into(), content: content.into() }]
    }

    #[test]
    fn finds_a_path_outside_the_system_directories() {
        let lines = [
            "/nonexistent/ada",
            "run --dir=/nonexistent/ada",
            "PATH=/usr/bin:/nonexistent/bin",
            "[notes](file:///nonexistent/notes)",
            r#"concat!("/nonex", "istent/")"#,
        ];
        for line in lines {
            assert_eq!(paths(&text("a.rs", line)).len(), 1, "{line}");
        }
    }

    #[test]
    fn allows_system_directories_routes_and_relative_paths() {
        let line = "/var/lib/everlog /api/v1 /a.v1.Service/Call ../a/b ~/a/b {dir}/a/b https://example.com/a/b";
        assert_eq!(paths(&text("a.rs", line)), Findings::new());
    }

    #[test]
    fn finds_a_host_that_is_not_listed() {
        let lines = [
            "See <https://unlisted.alt>.",
            "http://github.com:secret@unlisted.alt:8080/a",
            "https://example.com.unlisted.alt",
            "https://unlisted.github.com",
            "http://240.0.0.1:8080",
            "image: unlisted.internal/everlog:1",
            r#"concat!("https://unlisted", ".alt")"#,
        ];
        for line in lines {
            assert_eq!(hosts(&text("a.rs", line)).len(), 1, "{line}");
        }
    }

    #[test]
    fn allows_listed_reserved_and_placeholder_hosts() {
        let line = "https://github.com/a https://ui.example.com. http://127.0.0.1:1 http://{host}/a s3://bucket self.io";
        assert_eq!(hosts(&text("a.rs", line)), Findings::new());
    }

    #[test]
    fn checks_lock_files_but_not_recordings() {
        assert_eq!(hosts(&text("a/package-lock.json", "https://unlisted.alt")).len(), 1);
        assert!(hosts(&text("a/transcripts/b.txt", "https://unlisted.alt")).is_empty());
    }
}
