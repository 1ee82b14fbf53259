//! A certificate authority of the cluster and the leaves it issues.

use super::PkiError;
use super::revocations::{Marker, serial_number};
use coracle_apimachinery::clock;
use coracle_common::pem;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, SerialNumber,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

/// Lifetime of an authority: ten years.
pub const AUTHORITY_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 60 * 60);
/// Lifetime of a leaf: one year.
pub const LEAF_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Nothing is issued for later use, so a later `notBefore` would protect nothing. It would lock out clients whose clock is behind,
/// and all clients after the issuer's clock was ahead.
pub(crate) const NOT_BEFORE: SystemTime = SystemTime::UNIX_EPOCH;

/// What a leaf is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Server,
    Client,
}

/// A leaf to be issued.
#[derive(Clone, Debug)]
pub struct LeafRequest<'a> {
    /// CN; the user name of a client.
    pub common_name: &'a str,
    /// O; the group of a client.
    pub organization: Option<&'a str>,
    /// DNS names and IP addresses.
    pub names: &'a [String],
    pub usage: Usage,
}

/// A fresh key and its certificate.
pub struct Leaf {
    pub certificate: CertificateDer<'static>,
    pub certificate_pem: String,
    key: KeyPair,
    pub not_after: SystemTime,
}

impl Leaf {
    /// The private key as PKCS#8 PEM.
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// The private key as rustls takes it.
    pub fn key_der(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key.serialize_der()))
    }
}

/// A certificate authority with its key.
pub struct Authority {
    common_name: String,
    certificate_pem: String,
    /// Never empty; see [`Authority::chain`].
    chain: Vec<CertificateDer<'static>>,
    issuer: Issuer<'static, KeyPair>,
    not_before: SystemTime,
    not_after: SystemTime,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").field("not_after", &self.not_after).finish_non_exhaustive()
    }
}

fn random_serial(marker: Option<Marker>) -> Result<SerialNumber, PkiError> {
    serial_number(marker).map(SerialNumber::from)
}

impl Authority {
    /// A new self-signed authority, valid until ten years after `now`.
    pub fn create(common_name: &str, now: SystemTime) -> Result<Authority, PkiError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let params = authority_params(common_name, now + AUTHORITY_LIFETIME)?;
        let certificate_pem = params.self_signed(&key)?.pem();
        Authority::from_pem(&certificate_pem, &key.serialize_pem())
    }

    /// A certificate for the key of another authority, by this one: whoever trusts this authority alone believes with it what the
    /// other one signs.
    pub fn vouch_for(&self, other: &Authority) -> Result<CertificateDer<'static>, PkiError> {
        let mut params = authority_params(&other.common_name, other.not_after.min(self.not_after))?;
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(other.issuer.key(), &self.issuer)?.der().clone())
    }

    /// An authority from its stored PEM forms.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Authority, PkiError> {
        let chain: Vec<CertificateDer<'static>> = pem::blocks(certificate_pem).map(|block| block.der.into()).collect();
        let certificate = chain.first().ok_or(PkiError::BadAuthority)?.clone();
        let issuer = Issuer::from_ca_cert_der(&certificate, KeyPair::from_pem(key_pem)?)?;
        let (not_before, not_after) = validity(&certificate).ok_or(PkiError::BadAuthority)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).map_err(|_| PkiError::BadAuthority)?;
        let common_name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let common_name = common_name.ok_or(PkiError::BadAuthority)?.to_owned();
        Ok(Authority {
            common_name,
            certificate_pem: pem::encode(pem::CERTIFICATE, &certificate),
            chain,
            issuer,
            not_before,
            not_after,
        })
    }

    /// CN; no two authorities of a cluster have the same.
    pub fn common_name(&self) -> &str {
        &self.common_name
    }

    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.chain[0]
    }

    /// Its certificate, then those that were supplied with it.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// PEM of [`Authority::chain`]. OpenSSL accepts only chains that end at a self-signed certificate.
    pub fn chain_pem(&self) -> String {
        self.chain.iter().map(|der| pem::encode(pem::CERTIFICATE, der)).collect()
    }

    /// The private key as PKCS#8 PEM.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    pub(super) fn key(&self) -> &KeyPair {
        self.issuer.key()
    }

    pub fn not_before(&self) -> SystemTime {
        self.not_before
    }

    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// A fresh key with a certificate for a year from `now`, never beyond this authority's own end.
    pub fn issue(&self, request: &LeafRequest<'_>, now: SystemTime) -> Result<Leaf, PkiError> {
        self.issue_marked(request, None, now)
    }

    /// [`Authority::issue`] for a key that stays in this process, beside that of the authority. While the time is only a lower
    /// bound, the certificate lasts as long as the authority, since a year from `now` may have passed by other clocks.
    pub fn issue_own(
        &self,
        request: &LeafRequest<'_>,
        marker: Option<Marker>,
        now: SystemTime,
    ) -> Result<Leaf, PkiError> {
        self.issue_marked(request, marker, if clock::is_behind() { self.not_after } else { now })
    }

    /// [`Authority::issue`] for a node, whose name may have been revoked before.
    pub fn issue_marked(
        &self,
        request: &LeafRequest<'_>,
        marker: Option<Marker>,
        now: SystemTime,
    ) -> Result<Leaf, PkiError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let not_after = (now + LEAF_LIFETIME).min(self.not_after);
        let mut params = CertificateParams::default();
        params.not_before = NOT_BEFORE.into();
        params.not_after = not_after.into();
        params.serial_number = Some(random_serial(marker)?);
        params.use_authority_key_identifier_extension = true;
        params.distinguished_name = DistinguishedName::new();
        if let Some(organization) = request.organization {
            params.distinguished_name.push(DnType::OrganizationName, organization);
        }
        params.distinguished_name.push(DnType::CommonName, request.common_name);
        for name in request.names {
            params.subject_alt_names.push(match name.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(name.as_str().try_into().map_err(|_| PkiError::BadName(name.clone()))?),
            });
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![match request.usage {
            Usage::Server => ExtendedKeyUsagePurpose::ServerAuth,
            Usage::Client => ExtendedKeyUsagePurpose::ClientAuth,
        }];
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(Leaf { certificate_pem: certificate.pem(), certificate: certificate.der().clone(), key, not_after })
    }
}

fn authority_params(common_name: &str, until: SystemTime) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::default();
    params.not_before = NOT_BEFORE.into();
    params.not_after = until.into();
    params.serial_number = Some(random_serial(None)?);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    Ok(params)
}

fn from_unix(seconds: i64) -> SystemTime {
    match u64::try_from(seconds) {
        Ok(seconds) => SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
        Err(_) => SystemTime::UNIX_EPOCH,
    }
}

/// `notBefore` and `notAfter` of a certificate.
pub fn validity(certificate: &CertificateDer<'_>) -> Option<(SystemTime, SystemTime)> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let validity = parsed.validity();
    Some((from_unix(validity.not_before.timestamp()), from_unix(validity.not_after.timestamp())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    #[test]
    fn a_leaf_carries_names_and_a_year_inside_its_authoritys_life() {
        let now = SystemTime::now();
        let authority = Authority::create("test-ca", now).unwrap();
        let again = Authority::from_pem(authority.certificate_pem(), &authority.key_pem()).unwrap();
        let names = ["kubernetes.default".to_owned(), "10.43.0.1".to_owned()];
        let request = LeafRequest {
            common_name: "system:admin",
            organization: Some("system:masters"),
            names: &names,
            usage: Usage::Server,
        };
        let leaf = again.issue(&request, now).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(&leaf.certificate).unwrap();
        let subject = parsed.subject();
        assert_eq!(subject.iter_common_name().next().unwrap().as_str().unwrap(), "system:admin");
        assert_eq!(subject.iter_organization().next().unwrap().as_str().unwrap(), "system:masters");
        let san = parsed.subject_alternative_name().unwrap().unwrap();
        assert_eq!(san.value.general_names.len(), 2);
        let (not_before, not_after) = validity(&leaf.certificate).unwrap();
        assert_eq!([not_before, again.not_before()], [SystemTime::UNIX_EPOCH; 2]);
        assert!(not_after > now + 364 * DAY && not_after < now + 366 * DAY);
        let late = again.issue(&request, now + AUTHORITY_LIFETIME - 10 * DAY).unwrap();
        assert!(late.not_after <= again.not_after());
    }
}
