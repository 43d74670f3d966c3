//! Loads the cluster secret from a file or the environment.

use larder_commands::server::acl::user_lines;
use larder_config::{SETTINGS, SettingName, Settings, decode_text, read_text, setting};
use larder_engine::acl::user::digest;
use larder_peer::ClusterSecret;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A secret that is shorter gets a warning.
const SHORT_BYTES: usize = 16;

/// The secret that authenticates nodes to each other, and the previous one during rotation.
pub(super) fn from(settings: &Settings) -> Result<ClusterSecret, String> {
    let now = secret_from(settings, setting!("cluster-secret-file"), "LARDER_CLUSTER_SECRET")?;
    let before = secret_from(settings, setting!("cluster-secret-before-file"), "LARDER_CLUSTER_SECRET_BEFORE")?;
    if (1..SHORT_BYTES).contains(&now.len()) {
        tracing::warn!(
            "the cluster secret is shorter than {SHORT_BYTES} bytes: an attacker who reaches the peer port or \
             records a handshake may guess it. `openssl rand -hex 32` makes a good one"
        );
    }
    let password = settings.text(setting!("requirepass")).map(|password| digest(password.as_bytes()));
    // As for clients, a password in the line of `default` replaces `requirepass`.
    let password = user_lines::default_password(settings).or(password);
    let before = Some(before.into_bytes()).filter(|before| !before.is_empty());
    Ok(ClusterSecret::new(now).or_before(before).or_password(password))
}

/// A secret from a file, else from the environment. The same text means the same secret in both.
fn secret_from(settings: &Settings, file: SettingName, variable: &str) -> Result<String, String> {
    if let Some(path) = settings.text(file) {
        let name = SETTINGS[file.index()].name;
        let text = read_text(Path::new(&path)).map_err(|error| format!("{name} {path}: {error}"))?;
        return match text.trim() {
            "" => Err(format!("{name} {path}: it is empty")),
            secret => Ok(secret.to_owned()),
        };
    }
    let text = std::env::var_os(variable).unwrap_or_default();
    let text = decode_text(text.as_bytes()).map_err(|error| format!("{variable}: {error}"))?;
    Ok(text.trim().to_owned())
}
