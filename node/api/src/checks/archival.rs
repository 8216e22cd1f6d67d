//! The URIs to which a namespace may archive: `archival.allowedPrefixes`.

const SCHEMES: [&str; 4] = ["file:///", "s3://", "gs://", "az://"];
/// Maximum size of the part of a URI that a caller chooses, so that file names stay valid.
const PATH_BYTES_MAX: usize = 200;

pub(super) fn is_prefix(prefix: &str) -> bool {
    let location = SCHEMES.iter().find_map(|scheme| prefix.strip_prefix(scheme));
    location
        .is_some_and(|it| !it.is_empty() && !it.starts_with('/') && !it.contains(['?', '#', '%']))
}

/// Splits a URI into the allowed prefix that contains it, and its path below that, which may be
/// empty. Neither ends with a slash.
///
/// The path cannot leave the prefix. It has no `=` either, so it cannot reach into the directory
/// `namespace_id=ID` of another namespace.
pub fn split<'a>(allowed: &'a [String], uri: &'a str) -> Option<(&'a str, &'a str)> {
    let is_name = |name: &str| {
        !name.is_empty()
            && !name.starts_with('.')
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };

    let uri = uri.trim_end_matches('/');
    allowed.iter().map(|prefix| prefix.trim_end_matches('/')).find_map(|prefix| {
        match uri.strip_prefix(prefix)? {
            "" => Some((prefix, "")),
            rest => {
                let path = rest.strip_prefix('/')?;
                (path.len() <= PATH_BYTES_MAX && path.split('/').all(is_name))
                    .then_some((prefix, path))
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_cannot_leave_its_prefix_or_enter_another_namespace() {
        let allowed = ["file:///var/archive/".to_owned(), "s3://bucket".to_owned()];
        assert_eq!(split(&allowed, "file:///var/archive"), Some(("file:///var/archive", "")));
        assert_eq!(split(&allowed, "s3://bucket/a.b/c_1/"), Some(("s3://bucket", "a.b/c_1")));

        for uri in [
            "",
            "file:///srv",
            "file:///var/archive2",
            "file:///var/archive/../secrets",
            "file:///var/archive/%2e%2e/secrets",
            "file:///var/archive//etc",
            "s3://bucket.evil.example/a",
            "s3://bucket@evil/a",
            "s3://bucket/a?versionId=1",
            "s3://bucket/namespace_id=7/history",
        ] {
            assert_eq!(split(&allowed, uri), None, "{uri}");
        }
    }

    #[test]
    fn a_prefix_names_a_directory_or_a_bucket() {
        assert!(["file:///srv", "s3://bucket", "gs://bucket/dir/"].into_iter().all(is_prefix));
        assert!(
            !["", "/srv", "file://srv", "file:///", "s3://", "s3:///", "http://host"]
                .into_iter()
                .any(is_prefix)
        );
    }
}
