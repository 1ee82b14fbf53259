//! Verifies server certificates as Go's `crypto/x509` does.
//!
//! webpki builds the chain and checks signatures, path lengths and name constraints. The rules in which it differs from Go are
//! here: a certificate may be its own root or claim to be a CA, roots expire and must be CAs, `anyExtendedKeyUsage` counts, and
//! a wildcard may stand before a single label.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use coracle_apimachinery::clock;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName, SignatureVerificationAlgorithm, UnixTime,
};
use rustls::{CertificateError, DigitallySignedStruct, OtherError, SignatureScheme};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;
use x509_parser::x509::X509Version;

use super::roots::SystemStore;
use super::{Trust, UNSUPPORTED};

/// How much of a certificate's names an error shows, in characters.
const MAX_SHOWN_NAMES: usize = 300;

/// Why a certificate is not accepted.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("x509: malformed certificate")]
    Malformed,
    #[error("x509: certificate has expired or is not yet valid: current time {now} is {relation} {limit}")]
    Validity { now: jiff::Timestamp, relation: &'static str, limit: jiff::Timestamp },
    #[error("x509: certificate is valid for {names}, not {wanted}")]
    OtherNames { names: String, wanted: String },
    #[error("x509: cannot validate certificate for {0} because it doesn't contain any IP SANs")]
    NoAddresses(String),
    #[error("x509: certificate has no DNS SANs to match {0}; the legacy Common Name field is not used")]
    NoNames(String),
    #[error("x509: certificate has none of the subject alternative names {0}")]
    NoListedName(String),
    #[error("x509: certificate specifies an incompatible key usage")]
    Usage,
    #[error("x509: certificate signed by unknown authority")]
    UnknownAuthority,
    #[error(
        "x509: certificate signed by unknown authority, and this machine has no CA certificates: install the package \
         ca-certificates, or set SSL_CERT_FILE or SSL_CERT_DIR"
    )]
    NoSystemRoots,
    #[error("x509: certificate is signed by a trusted certificate that is not authorized to sign others")]
    NotAnAuthority,
    #[error("x509: certificate signed by unknown authority or with an unsupported algorithm: SHA-1, {UNSUPPORTED}")]
    Signature,
    #[error("x509: invalid certificate chain: {0}")]
    Chain(webpki::Error),
}

#[derive(Debug)]
pub(super) struct Verifier {
    trust: Trust,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
    /// Selects the extended key usage.
    pub(super) is_for_clients: bool,
    pub(super) store: SystemStore,
    /// DNS names and URIs that replace the server's name, unless there are none.
    pub(super) names: Vec<String>,
    /// Unset while the machine has none, so that installing them needs no restart.
    system: OnceLock<Vec<CertificateDer<'static>>>,
}

impl Verifier {
    pub(super) fn new(trust: Trust, algorithms: WebPkiSupportedAlgorithms) -> Self {
        let store = SystemStore::new(|name| std::env::var_os(name));
        Self { trust, algorithms, is_for_clients: false, store, names: Vec::new(), system: OnceLock::new() }
    }

    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let (Trust::Only(configured) | Trust::SystemAnd(configured)) = &self.trust else { return Ok(()) };
        let parsed = parse(leaf)?;
        check_validity_and_usage(&parsed, now, self.is_for_clients)?;
        if self.names.is_empty() {
            check_name(&parsed, name)?;
        } else {
            check_listed_names(&parsed, &self.names)?;
        }
        let chain = |roots| self.check_chain(leaf, &parsed, intermediates, roots, now);
        match chain(configured) {
            Err(rejection) if matches!(self.trust, Trust::SystemAnd(_)) => match self.system_roots() {
                Some(system) => chain(system).map_err(|second| match rejection {
                    Rejection::UnknownAuthority => second,
                    specific => specific,
                }),
                None if matches!(rejection, Rejection::UnknownAuthority) => Err(Rejection::NoSystemRoots),
                None => Err(rejection),
            },
            result => result,
        }
    }

    pub(super) fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let (Trust::Only(roots) | Trust::SystemAnd(roots)) = &self.trust else { return Ok(()) };
        let parsed = parse(leaf)?;
        check_validity_and_usage(&parsed, now, self.is_for_clients)?;
        self.check_chain(leaf, &parsed, intermediates, roots, now)
    }

    fn system_roots(&self) -> Option<&Vec<CertificateDer<'static>>> {
        self.system.get().or_else(|| {
            let roots = self.store.read();
            (!roots.is_empty()).then(|| self.system.get_or_init(|| roots))
        })
    }

    fn check_chain(
        &self,
        leaf: &CertificateDer<'_>,
        parsed: &X509Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
        roots: &[CertificateDer<'static>],
        now: UnixTime,
    ) -> Result<(), Rejection> {
        if roots.iter().any(|root| root.as_ref() == leaf.as_ref()) {
            return Ok(());
        }
        let anchored = roots.iter().filter_map(|root| Some((root, webpki::anchor_from_trusted_cert(root).ok()?)));
        let (roots, anchors): (Vec<_>, Vec<_>) = anchored.unzip();
        let rejection = Cell::new(None);
        let check_path = |path: &VerifiedPath<'_>| {
            let mut issuers = path.intermediate_certificates();
            let checked = issuers
                .try_for_each(|issuer| check_validity_and_usage(&parse(&issuer.der())?, now, self.is_for_clients));
            let checked = checked.and_then(|()| {
                // A renewed root has the subject and key of the expired one beside it.
                let same = roots.iter().zip(&anchors).filter(|(_, anchor)| *anchor == path.anchor());
                let results = same.map(|(root, _)| check_root(root, now, self.is_for_clients));
                results.reduce(Result::or).unwrap_or(Err(Rejection::UnknownAuthority))
            });
            checked.map_err(|why| {
                rejection.set(Some(why));
                webpki::Error::UnknownIssuer
            })
        };
        let stand_in = stand_in(leaf, parsed)?;
        let changed = parse(&stand_in)?;
        let (signed, replaced) = (parsed.tbs_certificate.as_ref(), changed.tbs_certificate.as_ref());
        let algorithms: Vec<_> =
            self.algorithms.all.iter().map(|&inner| AsSigned { inner, replaced, signed }).collect();
        let algorithms: Vec<_> = algorithms.iter().map(|one| one as &dyn SignatureVerificationAlgorithm).collect();
        let stand_in = EndEntityCert::try_from(&stand_in).map_err(Rejection::Chain)?;
        match stand_in.verify_for_usage(&algorithms, &anchors, intermediates, now, AnyUsage, None, Some(&check_path)) {
            Ok(_) => Ok(()),
            Err(error) => Err(rejection.take().unwrap_or_else(|| error.into())),
        }
    }

    fn is_unauthenticated(&self) -> bool {
        matches!(self.trust, Trust::Anybody)
    }
}

impl From<webpki::Error> for Rejection {
    fn from(error: webpki::Error) -> Self {
        match error {
            webpki::Error::UnknownIssuer => Self::UnknownAuthority,
            webpki::Error::CertExpired { time, not_after } => validity(seconds(time), "after", seconds(not_after)),
            webpki::Error::CertNotValidYet { time, not_before } => {
                validity(seconds(time), "before", seconds(not_before))
            }
            webpki::Error::InvalidSignatureForPublicKey
            | webpki::Error::UnsupportedSignatureAlgorithmContext(_)
            | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Self::Signature,
            other => Self::Chain(other),
        }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        _system_time: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chain = intermediates.iter().chain([leaf]).filter_map(|der| parse(der).ok());
        let not_before = chain.map(|certificate| certificate.validity().not_before.timestamp()).max();
        let not_before = not_before.and_then(|second| jiff::Timestamp::from_second(second).ok()).unwrap_or_default();
        let now = super::time::unix_time(clock::for_certificate(not_before));
        match self.verify(leaf, intermediates, name, now) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(rejection) => Err(CertificateError::Other(OtherError(Arc::new(rejection))).into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // Possession of a key that is not trusted proves nothing, and webpki cannot read every certificate that Go can.
        if self.is_unauthenticated() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if self.is_unauthenticated() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = self.algorithms.supported_schemes();
        schemes.extend(self.is_unauthenticated().then_some(SignatureScheme::ECDSA_NISTP521_SHA512));
        schemes
    }
}

/// Leaves extended key usages to [`check_validity_and_usage`].
struct AnyUsage;

impl ExtendedKeyUsageValidator for AnyUsage {
    fn validate(&self, _: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        Ok(())
    }
}

/// Verifies the signature of a certificate from [`stand_in`] over the bytes that the peer sent.
#[derive(Debug)]
struct AsSigned<'a> {
    inner: &'static dyn SignatureVerificationAlgorithm,
    replaced: &'a [u8],
    signed: &'a [u8],
}

impl SignatureVerificationAlgorithm for AsSigned<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.inner.verify_signature(key, if message == self.replaced { self.signed } else { message }, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.signature_alg_id()
    }
}

/// A copy that webpki reads. `openssl x509 -req` writes version 1, which equals version 3 without extensions.
pub(super) fn stand_in(der: &[u8], parsed: &X509Certificate<'_>) -> Result<CertificateDer<'static>, Rejection> {
    const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
    if parsed.version() != X509Version::V1 {
        return Ok(without_ca_flag(der, parsed).into());
    }
    let sequence = |first: &[u8], rest: &[u8]| rustls::DistinguishedName::in_sequence(&[first, rest].concat());
    let signed = parsed.tbs_certificate.as_ref();
    let ([_, 0x81, _, fields @ ..] | [_, 0x82, _, _, fields @ ..]) = signed else { return Err(Rejection::Malformed) };
    let signature = der.get(offset_in(der, signed) + signed.len()..).ok_or(Rejection::Malformed)?;
    Ok(sequence(sequence(VERSION_3, fields).as_ref(), signature).as_ref().to_vec().into())
}

/// A copy with `CA:FALSE`. `openssl req -x509 -CA` marks what it issues as a CA, which webpki refuses for a server without a
/// way to opt out. The copy differs in this one byte, which only takes a right away.
fn without_ca_flag(der: &[u8], parsed: &X509Certificate<'_>) -> Vec<u8> {
    const FLAG_OFFSET: usize = 4;
    let mut copy = der.to_vec();
    for extension in parsed.extensions().iter().filter(|extension| extension.oid == OID_X509_EXT_BASIC_CONSTRAINTS) {
        // SEQUENCE { BOOLEAN TRUE, ... }
        if let [0x30, 0..0x80, 0x01, 0x01, 0xff, ..] = extension.value
            && let Some(flag) = copy.get_mut(offset_in(der, extension.value) + FLAG_OFFSET)
        {
            *flag = 0;
        }
    }
    copy
}

/// Where `part` begins; the length of `whole` if it is not a slice of it.
fn offset_in(whole: &[u8], part: &[u8]) -> usize {
    part.as_ptr().addr().wrapping_sub(whole.as_ptr().addr()).min(whole.len())
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Rejection> {
    x509_parser::parse_x509_certificate(der).map(|(_, parsed)| parsed).map_err(|_| Rejection::Malformed)
}

fn seconds(time: UnixTime) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

fn validity(now: i64, relation: &'static str, limit: i64) -> Rejection {
    let time = |second| jiff::Timestamp::from_second(second).unwrap_or(jiff::Timestamp::MAX);
    Rejection::Validity { now: time(now), relation, limit: time(limit) }
}

/// What holds for every certificate of a chain.
fn check_validity_and_usage(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
    for_clients: bool,
) -> Result<(), Rejection> {
    let (now, period) = (seconds(now), certificate.validity());
    if now < period.not_before.timestamp() {
        return Err(validity(now, "before", period.not_before.timestamp()));
    }
    if now > period.not_after.timestamp() {
        return Err(validity(now, "after", period.not_after.timestamp()));
    }
    match certificate.extended_key_usage().map_err(|_| Rejection::Malformed)? {
        None => Ok(()),
        Some(usage)
            if usage.value.any || if for_clients { usage.value.client_auth } else { usage.value.server_auth } =>
        {
            Ok(())
        }
        Some(_) => Err(Rejection::Usage),
    }
}

/// Trusting one server's own certificate must not let that server issue certificates for others.
fn check_root(root: &[u8], now: UnixTime, for_clients: bool) -> Result<(), Rejection> {
    let root = parse(root)?;
    let may_sign = root.key_usage().map_err(|_| Rejection::Malformed)?.is_none_or(|usage| usage.value.key_cert_sign());
    if !may_sign || (root.version() == X509Version::V3 && !root.is_ca()) {
        return Err(Rejection::NotAnAuthority);
    }
    check_validity_and_usage(&root, now, for_clients)
}

fn check_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> Result<(), Rejection> {
    let alternatives = certificate.subject_alternative_name().map_err(|_| Rejection::Malformed)?;
    let is_address = matches!(name, ServerName::IpAddress(_));
    let wanted = name.to_str();
    let wanted = wanted.parse::<IpAddr>().map_or_else(|_| wanted.to_string(), |ip| ip.to_canonical().to_string());
    let names = alternatives.iter().flat_map(|extension| &extension.value.general_names);
    let names: Vec<String> = names
        .filter_map(|alternative| match alternative {
            GeneralName::DNSName(text) if !is_address => Some((*text).to_owned()),
            GeneralName::IPAddress(bytes) if is_address => address(bytes).map(|ip| ip.to_canonical().to_string()),
            _ => None,
        })
        .collect();
    if names.iter().any(|pattern| covers(pattern, &wanted)) {
        return Ok(());
    }
    Err(match (names.is_empty(), is_address) {
        (true, true) => Rejection::NoAddresses(wanted),
        (true, false) => Rejection::NoNames(wanted),
        (false, _) => {
            let names = names.join(", ").chars().filter(|letter| !letter.is_control()).take(MAX_SHOWN_NAMES).collect();
            Rejection::OtherNames { names, wanted }
        }
    })
}

fn check_listed_names(certificate: &X509Certificate<'_>, listed: &[String]) -> Result<(), Rejection> {
    let alternatives = certificate.subject_alternative_name().map_err(|_| Rejection::Malformed)?;
    let mut names = alternatives.iter().flat_map(|extension| &extension.value.general_names);
    let found = names.any(|name| match name {
        GeneralName::DNSName(pattern) => listed.iter().any(|wanted| !wanted.contains(':') && covers(pattern, wanted)),
        GeneralName::URI(uri) => listed.iter().any(|wanted| wanted.contains(':') && wanted == uri),
        _ => false,
    });
    if found { Ok(()) } else { Err(Rejection::NoListedName(listed.join(", "))) }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// A wildcard stands for exactly the first label.
fn covers(pattern: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    match pattern.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
        None => pattern.eq_ignore_ascii_case(host),
    }
}
