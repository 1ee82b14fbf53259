//! The part of `coracle status` that reads the expiry of certificates.

use std::time::SystemTime;

use coracle_auth::pki::authority;
use coracle_common::status::certificates::CertificateView;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

/// The view of the first certificate in a PEM text.
pub fn view_of_pem(name: &str, pem: &[u8], now: SystemTime) -> Option<CertificateView> {
    let der = CertificateDer::from_pem_slice(pem).ok()?;
    Some(CertificateView::new(name, authority::validity(&der)?.1, now))
}
