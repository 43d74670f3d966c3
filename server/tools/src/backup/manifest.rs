//! The manifest of a backup: users, cluster settings and search indexes. It is JSON in the first auxiliary field of the
//! RDB file, which Redis skips.

use super::client::ClusterClient;
use crate::import::files::{MANIFEST_BYTES_MAX, MANIFEST_FIELD, manifest_of};
use crate::indexes::{self, Index, Indexes};
use crate::{ExitError, failed};
use larder_base::clock;
use larder_base::text::Text;
use larder_commands::cluster::larder::Status;
use larder_config::{Change, Kind, SETTINGS, Setting};
use larder_rdb::file_writer::FileWriter;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Read};

/// Incremented when an older version would restore a backup incorrectly.
const FORMAT: u32 = 2;
/// The user `default` that has never been changed. It is left out, so that a restore does not remove a cluster's
/// password.
const UNCHANGED_DEFAULT: (&[u8], &[u8]) = (b"default", b"on nopass sanitize-payload ~* &* +@all");

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    format: u32,
    /// The version of Larder that wrote the backup, and the backup's start time.
    version: String,
    created_ms: u64,
    /// The rules of each user, as ACL LIST shows them.
    pub users: BTreeMap<Text, Text>,
    /// The cluster-wide settings that differ from their defaults.
    pub settings: BTreeMap<String, String>,
    /// Whether an operator had run `larder keys spread`.
    pub keys_stay_spread: bool,
    #[serde(rename = "keys_together")]
    pub keys_merged: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub indexes: Vec<Index>,
}

/// The names of the users that a restore has changed or kept, escaped.
#[derive(Debug, Default)]
pub struct RestoredUsers {
    /// Users that existed with other rules or passwords.
    pub replaced: Vec<String>,
    /// Existing users that the backup does not have.
    pub kept: Vec<String>,
}

fn is_cluster_wide(setting: &Setting) -> bool {
    setting.change == Change::Shared
}

impl Manifest {
    /// Reads the manifest from the cluster that reported `status`.
    pub async fn of_cluster(client: &mut ClusterClient, status: &Status) -> Result<Self, ExitError> {
        let mut settings = BTreeMap::new();
        for setting in SETTINGS.iter().filter(|setting| is_cluster_wide(setting)) {
            // CONFIG GET shows a derived default, such as a policy, as if it had been chosen.
            let value = match setting.default.is_empty() && matches!(setting.kind, Kind::OneOf(_) | Kind::YesNo) {
                true => status.settings.values.get(setting.name).cloned().unwrap_or_default(),
                false => client.setting(setting.name).await?,
            };
            if value != setting.default {
                settings.insert(setting.name.to_owned(), value);
            }
        }
        let Indexes { all: indexes, unlisted, .. } = indexes::list(client).await?;
        match unlisted {
            Some(reason) if status.indexes.is_empty() => {
                crate::report_warning(format!("any search indexes are left out: {reason}"))
            }
            Some(reason) => return Err(failed(format!("the search indexes cannot be read: {reason}"))),
            None => {}
        }
        Ok(Self {
            format: FORMAT,
            indexes,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            created_ms: clock::unix_ms(),
            users: users(client).await?,
            settings,
            keys_stay_spread: status.stay_spread,
            keys_merged: status.merged,
        })
    }

    /// Must be the first thing that is written to `file`.
    pub fn write(&self, file: &mut FileWriter) -> io::Result<()> {
        let json = serde_json::to_vec(self)?;
        if json.len() as u64 > MANIFEST_BYTES_MAX {
            return Err(io::Error::other("the users and the definitions of search indexes are too large together"));
        }
        file.aux_field(MANIFEST_FIELD, &json)
    }

    /// The numbers of users, settings and search indexes, for the end of a summary.
    pub fn counts(&self) -> String {
        let counts = format!("users: {}, settings: {}", self.users.len(), self.settings.len());
        if self.indexes.is_empty() { counts } else { format!("{counts}, search indexes: {}", self.indexes.len()) }
    }

    pub fn indexes(&self) -> Indexes {
        Indexes { all: self.indexes.clone(), ..Indexes::default() }
    }

    /// Reads the manifest from the beginning of an RDB file. `None` if the file is not a backup.
    pub fn read(file: impl Read) -> Result<Option<Self>, String> {
        let Some(json) = manifest_of(file).map_err(|error| error.to_string())? else { return Ok(None) };
        let manifest: Self = serde_json::from_slice(&json).map_err(|error| format!("it is damaged: {error}"))?;
        let is_known = |name: &String| SETTINGS.iter().any(|setting| setting.name == name && is_cluster_wide(setting));
        if !(1..=FORMAT).contains(&manifest.format) || !manifest.settings.keys().all(is_known) {
            let version = manifest.version.escape_debug();
            return Err(format!("it was written by Larder {version}, and needs that version or a later one"));
        }
        Ok(Some(manifest))
    }

    pub async fn restore_settings(&self, client: &mut ClusterClient) -> Result<(), ExitError> {
        for (name, value) in &self.settings {
            client.call(&[b"CONFIG", b"SET", name.as_bytes(), value.as_bytes()]).await?;
        }
        if self.keys_stay_spread {
            client.call(&[b"LARDER", b"KEYS", b"SPREAD"]).await?;
        }
        Ok(())
    }

    /// Describes each value other than a default that a restore replaces in the cluster that reported `status`.
    pub fn replaced_settings(&self, status: &Status) -> impl Iterator<Item = String> {
        self.settings.iter().filter_map(|(name, value)| {
            let before = status.settings.values.get(name)?;
            let is_replaced = before != value && before != larder_config::default_of(name);
            is_replaced.then(|| format!("{name} was {before:?}, and now has the value of the backup: {value:?}"))
        })
    }

    /// Removes from the manifest the users that the cluster already has, always including `default`. Returns the
    /// escaped names of those whose rules differ.
    pub async fn drop_existing_users(&mut self, client: &mut ClusterClient) -> Result<Vec<String>, ExitError> {
        let mut existing = if self.users.is_empty() { BTreeMap::new() } else { users(client).await? };
        existing.entry(Text(UNCHANGED_DEFAULT.0.into())).or_insert_with(|| Text(UNCHANGED_DEFAULT.1.into()));
        existing.retain(|name, rules| self.users.remove(name).is_some_and(|saved| saved != *rules));
        Ok(existing.keys().map(|name| name.0.escape_ascii().to_string()).collect())
    }

    /// The last step of a restore. The connection's own user comes last of all, since it may lose its permissions.
    pub async fn restore_users(&self, client: &mut ClusterClient) -> Result<RestoredUsers, ExitError> {
        if self.users.is_empty() {
            return Ok(RestoredUsers::default());
        }
        let (existing, me) = (users(client).await?, own_user(client).await?);
        let shown = |name: &Text| name.0.escape_ascii().to_string();
        let kept = existing.keys().filter(|name| !self.users.contains_key(name)).map(shown).collect();
        let mut changed: Vec<_> = self.users.iter().filter(|(name, rules)| existing.get(name) != Some(rules)).collect();
        changed.sort_by_key(|(name, _)| name.0 == me);
        let mut replaced = Vec::new();
        for (name, rules) in changed {
            let mut command = vec![&b"ACL"[..], b"SETUSER", &name.0, b"reset"];
            command.extend(rules.0.split(|byte| *byte == b' ').filter(|rule| !rule.is_empty()));
            let reply = client.try_call(&command).await?;
            reply.map_err(|reason| failed(format!("user {}: {reason}", shown(name))))?;
            replaced.extend((existing.contains_key(name) || name.0 == UNCHANGED_DEFAULT.0).then(|| shown(name)));
        }
        Ok(RestoredUsers { replaced, kept })
    }
}

pub(super) async fn own_user(client: &mut ClusterClient) -> Result<Vec<u8>, ExitError> {
    Ok(client.call(&[b"ACL", b"WHOAMI"]).await?.as_bytes().map(|name| name.to_vec()).unwrap_or_default())
}

async fn users(client: &mut ClusterClient) -> Result<BTreeMap<Text, Text>, ExitError> {
    let list = client.call(&[b"ACL", b"LIST"]).await?;
    let mut users = BTreeMap::new();
    for line in list.as_slice().unwrap_or_default() {
        let mut words = line.as_bytes().map_or(&[][..], |line| line).splitn(3, |byte| *byte == b' ');
        let (Some(b"user"), Some(name), Some(rules)) = (words.next(), words.next(), words.next()) else {
            return Err(failed("ACL LIST: a line describes no user"));
        };
        if (name, rules) != UNCHANGED_DEFAULT {
            users.insert(Text(name.to_vec()), Text(rules.to_vec()));
        }
    }
    Ok(users)
}
