//! Loads the cluster secret from a file or the environment, and follows the files of `secrets-dir`.

use larder_commands::server::acl::user_lines;
use larder_config::{Rotation, SETTINGS, Secret, SettingName, Settings, decode_text, read_text, setting};
use larder_engine::acl::user::digest;
use larder_peer::{ClusterSecret, Password};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A secret that is shorter gets a warning.
const SHORT_BYTES: usize = 16;
/// How often the files of `secrets-dir` are read.
pub(super) const PERIOD: Duration = Duration::from_secs(1);

/// The secret that authenticates nodes to each other, and the previous one during rotation.
pub(super) fn from(settings: &Arc<Settings>) -> Result<ClusterSecret, String> {
    let now = if let Some(directory) = settings.text(setting!("secrets-dir")) {
        follow(settings, Path::new(&directory))?
    } else {
        let now = secret_from(settings, setting!("cluster-secret-file"), "LARDER_CLUSTER_SECRET")?;
        warn_if_short(&now);
        ClusterSecret::new(now)
    };
    let before = secret_from(settings, setting!("cluster-secret-before-file"), "LARDER_CLUSTER_SECRET_BEFORE")?;
    let password = settings.text(setting!("requirepass")).map(|password| digest(password.as_bytes()));
    // As for clients, a password in the line of `default` replaces `requirepass`.
    let digest = user_lines::default_password(settings).or(password);
    let password = Password { digest, is_limited: user_lines::limit_default(settings) };
    let before = Some(before.into_bytes()).filter(|before| !before.is_empty());
    Ok(now.or_before(before).or_password(password))
}

fn warn_if_short(secret: &str) {
    if (1..SHORT_BYTES).contains(&secret.len()) {
        tracing::warn!(
            "the cluster secret is shorter than {SHORT_BYTES} bytes: an attacker who reaches the peer port or \
             records a handshake may guess it. `openssl rand -hex 32` makes a good one"
        );
    }
}

/// Loads the files that `directory` has now, and starts a thread that loads them again.
fn follow(settings: &Arc<Settings>, directory: &Path) -> Result<ClusterSecret, String> {
    let mut files = Vec::new();
    for (secret, setting) in [
        (Secret::Cluster, None),
        (Secret::HttpToken, Some(setting!("http-token"))),
        (Secret::SentinelPassword, Some(setting!("sentinel-password"))),
    ] {
        let mut file = SecretFile { secret, setting, path: directory.join(secret.name()), last: None };
        if setting.is_none() || file.path.is_symlink() || file.path.try_exists().unwrap_or(true) {
            file.load(settings)?;
            files.push(file);
        }
    }
    let (followed, settings) = (Arc::clone(settings), Arc::clone(settings));
    let reload = move || {
        loop {
            std::thread::sleep(PERIOD);
            for error in files.iter_mut().filter_map(|file| file.load(&followed).err()) {
                tracing::warn!(error, "the earlier secret stays in use");
            }
        }
    };
    std::thread::Builder::new().name("secrets".into()).spawn(reload).map_err(|error| error.to_string())?;
    let valid = move || Rotation::of(&settings).valid(Secret::Cluster).into_iter().map(|(value, _)| value).collect();
    Ok(ClusterSecret::changing(valid))
}

/// A file of `secrets-dir`.
struct SecretFile {
    secret: Secret,
    /// The setting that it replaces; the cluster secret has none.
    setting: Option<SettingName>,
    path: PathBuf,
    /// The result of the last read.
    last: Option<Result<String, String>>,
}

impl SecretFile {
    /// Puts the file's value in use. An invalid file changes nothing, and is reported once.
    fn load(&mut self, settings: &Settings) -> Result<(), String> {
        let read = read_secret("secrets-dir", &self.path);
        if self.last.replace(read.clone()).as_ref() == Some(&read) {
            return Ok(());
        }
        let text = read?;
        // Spaces belong to a password, as they do in a setting.
        let text = if self.setting.is_some() { text.trim_end_matches(['\r', '\n']) } else { text.trim() };
        let value = if self.setting.is_some() { Secret::digest(text.as_bytes()) } else { text.into() };
        let has_replaced = Rotation::of(settings).set(self.secret, &[value]);
        match self.setting {
            Some(setting) => settings.record_actual(setting, text),
            None => warn_if_short(text),
        }
        if has_replaced {
            tracing::info!("a new {} is in use", self.secret.name());
        }
        Ok(())
    }
}

/// The text of a file that the setting `name` leads to.
fn read_secret(name: &str, path: &Path) -> Result<String, String> {
    let text = read_text(path).map_err(|error| format!("{name} {}: {error}", path.display()))?;
    if text.trim().is_empty() { Err(format!("{name} {}: it is empty", path.display())) } else { Ok(text) }
}

/// A secret from a file, else from the environment. The same text means the same secret in both.
fn secret_from(settings: &Settings, file: SettingName, variable: &str) -> Result<String, String> {
    if let Some(path) = settings.text(file) {
        return Ok(read_secret(SETTINGS[file.index()].name, Path::new(&path))?.trim().to_owned());
    }
    let text = std::env::var_os(variable).unwrap_or_default();
    let text = decode_text(text.as_bytes()).map_err(|error| format!("{variable}: {error}"))?;
    Ok(text.trim().to_owned())
}
