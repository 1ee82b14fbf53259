//! When certificates end, and new ones.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_auth::pki::{PkiError, files};
use coracle_common::status::certificates::CertificateView;
use coracle_status::expiry::view_of_pem;

use super::Admin;
use crate::admin_kubeconfig;

/// How often certificates are compared with the clock, which may jump, or have gone on while the machine slept.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Every certificate of this server.
pub fn list(admin: &Admin) -> Vec<CertificateView> {
    let now = clock::now();
    let keys = admin.cluster.keyring.keys.current();
    let mut all = vec![
        CertificateView::new("server CA", keys.server_ca.not_after(), now),
        CertificateView::new("client CA", keys.client_ca.not_after(), now),
        CertificateView::new("request-header CA", keys.request_header_ca.not_after(), now),
        CertificateView::new("API server", admin.leaf.not_after(), now),
    ];
    all.extend(admin.cluster.peers.not_after().map(|end| CertificateView::new("to other servers", end, now)));
    for (path, _) in kubeconfigs(admin) {
        let name = format!("administrator in {}", path.display());
        all.extend(kubeconfig_certificate(&path).and_then(|pem| view_of_pem(&name, &pem, now)));
    }
    all
}

/// The certificates in the files of a server that does not run. The others are issued at each start.
pub fn stored(data_dir: &std::path::Path) -> Vec<CertificateView> {
    let (now, kubeconfig) = (SystemTime::now(), admin_kubeconfig(data_dir));
    let authorities = ["server", "client", "request-header"]
        .map(|name| (format!("{name} CA"), std::fs::read(data_dir.join(format!("server/tls/{name}-ca.crt"))).ok()));
    let admin = (format!("administrator in {}", kubeconfig.display()), kubeconfig_certificate(&kubeconfig));
    authorities.into_iter().chain([admin]).filter_map(|(name, pem)| view_of_pem(&name, &pem?, now)).collect()
}

/// PEM of the client certificate in a kubeconfig of ours.
pub fn kubeconfig_certificate(path: &std::path::Path) -> Option<Vec<u8>> {
    use base64::{Engine, engine::general_purpose::STANDARD};
    let text = std::fs::read_to_string(path).ok()?;
    let value = text.lines().find_map(|line| line.trim().strip_prefix("client-certificate-data:"))?;
    STANDARD.decode(value.trim()).ok()
}

/// Makes every leaf of this server anew; connections that are open keep the one they began with.
///
/// # Errors
/// One cannot be issued or written.
pub fn rotate(admin: &Admin) -> Result<(), PkiError> {
    admin.leaf.renew(clock::now())?;
    admin.cluster.peers.renew()?;
    let url = admin.settings.local_url();
    let _turn = crate::security::KUBECONFIG_WRITE.lock();
    for (path, mode) in kubeconfigs(admin) {
        let text = files::kubeconfig(
            &admin.cluster.keyring.keys.current(),
            &url,
            &admin.settings.kubeconfig_user(),
            clock::now(),
        )?;
        files::write_durably(&path, text.as_bytes(), mode)?;
    }
    admin.settings.share_kubeconfig()
}

/// The administrator's files, and their modes.
fn kubeconfigs(admin: &Admin) -> [(PathBuf, u32); 2] {
    let settings = &admin.settings;
    [(admin_kubeconfig(&settings.data_dir), 0o600), (settings.kubeconfig.clone(), settings.kubeconfig_mode)]
}

/// Keeps what this server serves and shows, and what its administrator holds, good.
pub async fn keep(admin: Admin) {
    let admin = Arc::new(admin);
    let mut steps = clock::steps();
    loop {
        let has_stepped = tokio::time::timeout(CHECK_INTERVAL, steps.next()).await.is_ok();
        let admin = admin.clone();
        // Files: a disk that hangs must not hold up a worker.
        let renew = move || {
            if has_stepped {
                admin.leaf.renew(clock::now())?;
                admin.cluster.peers.renew()?;
            }
            renew_due(&admin, clock::now())
        };
        if let Ok(Err(error)) = coracle_tasks::spawn_blocking(renew).await {
            tracing::error!(error = explain(&error), "failed to renew certificates; retrying");
        }
    }
}

/// Makes anew what is near its end, or by authorities that do not sign any more.
///
/// # Errors
/// One cannot be issued or written.
pub fn renew_due(admin: &Admin, now: SystemTime) -> Result<(), PkiError> {
    admin.leaf.renew_if_due(now)?;
    admin.cluster.peers.renew_if_due()?;
    let url = admin.settings.local_url();
    let _turn = crate::security::KUBECONFIG_WRITE.lock();
    for (path, mode) in kubeconfigs(admin) {
        files::renew_kubeconfig(
            &path,
            mode,
            &admin.cluster.keyring.keys.current(),
            &url,
            &admin.settings.kubeconfig_user(),
            now,
        )?;
    }
    admin.settings.share_kubeconfig()
}
