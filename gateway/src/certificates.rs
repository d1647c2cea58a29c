//! The expiry of the certificates that this node presents, for the metrics, the log and `/readyz?verbose`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use ultrakv_actors::{Clock, UnixMs};
use ultrakv_cluster::ClusterHandle;
use ultrakv_cluster::transport::tls::{AUTHORITY_CERT, Identity, NODE_CERT};
use ultrakv_config::{Origin, Settings, Warning};
use ultrakv_gateway_core::server::Tls;

const DAY_SECONDS: u64 = 86_400;
/// Warnings begin this long before a certificate expires.
const WARN_FROM_SECONDS: u64 = 30 * DAY_SECONDS;

const RENEW_MEMBER: &str = "run `ultrakv certs renew --ca CA_FOLDER --out NODE_FOLDER`; the node reloads the files. In Kubernetes, delete its pod";
const RENEW_LISTENER: &str = "replace the certificate and key files; the listener reloads them. In Kubernetes, delete its pod";

/// The component that holds a certificate. Its expiry is queried each time, because certificates are reloaded.
enum Holder {
    Node(Identity),
    Authority(Identity),
    Listener(Tls),
}

struct Certificate {
    /// The certificate's label in the metrics.
    name: &'static str,
    /// The setting that names the certificate's file.
    key: &'static str,
    path: PathBuf,
    holder: Holder,
}

impl Certificate {
    fn expiry(&self) -> Option<UnixMs> {
        match &self.holder {
            Holder::Node(identity) => identity.node_expiry(),
            Holder::Authority(identity) => identity.authority_expiry(),
            Holder::Listener(tls) => tls.expiry(),
        }
    }

    fn warning(&self, now: UnixMs) -> Option<Warning> {
        let (code, state) = match self.expiry()?.seconds().checked_sub(now.seconds()) {
            None => ("certs_expired", "has expired".to_owned()),
            Some(WARN_FROM_SECONDS..) => return None,
            Some(left) => {
                let days = left / DAY_SECONDS;
                let hours = left % DAY_SECONDS / 3600;
                ("certs_expiring", format!("expires in {days} d {hours} h"))
            }
        };
        let hint = match self.holder {
            Holder::Node(_) | Holder::Authority(_) => RENEW_MEMBER,
            Holder::Listener(_) => RENEW_LISTENER,
        };
        Some(Warning {
            code,
            key: self.key.to_owned(),
            origin: Origin::File {
                path: self.path.display().to_string(),
                line: 0,
                column: 0,
            },
            message: format!("the {} certificate {state}", self.name),
            hint: Some(hint.to_owned()),
        })
    }
}

/// The certificates in use. Service listeners use that of the main listener.
#[derive(Clone)]
pub(crate) struct Certificates(Arc<[Certificate]>);

impl Certificates {
    pub(crate) fn new(
        settings: &Settings,
        cluster: &ClusterHandle,
        http: Option<&Tls>,
        admin: Option<&Tls>,
    ) -> Self {
        let member = |name, file: &str, holder: fn(Identity) -> Holder| {
            Some(Certificate {
                name,
                key: "cluster.certs",
                path: settings.cluster.certs.as_ref()?.join(file),
                holder: holder(cluster.peers().identity()?.clone()),
            })
        };
        let listener = |name, key, path: Option<&Path>, tls: Option<&Tls>| {
            Some(Certificate {
                name,
                key,
                path: path?.to_owned(),
                holder: Holder::Listener(tls?.clone()),
            })
        };
        let all = [
            member("node", NODE_CERT, Holder::Node),
            member("ca", AUTHORITY_CERT, Holder::Authority),
            listener(
                "http",
                "http.tls_cert",
                settings.http.tls_cert.as_deref(),
                http,
            ),
            listener(
                "admin",
                "admin.tls_cert",
                settings.admin.tls_cert.as_deref(),
                admin,
            ),
        ];
        Self(all.into_iter().flatten().collect())
    }

    /// Each certificate's name and expiry.
    pub(crate) fn expiries(&self) -> Vec<(&'static str, UnixMs)> {
        let all = self.0.iter();
        all.filter_map(|certificate| Some((certificate.name, certificate.expiry()?)))
            .collect()
    }

    /// A warning for each certificate that has expired or soon will.
    pub(crate) fn warnings(&self, now: UnixMs) -> Vec<Warning> {
        let all = self.0.iter();
        all.filter_map(|certificate| certificate.warning(now))
            .collect()
    }

    /// Logs the warnings now and then daily, until `stop` is cancelled.
    pub(crate) fn log_daily(&self, clock: Clock, stop: CancellationToken) {
        let certificates = self.clone();
        drop(tokio::spawn(async move {
            while !stop.is_cancelled() {
                for warning in certificates.warnings(clock.unix()) {
                    let hint = warning.hint.unwrap_or_default();
                    tracing::warn!(code = warning.code, file = %warning.origin, "{}: {hint}", warning.message);
                }
                let day = tokio::time::sleep(Duration::from_secs(DAY_SECONDS));
                stop.run_until_cancelled(day).await;
            }
        }));
    }
}
