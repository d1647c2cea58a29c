//! Creates certificate authorities and certificates, in memory.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _, SanType,
    date_time_ymd,
};
use ultrakv_actors::UnixMs;
use x509_parser::pem::Pem;

use super::{CertsError, ClusterName, Subject};

/// How long a node's certificate is valid: two years.
pub const NODE_DAYS_DEFAULT: u32 = 730;

pub(super) const DAY_SECONDS: u64 = 86_400;
const AUTHORITY_DAYS: u32 = 3650;
/// Certificates are valid from a little before they were made, since clocks of nodes differ.
const CLOCK_SKEW_SECONDS: u64 = 3600;

/// A certificate and its key, as PEM.
pub struct Issued {
    /// The issued certificate, as PEM.
    pub cert_pem: String,
    /// The issued certificate's private key, as PEM.
    pub key_pem: String,
}

/// A cluster's certificate authority.
pub struct Authority {
    cluster: ClusterName,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a new authority, and returns it with its certificate and key.
    pub fn create(cluster: ClusterName, now: UnixMs) -> Result<(Self, Issued), CertsError> {
        let key = generate_key()?;
        let key_pem = key.serialize_pem();
        let authority = Self::restore(cluster, key)?;
        let cert_pem = authority.certify(now)?;
        Ok((authority, Issued { cert_pem, key_pem }))
    }

    /// Signs a certificate for the authority's own key, as PEM. Name and key never change, so each of these certificates
    /// verifies everything that the authority has signed.
    pub(super) fn certify(&self, now: UnixMs) -> Result<String, CertsError> {
        let mut params = authority_params(&self.cluster)?;
        set_validity(&mut params, now, AUTHORITY_DAYS);
        let cert = params
            .self_signed(self.issuer.key())
            .map_err(crypto_error)?;
        Ok(cert.pem())
    }

    /// The authority of a cluster, with a key that was checked against its certificate.
    pub(super) fn restore(cluster: ClusterName, key: KeyPair) -> Result<Self, CertsError> {
        let issuer = Issuer::new(authority_params(&cluster)?, key);
        Ok(Self { cluster, issuer })
    }

    /// The cluster that the authority signs certificates for.
    #[must_use]
    pub fn cluster(&self) -> &ClusterName {
        &self.cluster
    }

    /// Whether a PEM file of authorities has one with this authority's key.
    #[must_use]
    pub fn is_among(&self, authorities_pem: &str) -> bool {
        let own = self.issuer.key().subject_public_key_info();
        let is_own = |pem: Pem| pem.parse_x509().is_ok_and(|it| it.public_key().raw == own);
        Pem::iter_from_buffer(authorities_pem.as_bytes())
            .map_while(Result::ok)
            .any(is_own)
    }

    /// Generates a key and signs a certificate for it.
    pub fn issue(&self, subject: &Subject, days: u32, now: UnixMs) -> Result<Issued, CertsError> {
        self.issue_with_hosts(subject, &[], days, now)
    }

    /// As [`Self::issue`], for a certificate that a listener can also present to clients that dial these names or addresses.
    pub fn issue_with_hosts(
        &self,
        subject: &Subject,
        hosts: &[String],
        days: u32,
        now: UnixMs,
    ) -> Result<Issued, CertsError> {
        let key = generate_key()?;
        let mut params = params(subject, &self.cluster)?;
        let named = CertificateParams::new(hosts).map_err(crypto_error)?;
        params.subject_alt_names.extend(named.subject_alt_names);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(subject, Subject::Node(_)) {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, days);
        let cert = params.signed_by(&key, &self.issuer).map_err(crypto_error)?;
        Ok(Issued {
            cert_pem: cert.pem(),
            key_pem: key.serialize_pem(),
        })
    }
}

fn authority_params(cluster: &ClusterName) -> Result<CertificateParams, CertsError> {
    let mut params = params(&Subject::Authority, cluster)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(subject: &Subject, cluster: &ClusterName) -> Result<CertificateParams, CertsError> {
    let mut params = CertificateParams::default();
    let uri = subject.uri(cluster);
    params.distinguished_name = DistinguishedName::new();
    // The distinguished name is only for display. Only the URI is trusted.
    params
        .distinguished_name
        .push(DnType::OrganizationName, "UltraKV");
    let common_name = match subject {
        Subject::Authority => format!("authority of {cluster}"),
        Subject::Node(id) => format!("node {id}"),
        Subject::Client(name) => format!("client {name}"),
    };
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(crypto_error)?)];
    Ok(params)
}

fn set_validity(params: &mut CertificateParams, now: UnixMs, days: u32) {
    let epoch = date_time_ymd(1970, 1, 1);
    // A clock beyond the year 9000 is wrong, and the date arithmetic ends there.
    let now_seconds = now.seconds().min(200_000_000_000);
    let from = now_seconds.saturating_sub(CLOCK_SKEW_SECONDS);
    let days = u64::from(days.min(36_500));
    params.not_before = epoch + Duration::from_secs(from);
    params.not_after = epoch + Duration::from_secs(now_seconds + days * DAY_SECONDS);
}

fn crypto_error(error: impl std::fmt::Display) -> CertsError {
    CertsError::Crypto {
        reason: error.to_string(),
    }
}

/// rcgen's default is P-384, with which every handshake takes longer.
fn generate_key() -> Result<KeyPair, CertsError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(crypto_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_on_the_curve_p256() {
        let cluster = ClusterName::parse("test").unwrap();
        let (_, issued) = Authority::create(cluster, UnixMs(1 << 40)).unwrap();
        let key = KeyPair::from_pem(&issued.key_pem).unwrap();
        assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256);
    }
}
