//! Errors of certificates and their files.

use std::io;
use std::path::PathBuf;

/// Why certificates could not be made, written or loaded.
#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    /// A file is not there.
    #[error("{path} does not exist")]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// A file cannot be read or written.
    #[error("{path}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file would be overwritten.
    #[error("{path} exists already")]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// A key is accessible to users other than its owner.
    #[error("the key {path} is accessible to users other than its owner (mode {mode:04o})")]
    KeyTooOpen {
        /// The file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// A file does not hold what it should.
    #[error("{path} holds no {what} in PEM")]
    NotPem {
        /// The file.
        path: PathBuf,
        /// The expected content.
        what: &'static str,
    },
    /// A certificate has expired.
    #[error("the certificate {path} expired at {until}")]
    Expired {
        /// The file.
        path: PathBuf,
        /// The expiry time.
        until: String,
    },
    /// A certificate is not valid yet.
    #[error("the certificate {path} is valid from {from}")]
    NotYetValid {
        /// The file.
        path: PathBuf,
        /// The start of the certificate's validity.
        from: String,
    },
    /// Key and certificate are not a pair.
    #[error("the key {key} does not belong to the certificate {cert}")]
    WrongKey {
        /// The certificate.
        cert: PathBuf,
        /// The key.
        key: PathBuf,
    },
    /// Another authority signed the certificate.
    #[error("the certificate {cert} was not signed by the authority {authority}: {reason}")]
    WrongAuthority {
        /// The certificate.
        cert: PathBuf,
        /// The authority's certificate.
        authority: PathBuf,
        /// The verification error.
        reason: String,
    },
    /// The certificate has the wrong subject.
    #[error("the certificate {path} is not for {wanted} (it says {found})")]
    WrongSubject {
        /// The file.
        path: PathBuf,
        /// The expected subject.
        wanted: &'static str,
        /// The actual subject.
        found: String,
    },
    /// An underlying cryptography library failed.
    #[error("cannot make keys or certificates: {reason}")]
    Crypto {
        /// The library's error message.
        reason: String,
    },
}

impl CertsError {
    /// A stable name for logs and metrics.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Missing { .. } => "certs_missing",
            Self::Io { .. } => "certs_io",
            Self::Exists { .. } => "certs_exists",
            Self::KeyTooOpen { .. } => "certs_key_too_open",
            Self::NotPem { .. } => "certs_not_pem",
            Self::Expired { .. } => "certs_expired",
            Self::NotYetValid { .. } => "certs_not_yet_valid",
            Self::WrongKey { .. } => "certs_wrong_key",
            Self::WrongAuthority { .. } => "certs_wrong_authority",
            Self::WrongSubject { .. } => "certs_wrong_subject",
            Self::Crypto { .. } => "certs_crypto",
        }
    }

    /// Returns advice on how to resolve the error.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Missing { .. } => {
                "make it with `ultrakv certs init` (authority) or `ultrakv certs node` (node)"
            }
            Self::Io { .. } => "check the path, its permissions and the free disk space",
            Self::Exists { .. } => "choose another folder, or overwrite it with --force",
            Self::KeyTooOpen { .. } => {
                "chmod 600 the key, and make a new one if others may have read it"
            }
            Self::NotPem { .. } => "check that the file is the one that `ultrakv certs` wrote",
            Self::Expired { .. } => "renew it with `ultrakv certs renew`",
            Self::NotYetValid { .. } => "check the clocks of this machine and the one that made it",
            Self::WrongKey { .. } => "copy the certificate and the key from the same node",
            Self::WrongAuthority { .. } => {
                "use the ca.pem of the authority that signed it, in the same cluster"
            }
            Self::WrongSubject { .. } => "check that this is the right certificate file",
            Self::Crypto { .. } => "report it with the version of this build",
        }
    }
}
