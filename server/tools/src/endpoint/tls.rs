//! TLS to a server that the user has named, and to the others that this one names.

use larder_client::{Tls, trusted_certificates};
use larder_follow::verification::Verifier;
use rustls::crypto::CryptoProvider;
use std::path::Path;
use std::sync::Arc;

pub use larder_follow::verification::HostCheck;

/// Trusts the certificates in `authorities`, or else those of the system. `own` has the paths of a client certificate
/// and its key.
///
/// # Errors
/// If a file is missing or invalid. The message names the file.
pub fn verified(
    provider: Arc<CryptoProvider>,
    authorities: Option<&Path>,
    own: Option<(&Path, &Path)>,
    host: HostCheck,
) -> Result<Tls, String> {
    let roots = Some(trusted_certificates(authorities).map_err(|error| error.to_string())?);
    let verifier = Verifier { roots, host, algorithms: provider.signature_verification_algorithms };
    Tls::with_verifier(provider, Arc::new(verifier), own).map_err(|error| error.to_string())
}
