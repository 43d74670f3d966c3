//! Reloads the node's TLS certificates at run time, and warns before they expire.

use larder_base::clock;
use larder_cluster::Waiting;
use larder_config::{Rotation, Settings, setting};
use larder_frontend::net::Certificates;
use std::sync::Arc;
use std::time::Duration;

const DAY_MS: u64 = 86_400_000;
/// Days before a certificate's expiry at which warnings start.
const WARNING_DAYS: u64 = 30;
/// How often the certificate files are checked.
const RENEWAL_PERIOD: Duration = Duration::from_secs(10);

/// The node's certificates, if it has any, and the links to other nodes that use them.
#[derive(Clone)]
pub(super) struct CertificateFiles {
    pub loaded: Option<Arc<Certificates>>,
    pub settings: Arc<Settings>,
    pub links: Arc<Waiting>,
}

impl CertificateFiles {
    /// Reloads certificates whose files have changed, and warns once a day before they expire. Must also run while the
    /// node waits to join, since its peers may refuse an expired certificate.
    pub async fn watch(self) {
        let Some(certificates) = &self.loaded else { return };
        let period = if Rotation::is_on(&self.settings) { super::secret::PERIOD } else { RENEWAL_PERIOD };
        let mut warned_ms = 0;
        loop {
            let now = clock::unix_ms();
            if now > warned_ms + DAY_MS {
                for (file, _) in certificates.ends_ms().into_iter().filter(|(_, end_ms)| *end_ms < now) {
                    tracing::error!(%file, "a certificate has expired: replace it");
                    warned_ms = now;
                }
                let is_soon = |end_ms: u64| (now..now + WARNING_DAYS * DAY_MS).contains(&end_ms);
                for (file, end_ms) in certificates.ends_ms().into_iter().filter(|(_, end_ms)| is_soon(*end_ms)) {
                    tracing::warn!(%file, days = (end_ms - now) / DAY_MS, "a certificate expires soon: replace it");
                    warned_ms = now;
                }
            }
            tokio::time::sleep(period).await;
            self.refresh();
        }
    }

    /// Like [`Self::reload`], but only logs a failure.
    pub fn refresh(&self) {
        if let Err(error) = self.reload() {
            tracing::warn!(error, "the earlier certificates stay in use");
        }
    }

    /// Reloads the configured certificates if they have changed.
    pub fn reload(&self) -> Result<(), String> {
        let Some(certificates) = &self.loaded else {
            let is_wanted = self.settings.text(setting!("tls-cert-file")).is_some()
                || self.settings.get(setting!("tls-cluster")) != "no";
            return match is_wanted {
                true => Err("this node was started without a certificate: start it with tls-cert-file".to_owned()),
                false => Ok(()),
            };
        };
        if certificates.renew(&self.settings)? {
            tracing::info!("new certificates are in use");
        }
        // Also without a change: the links may not have existed at the last one.
        self.links.set_tls(certificates.peers());
        Ok(())
    }
}
