//! Tests of HTTPS listeners and of certificate reloading.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use reqwest::{Certificate, Client, Identity, Method};
use ultrakv_config::Settings;

use crate::fixture::{Fixture, json, send, settings};

/// The timeout for noticing changed files; a test that reaches it has failed.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// A test certificate authority.
struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        Self {
            issuer: CertifiedIssuer::self_signed(params, key).expect("an authority"),
        }
    }

    /// A certificate for `name` and its key.
    fn issue(&self, name: &str) -> (String, String) {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        let cert = params.signed_by(&key, &self.issuer).expect("signed");
        (cert.pem(), key.serialize_pem())
    }

    /// Returns a client that trusts only this authority.
    fn client(&self, identity: Option<&(String, String)>) -> Client {
        let pem = self.issuer.pem();
        let trusted = Certificate::from_pem(pem.as_bytes()).expect("a certificate");
        // One connection per request, so that each sees the current certificate.
        let mut client = Client::builder()
            .no_proxy()
            .pool_max_idle_per_host(0)
            .tls_certs_only([trusted]);
        if let Some((cert, key)) = identity {
            let both = format!("{cert}{key}");
            client = client.identity(Identity::from_pem(both.as_bytes()).expect("an identity"));
        }
        client.build().expect("a client")
    }
}

fn write(folder: &Path, (cert, key): &(String, String)) -> (PathBuf, PathBuf) {
    let paths = (folder.join("door.pem"), folder.join("door.key"));
    fs::write(&paths.0, cert).expect("written");
    fs::write(&paths.1, key).expect("written");
    paths
}

/// Returns settings with TLS on the main listener.
fn with_tls(folder: &Path, pair: &(String, String)) -> Settings {
    let mut settings = settings();
    let (cert, key) = write(folder, pair);
    (settings.http.tls_cert, settings.http.tls_key) = (Some(cert), Some(key));
    settings
}

fn url(fixture: &Fixture) -> String {
    format!("https://localhost:{}/health", fixture.http_address().port())
}

#[tokio::test]
async fn certificates_are_read_again_and_open_connections_go_on() {
    let folder = tempfile::tempdir().expect("a folder");
    let (first, second) = (Authority::new(), Authority::new());
    let fixture = Fixture::open(with_tls(folder.path(), &first.issue("localhost"))).await;
    let url = url(&fixture);
    let pem = first.issuer.pem();
    let trusted = Certificate::from_pem(pem.as_bytes()).expect("a certificate");
    let staying = Client::builder().no_proxy().tls_certs_only([trusted]);
    let staying = staying.build().expect("a client");
    let health = async |client: &Client| {
        let response = client.get(&url).send().await?;
        response.text().await
    };
    assert!(
        health(&staying)
            .await
            .expect("an answer")
            .contains("healthy")
    );
    assert!(
        health(&second.client(None)).await.is_err(),
        "another authority"
    );

    write(folder.path(), &second.issue("localhost"));
    let renewed = async {
        while health(&second.client(None)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(RELOAD_TIMEOUT, renewed)
        .await
        .expect("the new certificate is shown");
    assert!(
        health(&first.client(None)).await.is_err(),
        "a new connection"
    );
    let kept = health(&staying).await.expect("the old connection goes on");
    assert!(kept.contains("healthy"));
}

#[tokio::test]
async fn listener_can_require_client_certificates() {
    let folder = tempfile::tempdir().expect("a folder");
    let (servers, clients) = (Authority::new(), Authority::new());
    let mut settings = with_tls(folder.path(), &servers.issue("localhost"));
    let authorities = folder.path().join("clients.pem");
    fs::write(&authorities, clients.issuer.pem()).expect("written");
    settings.http.tls_client_ca = Some(authorities);
    let fixture = Fixture::open(settings).await;
    let url = url(&fixture);
    let is_accepted = async |identity: Option<&(String, String)>| {
        let response = servers.client(identity).get(&url).send().await;
        response.is_ok_and(|response| response.status() == 200)
    };
    assert!(!is_accepted(None).await, "nothing was shown");
    assert!(
        !is_accepted(Some(&servers.issue("ana"))).await,
        "of another authority"
    );
    assert!(is_accepted(Some(&clients.issue("ana"))).await);
}

#[tokio::test]
async fn an_expired_certificate_shows_in_the_metrics_and_as_a_warning() {
    let folder = tempfile::tempdir().expect("a folder");
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
    params.not_after = rcgen::date_time_ymd(2000, 1, 1);
    let cert = params.self_signed(&key).expect("signed");
    let fixture = Fixture::open(with_tls(folder.path(), &(cert.pem(), key.serialize_pem()))).await;

    let metrics = send(fixture.admin(Method::GET, "/metrics")).await;
    let metrics = metrics.text().await.expect("the metrics");
    let sample = "ultrakv_certificate_expiry_timestamp_seconds{certificate=\"http\"} 946684800\n";
    assert!(metrics.contains(sample), "{metrics}");
    let (status, ready) = json(fixture.admin(Method::GET, "/readyz?verbose")).await;
    assert_eq!(status, 200);
    let warnings = ready["warnings"].as_array().expect("a list");
    let warning = warnings.last().expect("a warning");
    assert_eq!(warning["code"], "certs_expired");
    assert_eq!(warning["key"], "http.tls_cert");
}

#[tokio::test]
async fn plain_http_gets_a_tls_expected_error() {
    let folder = tempfile::tempdir().expect("a folder");
    let authority = Authority::new();
    let fixture = Fixture::open(with_tls(folder.path(), &authority.issue("localhost"))).await;
    let response = crate::fixture::failure(fixture.http(Method::GET, "/health")).await;
    assert_eq!(response, (400, "tls_expected".to_owned()));
}

#[tokio::test]
async fn mismatched_certificate_and_key_fail_startup() {
    let folder = tempfile::tempdir().expect("a folder");
    let authority = Authority::new();
    let (cert, _) = authority.issue("localhost");
    let (_, key) = authority.issue("localhost");
    let code = async |pair: (String, String)| {
        let settings = with_tls(folder.path(), &pair);
        match Fixture::try_open(settings, Vec::new()).await {
            Ok(_) => panic!("the door opened"),
            Err(error) => error.code(),
        }
    };
    assert_eq!(code((cert.clone(), key.clone())).await, "tls_refused");
    assert_eq!(code((cert, "nothing".to_owned())).await, "tls_file");
    assert_eq!(code((String::new(), key)).await, "tls_file");
}
