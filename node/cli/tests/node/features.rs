//! A build without a Cargo feature rejects what needs it, and names the feature.
#![cfg(not(any(
    feature = "cert",
    feature = "object-store",
    feature = "oidc",
    feature = "otlp",
    feature = "p521"
)))]

use std::{fs, process::Stdio, time::Duration};

use tokio::{process::Command, time::timeout};

const SERVER: &str = "server --data-dir data --bootstrap-expect 1 --set api.listen=127.0.0.1:0 \
    --set peer.listen=127.0.0.1:0 --set metrics.listen=127.0.0.1:0";
/// A server that wrongly accepts its configuration would never exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `everlog` in a directory with a P-521 certificate and a P-521 key set.
async fn assert_needs(feature: &str, arguments: &str, variables: &[(&str, &str)]) {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("p521.crt"), include_str!("features/p521.crt")).expect("it writes");
    fs::write(dir.path().join("keys.json"), r#"{"keys":[{"kty":"EC","crv":"P-521"}]}"#)
        .expect("it writes");

    let mut command = Command::new(env!("CARGO_BIN_EXE_everlog"));
    command.args(arguments.split(' ')).envs(variables.iter().copied());
    command.current_dir(&dir).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(EXIT_TIMEOUT, command.output()).await.expect("it exits").expect("it runs");

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{error}");
    assert!(error.contains(&format!("without the Cargo feature `{feature}`")), "{error}");
}

#[tokio::test]
async fn generating_certificates_needs_cert() {
    assert_needs("cert", "cert node one", &[]).await;
}

#[tokio::test]
async fn a_bucket_needs_object_store() {
    assert_needs("object-store", "backup verify s3://bucket/backups", &[]).await;
}

#[tokio::test]
async fn a_trace_collector_needs_otlp() {
    let variables = [("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1")];
    assert_needs("otlp", "dev --port 1 --stop-on-stdin-end", &variables).await;
}

#[tokio::test]
async fn the_login_needs_oidc() {
    assert_needs(
        "oidc",
        &format!("{SERVER} --set ui.listen=127.0.0.1:0"),
        &[("TEMPORAL_AUTH_ENABLED", "true")],
    )
    .await;
}

#[tokio::test]
async fn a_certificate_with_that_curve_needs_p521() {
    assert_needs(
        "p521",
        &format!("{SERVER} --set api.tls.certificate=p521.crt --set api.tls.key=p521.crt"),
        &[],
    )
    .await;
}

#[tokio::test]
async fn a_key_set_with_that_curve_needs_p521() {
    assert_needs(
        "p521",
        &format!(
            "{SERVER} --insecure --set auth.jwt={{keys='keys.json',issuer='a',audience='everlog'}}"
        ),
        &[],
    )
    .await;
}
