//! Renews certificates on disk, and replaces the certificate that a running node presents.
//!
//! Renewal keeps the node's id and the authority's name and key, so renewed and unrenewed nodes accept each other. For the same
//! reason a running node never has to replace its trust anchor.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use ultrakv_actors::UnixMs;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::files::{io_error, read_cert, verify_signature, write_all, wrong_subject};
use super::issue::DAY_SECONDS;
use super::{
    AUTHORITY_CERT, AUTHORITY_KEY, Authority, CertsError, Credentials, Identity, NODE_CERT,
    NODE_DAYS_DEFAULT, NODE_KEY, Subject,
};

/// When a DER certificate expires; none if it cannot be parsed.
#[must_use]
pub fn expiry(certificate: &[u8]) -> Option<UnixMs> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let seconds = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
    Some(UnixMs(seconds.saturating_mul(1000)))
}

/// The host names and addresses in a DER certificate.
fn hosts(certificate: &[u8]) -> Vec<String> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else {
        return Vec::new();
    };
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => Some(IpAddr::from(*bytes.as_array::<16>()?).to_string()),
        _ => None,
    };
    let extension = parsed.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|it| &it.value.general_names);
    names.filter_map(host).collect()
}

/// The time at which to check a certificate that may have expired: now, or its last valid moment.
fn last_valid(certificate: &[u8], now: UnixMs) -> UnixMs {
    expiry(certificate).map_or(now, |end| end.min(now))
}

impl Credentials {
    /// Replaces the key and certificate in a node's folder, expired or not, and keeps the node's id, its hosts and the files' owner.
    ///
    /// The certificate of the authority in `ca` is renewed too if it has less than `days` or two years left.
    ///
    /// # Errors
    /// When a file cannot be read or written, or the folder is not that of a node of this authority.
    pub fn renew(ca: &Path, folder: &Path, days: u32, now: UnixMs) -> Result<Self, CertsError> {
        let ca_path = ca.join(AUTHORITY_CERT);
        let path = folder.join(NODE_CERT);
        let ca_cert = read_cert(&ca_path)?;
        let cert = read_cert(&path)?;
        let (authority, mut ca_pem) = Authority::load(ca, last_valid(&ca_cert, now))?;
        let subject = match Subject::of_certificate(&cert) {
            Some((_, subject @ Subject::Node(_))) => subject,
            found => return Err(wrong_subject(path, "a node", found)),
        };
        verify_signature(&path, &cert, &ca_path, &ca_cert, last_valid(&cert, now))?;
        let needed_until = now.seconds() + u64::from(days.max(NODE_DAYS_DEFAULT)) * DAY_SECONDS;
        if expiry(&ca_cert).is_none_or(|end| end.seconds() < needed_until) {
            ca_pem = authority.certify(now)?;
            write_keeping_owner(ca, AUTHORITY_KEY, &[(AUTHORITY_CERT, ca_pem.as_str())])?;
        }
        let issued = authority.issue_with_hosts(&subject, &hosts(&cert), days, now)?;
        let files = [
            (AUTHORITY_CERT, ca_pem.as_str()),
            (NODE_CERT, issued.cert_pem.as_str()),
            (NODE_KEY, issued.key_pem.as_str()),
        ];
        write_keeping_owner(folder, NODE_KEY, &files)?;
        Self::load(folder, now)
    }
}

/// Overwrites files and assigns them to the owner of the folder's `key`, so that a node can read what root has renewed. Only the
/// key's owner identifies the node's user: the certificates may belong to any user.
fn write_keeping_owner(folder: &Path, key: &str, files: &[(&str, &str)]) -> Result<(), CertsError> {
    let former = fs::metadata(folder.join(key));
    let owner = former.ok().map(|former| former.uid());
    write_all(folder, files, true)?;
    files.iter().try_for_each(|(name, _)| {
        let path = folder.join(name);
        lchown(&path, owner, None).map_err(|error| io_error(&path, error))
    })
}

/// The certificates in use, shared by both sides of every transport and read at each handshake.
#[derive(Debug)]
pub(super) struct Current {
    key: ArcSwap<CertifiedKey>,
    authority: ArcSwap<CertificateDer<'static>>,
}

impl Current {
    pub(super) fn new(credentials: &Credentials) -> Result<Self, String> {
        Ok(Self {
            key: ArcSwap::from_pointee(certified_key(credentials)?),
            authority: ArcSwap::from_pointee(credentials.authority.clone()),
        })
    }
}

fn certified_key(credentials: &Credentials) -> Result<CertifiedKey, String> {
    let chain = vec![credentials.cert.clone()];
    let key = credentials.key.clone_key();
    CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider())
        .map_err(|error| error.to_string())
}

impl ResolvesServerCert for Current {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.key.load_full())
    }
}

impl ResolvesClientCert for Current {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.key.load_full())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl Identity {
    /// Loads the node's folder for all further handshakes, of every clone, and returns whether it had changed. Does blocking I/O.
    ///
    /// # Errors
    /// As [`Credentials::load`], and for the certificate of another node or authority. The former certificate stays in use.
    pub fn reload(&self, folder: &Path, now: UnixMs) -> Result<bool, CertsError> {
        let new = Credentials::load(folder, now)?;
        let key = self.current.key.load_full();
        let authority = self.current.authority.load_full();
        if key.cert.first() == Some(&new.cert) && *authority == new.authority {
            return Ok(false);
        }
        let path = folder.join(NODE_CERT);
        if new.node != self.node() {
            let found = Some((new.cluster, Subject::Node(new.node)));
            return Err(wrong_subject(path, "this node", found));
        }
        let in_use = Path::new("that this node was started with");
        verify_signature(&path, &new.cert, in_use, &authority, now)?;
        let key = certified_key(&new).map_err(|reason| CertsError::Crypto { reason })?;
        self.current.key.store(Arc::new(key));
        self.current.authority.store(Arc::new(new.authority));
        Ok(true)
    }

    /// When the node's certificate in use expires.
    #[must_use]
    pub fn node_expiry(&self) -> Option<UnixMs> {
        let key = self.current.key.load_full();
        expiry(key.cert.first()?)
    }

    /// When the authority's certificate in use expires.
    #[must_use]
    pub fn authority_expiry(&self) -> Option<UnixMs> {
        let authority = self.current.authority.load_full();
        expiry(&authority)
    }
}
