//! Compatibility checks on the name and version that a client sends.
//!
//! Unknown and anonymous clients are accepted: the check protects an old server from newer clients,
//! and is not access control ([version_checker.go]).
//!
//! [version_checker.go]: https://github.com/temporalio/temporal/blob/v1.32.0/common/headers/version_checker.go

use tonic::Status;

use crate::{checks::dynamic_config::ApiLimits, status};

/// The Temporal server version reported to clients, which use it for feature detection.
pub const SERVER_VERSION: &str = "1.32.0";

/// Known clients, each with its first unsupported major version.
const SUPPORTED: [(&str, u64); 8] = [
    ("Nexus-go-sdk", 2),
    ("temporal-cli", 2),
    ("temporal-go", 2),
    ("temporal-java", 2),
    ("temporal-php", 2),
    ("temporal-server", 2),
    ("temporal-typescript", 2),
    ("temporal-ui", 3),
];

/// The first releases in which a worker announces its shutdown before it waits for its polls
/// ([sdk-rust#1255]). Some earlier ones would wait for the polls to time out, which takes a minute.
///
/// [sdk-rust#1255]: https://github.com/temporalio/sdk-rust/pull/1255
const ANNOUNCES_SHUTDOWN_FIRST: [(&str, &str); 4] = [
    ("temporal-dotnet", ">=1.14.0"),
    ("temporal-python", ">=1.27.0"),
    ("temporal-ruby", ">=1.4.0"),
    ("temporal-typescript", ">=1.17.0"),
];

/// The name that Everlog's Rust crate sends.
pub(crate) const OWN_SDK: &str = "everlog-rust";

/// The SDKs that are built on Temporal's Rust core.
pub(crate) const ON_CORE: [&str; 5] =
    ["temporal-dotnet", "temporal-python", "temporal-ruby", "temporal-rust", "temporal-typescript"];

/// Clients that read histories for display. All others may read them for replay.
const READERS: [&str; 2] = ["temporal-cli", "temporal-ui"];

/// The identity that a client reports in its headers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Client {
    pub name: String,
    pub version: String,
    /// The server versions that the client supports, such as `>=1.0.0 <2.0.0`. Empty means all.
    pub supported_servers: String,
    /// The client moves to the next run after any close event that names one, and not only after a
    /// continue-as-new.
    pub follows_next_run_id: bool,
}

impl Client {
    /// Rejects a client whose major version is too new, or which does not support this server's
    /// version.
    pub fn check(&self) -> Result<(), Status> {
        self.check_version()?;
        if self.supported_servers.is_empty() {
            return Ok(());
        }

        let is_supported = includes(&self.supported_servers, SERVER_VERSION).map_err(|reason| {
            Status::invalid_argument(format!("Unable to parse supported server versions: {reason}"))
        })?;
        if is_supported {
            Ok(())
        } else {
            Err(status::server_version(SERVER_VERSION, &self.supported_servers))
        }
    }

    fn check_version(&self) -> Result<(), Status> {
        if self.name.is_empty() || self.version.is_empty() {
            return Ok(());
        }
        let Some((_, end)) = SUPPORTED.iter().find(|(name, _)| *name == self.name) else {
            return Ok(());
        };
        let version = Version::parse(&self.version).map_err(|reason| {
            Status::invalid_argument(format!("Unable to parse client version: {reason}"))
        })?;

        // A pre-release of the first unsupported version sorts before it, and so is still
        // supported.
        if version.major < *end || version.is_first_before(*end) {
            return Ok(());
        }
        Err(status::client_version(&self.name, &self.version, &range(*end)))
    }

    /// Returns whether the client may replay the histories that it reads.
    pub fn replays(&self) -> bool {
        !READERS.contains(&self.name.as_str())
    }

    /// Returns whether the shutdown of this client's worker completes its polls. Otherwise the
    /// worker cancels them itself.
    pub fn has_polls_completed_on_shutdown(&self, api: &ApiLimits) -> bool {
        let would_hang = ANNOUNCES_SHUTDOWN_FIRST.iter().any(|(name, releases)| {
            *name == self.name && includes(releases, &self.version) == Ok(false)
        });
        (api.cancel_polls_on_shutdown && !would_hang) || self.name == OWN_SDK
    }
}

/// Returns each known client with its supported version range, for `GetClusterInfo`.
pub fn supported() -> impl Iterator<Item = (String, String)> {
    SUPPORTED.iter().map(|(name, end)| ((*name).to_owned(), range(*end)))
}

fn range(end: u64) -> String {
    format!("<{end}.0.0")
}

/// Evaluates a semver range: alternatives separated by `||`, each a list of comparisons that must
/// all hold.
fn includes(range: &str, version: &str) -> Result<bool, String> {
    let version = Version::parse(version)?.order();
    let mut included = false;
    for alternative in range.split("||") {
        let mut holds = true;
        for comparison in alternative.split_whitespace() {
            let at = comparison.find(|c: char| c.is_ascii_digit()).unwrap_or(comparison.len());
            let (operator, bound) = comparison.split_at(at);
            let bound = Version::parse(bound)
                .map_err(|_| {
                    format!("Could not parse Range {comparison:?}: {bound:?} is not a version")
                })?
                .order();

            holds &= match operator {
                "<" => version < bound,
                "<=" => version <= bound,
                ">" => version > bound,
                ">=" => version >= bound,
                "" | "=" | "==" => version == bound,
                "!" | "!=" => version != bound,
                _ => {
                    return Err(format!(
                        "Could not parse comparator {operator:?} in {comparison:?}"
                    ));
                }
            };
        }
        included |= holds;
    }
    Ok(included)
}

struct Version {
    major: u64,
    minor: u64,
    patch: u64,
    is_prerelease: bool,
}

impl Version {
    fn parse(text: &str) -> Result<Version, String> {
        let (core, _build) = text.split_once('+').unwrap_or((text, ""));
        let (numbers, prerelease) = match core.split_once('-') {
            Some((numbers, prerelease)) => (numbers, Some(prerelease)),
            None => (core, None),
        };
        let mut parts = numbers.splitn(3, '.');
        let (Some(major), Some(minor), Some(patch)) = (parts.next(), parts.next(), parts.next())
        else {
            return Err("No Major.Minor.Patch elements found".into());
        };

        let number = |name: &str, text: &str| {
            if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
                return Err(format!("Invalid character(s) found in {name} number \"{text}\""));
            }
            if text.len() > 1 && text.starts_with('0') {
                return Err(format!("{name} number must not contain leading zeroes \"{text}\""));
            }
            text.parse().map_err(|_| format!("Invalid {name} number \"{text}\""))
        };

        Ok(Version {
            major: number("major", major)?,
            minor: number("minor", minor)?,
            patch: number("patch", patch)?,
            is_prerelease: prerelease.is_some(),
        })
    }

    /// Returns the sort key. A pre-release sorts before its release.
    fn order(&self) -> (u64, u64, u64, bool) {
        (self.major, self.minor, self.patch, !self.is_prerelease)
    }

    fn is_first_before(&self, major: u64) -> bool {
        self.major == major && self.minor == 0 && self.patch == 0 && self.is_prerelease
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, version: &str) -> Result<(), String> {
        let client = Client { name: name.into(), version: version.into(), ..Client::default() };
        client.check().map_err(|status| status.message().to_owned())
    }

    #[test]
    fn clients_of_the_next_generation_are_rejected() {
        assert_eq!(check("temporal-go", "1.99.0"), Ok(()));
        assert_eq!(
            check("temporal-go", "2.0.0"),
            Err("Client version 2.0.0 is not supported. Server supports temporal-go versions: <2.0.0".into())
        );
        assert_eq!(check("temporal-go", "2.0.0-rc1"), Ok(()));
        assert_eq!(check("temporal-ui", "2.9.1+build"), Ok(()));
        assert!(check("temporal-ui", "3.0.0").is_err());
        assert!(check("temporal-ui", "4.0.0-rc1").is_err());
    }

    #[test]
    fn a_worker_that_would_wait_for_its_polls_cancels_them_itself() {
        let has_polls_completed = |name: &str, version: &str| {
            let client = Client { name: name.into(), version: version.into(), ..Client::default() };
            client.has_polls_completed_on_shutdown(&ApiLimits::default())
        };
        assert!(!has_polls_completed("temporal-python", "1.26.0"));
        assert!(has_polls_completed("temporal-python", "1.27.0"));
        assert!(has_polls_completed("temporal-go", "1.26.0"));
        assert!(has_polls_completed("", ""));
    }

    #[test]
    fn unknown_clients_are_served() {
        assert_eq!(check("temporal-python", "5.0.0"), Ok(()));
        assert_eq!(check("", "2.0.0"), Ok(()));
        assert_eq!(check("temporal-go", ""), Ok(()));
    }

    #[test]
    fn a_malformed_version_is_rejected() {
        assert_eq!(
            check("temporal-go", "abc"),
            Err("Unable to parse client version: No Major.Minor.Patch elements found".into())
        );
        assert!(check("temporal-go", "1.x.0").is_err());
        assert!(check("temporal-go", "01.0.0").is_err());
    }

    #[test]
    fn the_cli_and_the_ui_do_not_replay() {
        let replays = |name: &str| Client { name: name.into(), ..Client::default() }.replays();
        assert!(replays("temporal-python") && replays("temporal-go") && replays(""));
        assert!(!replays("temporal-cli") && !replays("temporal-ui"));
    }

    #[test]
    fn the_supported_server_range_is_checked() {
        let check = |range: &str| {
            let client = Client { supported_servers: range.into(), ..Client::default() };
            client.check().map_err(|status| status.message().to_owned())
        };
        for range in ["", ">=1.0.0 <2.0.0", "<1.0.0 || >1.31.9", "1.32.0", "!=1.0.0"] {
            assert_eq!(check(range), Ok(()), "{range}");
        }
        let rejected =
            "Server version 1.32.0 is not supported. Client supports server versions: <0.5.0";
        assert_eq!(check("<0.5.0"), Err(rejected.to_owned()));
        assert!(
            check("what?").unwrap_err().starts_with("Unable to parse supported server versions: ")
        );
    }
}
