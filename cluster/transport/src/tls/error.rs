//! Errors of certificates and their files.

use std::io;
use std::path::PathBuf;

/// Why certificates could not be made, written or loaded.
#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    /// A certificate or key file is missing.
    #[error("{path} does not exist")]
    Missing {
        /// The path of the missing certificate or key file.
        path: PathBuf,
    },
    /// A certificate or key file cannot be read or written.
    #[error("{path}")]
    Io {
        /// The certificate or key file that cannot be read or written.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A certificate or key file already exists, and would be overwritten.
    #[error("{path} exists already")]
    Exists {
        /// The existing file that would be overwritten.
        path: PathBuf,
    },
    /// A private key's file is accessible to users other than its owner.
    #[error("the key {path} is accessible to users other than its owner (mode {mode:04o})")]
    KeyTooOpen {
        /// The key file that other users can access.
        path: PathBuf,
        /// The key file's permission bits.
        mode: u32,
    },
    /// A file does not hold the expected PEM certificate or key.
    #[error("{path} holds no {what} in PEM")]
    NotPem {
        /// The file that does not hold the expected PEM content.
        path: PathBuf,
        /// The PEM content that the file was expected to hold.
        what: &'static str,
    },
    /// A certificate has expired.
    #[error("the certificate {path} expired at {until}")]
    Expired {
        /// The file of the expired certificate.
        path: PathBuf,
        /// The time at which the certificate expired.
        until: String,
    },
    /// A certificate is not valid yet.
    #[error("the certificate {path} is valid from {from}")]
    NotYetValid {
        /// The file of the certificate that is not valid yet.
        path: PathBuf,
        /// The start of the certificate's validity.
        from: String,
    },
    /// Key and certificate are not a pair.
    #[error("the key {key} does not belong to the certificate {cert}")]
    WrongKey {
        /// The file of the certificate that does not match the key.
        cert: PathBuf,
        /// The file of the private key that does not match the certificate.
        key: PathBuf,
    },
    /// Another authority signed the certificate.
    #[error("the certificate {cert} was not signed by the authority {authority}: {reason}")]
    WrongAuthority {
        /// The file of the certificate that another authority signed.
        cert: PathBuf,
        /// The file of the expected authority's certificate.
        authority: PathBuf,
        /// The error from verifying the certificate against the authority.
        reason: String,
    },
    /// The certificate has the wrong subject.
    #[error("the certificate {path} is not for {wanted} (it says {found})")]
    WrongSubject {
        /// The file of the certificate that has the wrong subject.
        path: PathBuf,
        /// The subject that the certificate was expected to have.
        wanted: &'static str,
        /// The subject that the certificate actually has.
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
}
