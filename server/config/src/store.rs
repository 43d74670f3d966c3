//! The current values of the settings.

use super::cluster_wide::{Values, cluster_wide};
use super::directives::{Rename, UserLine, check_users};
use super::file::{self, ConfigFileError};
use super::flags::{INPUT, PERSIST};
use super::key_events::Classes;
use super::live::{Live, PipelineOrder};
use super::memory_share;
use super::password_file;
use super::redis_file::{Directive, is_ignored};
use super::rotation::SecretValues;
use super::setting::{Change, Kind, Setting};
use super::sources::{Sources, row};
use super::table::{POLICIES, SETTINGS, SettingName, find};
use super::value;
use crate::setting;
use parking_lot::{Mutex, RwLock};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use thiserror::Error;

/// Why a setting was refused.
#[derive(Debug, Error, PartialEq, Eq, Clone)]
pub enum SetError {
    #[error("unknown setting '{0}'")]
    Unknown(String),
    /// An invalid value, with the reason in Redis's wording.
    #[error("{name}: {reason}")]
    Invalid {
        /// The name as given, which may be an alias.
        name: String,
        reason: String,
    },
}

/// Valid values for some rows of the table, in the order in which they were given.
#[derive(Debug, Default)]
pub struct ValidatedSettings(Vec<(usize, Option<String>)>);

impl ValidatedSettings {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has(&self, is_meant: impl Fn(&Setting) -> bool) -> bool {
        self.0.iter().any(|(index, _)| is_meant(&SETTINGS[*index]))
    }

    /// Removes the values of some settings and returns them.
    pub fn extract(&mut self, is_meant: impl Fn(&Setting) -> bool) -> Self {
        Self(self.0.extract_if(.., |(index, _)| is_meant(&SETTINGS[*index])).collect())
    }

    pub fn into_values(self) -> Values {
        self.0.into_iter().filter_map(|(index, value)| Some((SETTINGS[index].name.to_owned(), value?))).collect()
    }
}

/// All settings of a node.
#[derive(Debug)]
pub struct Settings {
    /// Values that were set explicitly, by row of the table.
    pub(super) values: RwLock<Vec<Option<String>>>,
    /// The values of the metadata group, by row. They take precedence.
    pub(super) cluster: RwLock<Vec<Option<String>>>,
    /// The cluster-wide settings that the next start would find in the file and flags.
    pub(super) configured: RwLock<Values>,
    /// The `requirepass` that the next start would find, once CONFIG REWRITE has replaced the file.
    rewritten_password: RwLock<Option<String>>,
    pub(super) is_limited_elsewhere: AtomicBool,
    /// Held while `live` is brought up to date, so that the last change wins.
    refreshing: Mutex<()>,
    flags: Vec<(String, String)>,
    live: Live,
    file: Option<PathBuf>,
    /// Actual values of start-time settings that were left open, see [`Settings::record_actual`]. REWRITE leaves them
    /// out.
    actual: RwLock<Vec<Option<String>>>,
    rewrite: Mutex<()>,
    /// Settings in the file and flags that have no effect here.
    left_out: Vec<String>,
    /// The file's `dir`, even if a flag wins over it.
    directory_in_file: Option<PathBuf>,
    users: Vec<UserLine>,
    renames: Vec<Rename>,
    has_redis_defaults: bool,
    pub(super) secret_values: SecretValues,
}

impl Default for Settings {
    fn default() -> Self {
        let settings = Self {
            values: RwLock::new(vec![None; SETTINGS.len()]),
            cluster: RwLock::new(vec![None; SETTINGS.len()]),
            configured: RwLock::default(),
            rewritten_password: RwLock::default(),
            is_limited_elsewhere: AtomicBool::new(false),
            refreshing: Mutex::new(()),
            flags: Vec::new(),
            live: Live::default(),
            file: None,
            actual: RwLock::new(vec![None; SETTINGS.len()]),
            rewrite: Mutex::new(()),
            left_out: Vec::new(),
            directory_in_file: None,
            users: Vec::new(),
            renames: Vec::new(),
            has_redis_defaults: false,
            secret_values: SecretValues::default(),
        };
        settings.refresh();
        settings
    }
}

impl Settings {
    /// Settings from `file`, if given, overridden by `flags`.
    pub fn load(file: Option<&Path>, flags: &[(String, String)]) -> Result<Self, ConfigFileError> {
        let mut settings = Self { file: file.map(Path::to_path_buf), flags: flags.to_vec(), ..Self::default() };
        let Sources { directives, flags, is_redis } = Sources::read(file, flags)?;
        (settings.left_out, settings.has_redis_defaults) = (directives.left_out, is_redis);
        (settings.users, settings.renames) = (directives.users, directives.renames);
        for Directive { name, text, place } in directives.list {
            if row(&name) == row("data-dir") {
                settings.directory_in_file = Some(PathBuf::from(&text));
            }
            // A flag wins, also over a value that would be refused.
            if !flags.iter().any(|(flag, _)| row(flag) == row(&name)) {
                let put = settings.put(&name, &text);
                put.map_err(|error| ConfigFileError::Value { place: Some(place), error })?;
            }
        }
        for (name, text) in &flags {
            let (name, text) = match find("save") {
                Some((_, save)) if name == PERSIST && settings.text(setting!("save")).is_none() => {
                    (save.name, save.default)
                }
                _ if name == PERSIST => continue,
                _ => (name.as_str(), text.as_str()),
            };
            if find(name).is_some_and(|(_, setting)| is_ignored(setting, text, &mut settings.left_out)) {
                continue;
            }
            settings.put(name, text).map_err(|error| ConfigFileError::Value { place: None, error })?;
        }
        check_users(&settings.users, settings.text(setting!("aclfile")).is_some())?;
        if let Some(password) = password_file::read(&settings)? {
            settings.values.get_mut()[setting!("requirepass").index()] = Some(password);
        }
        settings.close_plain_port();
        *settings.configured.get_mut() = cluster_wide(settings.values.get_mut());
        settings.refresh();
        Ok(settings)
    }

    /// The settings that a start with the same flags would find now.
    pub fn load_again(&self) -> Result<Self, ConfigFileError> {
        Self::load(self.file(), &self.flags)
    }

    pub fn has_flag(&self, name: &str) -> bool {
        self.flags.iter().any(|(flag, _)| flag == name)
    }

    /// As in Redis, `port 0` leaves only the TLS port open. It becomes the client port, from which the others follow.
    fn close_plain_port(&self) {
        if let Some(port) = self.sole_tls_port() {
            self.record_actual(setting!("port"), &port);
            self.record_actual(setting!("tls-port"), "0");
            if !self.is_given(setting!("tls-required")) {
                self.record_actual(setting!("tls-required"), "yes");
            }
        }
    }

    fn sole_tls_port(&self) -> Option<String> {
        let values = self.values.read();
        let [port, secure] = [setting!("port"), setting!("tls-port")].map(|name| values[name.index()].as_deref());
        secure.filter(|secure| *secure != "0" && port == Some("0")).map(str::to_owned)
    }

    /// Whether `port 0` with a `tls-port` asks that all clients use TLS, even those on this machine.
    pub fn is_tls_only(&self) -> bool {
        self.sole_tls_port().is_some() && self.get(setting!("tls-required")) == "yes"
    }

    /// Settings of a file that holds `text`.
    #[cfg(any(test, feature = "testing"))]
    pub fn from_text(text: &str) -> Result<Self, ConfigFileError> {
        let mut settings = Self::default();
        for Directive { name, text, place } in file::pairs(Path::new("text"), text)?.list {
            let put = settings.put(&name, &text);
            put.map_err(|error| ConfigFileError::Value { place: Some(place), error })?;
        }
        settings.refresh();
        Ok(settings)
    }

    /// The result of CONFIG REWRITE on a file that holds `text`.
    #[cfg(any(test, feature = "testing"))]
    pub fn to_text(&self, text: &str) -> Result<String, ConfigFileError> {
        file::updated(Path::new("text"), text, &self.given())
    }

    fn put(&mut self, name: &str, text: &str) -> Result<(), SetError> {
        let (index, canonical) = parse(name, text, true)?;
        self.values.get_mut()[index] = Some(SETTINGS[index].completed(None, canonical));
        Ok(())
    }

    pub fn live(&self) -> &Live {
        &self.live
    }

    /// The current value, as CONFIG GET shows it.
    pub fn get(&self, name: SettingName) -> String {
        self.at(name.index())
    }

    /// The value of the setting called `name`, if there is one.
    pub fn find(&self, name: &str) -> Option<String> {
        find(name).map(|(index, _)| self.at(index))
    }

    /// Whether it was set explicitly: by a flag, in the file or at run time.
    pub fn is_given(&self, name: SettingName) -> bool {
        self.is_given_at(name.index())
    }

    /// The same for row `index` of the table.
    pub fn is_given_at(&self, index: usize) -> bool {
        self.given_at(index).is_some()
    }

    fn given_at(&self, index: usize) -> Option<String> {
        let value = self.cluster.read()[index].clone().or_else(|| self.values.read()[index].clone());
        // No word stands for a derived default, so the metadata group resets such a setting with an empty value.
        value.filter(|value| !value.is_empty() || !matches!(SETTINGS[index].kind, Kind::OneOf(_) | Kind::YesNo))
    }

    fn given(&self) -> Vec<Option<String>> {
        (0..SETTINGS.len()).map(|index| self.given_at(index)).collect()
    }

    /// The value of row `index` of the table. Panics if there is no such row.
    pub fn at(&self, index: usize) -> String {
        let actual = self.actual.read()[index].clone();
        let value = actual.or_else(|| self.given_at(index)).unwrap_or_else(|| self.default_at(index).to_owned());
        if SETTINGS[index].kind == Kind::BytesOrShare { memory_share::in_bytes(&self.live, value) } else { value }
    }

    /// Whether row `index` is a secret from `requirepass-file` or `secrets-dir`. CONFIG GET does not show those, or a
    /// client with a replaced password could read the new ones.
    pub fn is_hidden(&self, index: usize) -> bool {
        SETTINGS[index].is_secret && self.actual.read()[index].is_some()
            || index == setting!("requirepass").index() && self.text(setting!("requirepass-file")).is_some()
    }

    /// The words of a setting that is a list.
    pub fn words(&self, name: SettingName) -> Vec<String> {
        self.get(name).split_whitespace().map(str::to_string).collect()
    }

    /// The value as a number; 0 if it is empty or no number.
    pub fn number(&self, name: SettingName) -> u64 {
        self.get(name).parse().unwrap_or(0)
    }

    /// The value, or `None` if it is empty.
    pub fn text(&self, name: SettingName) -> Option<String> {
        Some(self.get(name)).filter(|text| !text.is_empty())
    }

    /// Sets several settings of this node at once. If one is wrong, its error is returned and nothing has changed.
    pub fn set(&self, pairs: &[(String, String)]) -> Result<(), SetError> {
        self.check(pairs).map(|checked| drop(self.store(checked)))
    }

    /// Checks the arguments of CONFIG SET.
    pub fn check(&self, pairs: &[(String, String)]) -> Result<ValidatedSettings, SetError> {
        for (name, _) in pairs {
            find(name).ok_or_else(|| SetError::Unknown(name.clone()))?;
        }
        let mut checked = ValidatedSettings::default();
        for (at, (name, text)) in pairs.iter().enumerate() {
            let invalid = |reason: String| SetError::Invalid { name: name.clone(), reason };
            let (index, canonical) = parse(name, text, false)?;
            let setting = &SETTINGS[index];
            let present = self.at(index);
            if setting.change == Change::Restart && canonical != present {
                let reason =
                    "takes effect at a start of the node: pass it as a flag, or write it to the configuration file";
                return Err(invalid(reason.into()));
            }
            if index == setting!("http-token").index() && self.actual.read()[index].is_some() {
                return Err(invalid("it comes from secrets-dir: change the file".into()));
            }
            setting.check.map_or(Ok(()), |check| check(&self.live, &canonical)).map_err(invalid)?;
            // A setting may be given under both of its names, as in Redis; the last one wins.
            if pairs[..at].iter().any(|(earlier, _)| earlier.eq_ignore_ascii_case(name)) {
                return Err(invalid("duplicate parameter".into()));
            }
            checked.0.push((index, Some(setting.completed(Some(&present), canonical))));
        }
        Ok(checked)
    }

    /// Stores values on this node. Returns the previous values, for rollback.
    pub fn store(&self, checked: ValidatedSettings) -> ValidatedSettings {
        let mut values = self.values.write();
        let swap = |(index, value): (usize, _)| (index, std::mem::replace(&mut values[index], value));
        let mut before: Vec<_> = checked.0.into_iter().map(swap).collect();
        before.reverse();
        drop(values);
        self.refresh();
        ValidatedSettings(before)
    }

    /// Sets the highest `maxclients` that CONFIG SET accepts.
    pub fn limit_clients(&self, possible: u64) {
        self.live.clients_possible.store(possible, Ordering::Relaxed);
    }

    /// Records the actual value of a start-time setting that was left open (a port that the system picked, the default
    /// data directory).
    pub fn record_actual(&self, name: SettingName, value: &str) {
        self.actual.write()[name.index()] = Some(value.to_string());
    }

    /// Whether the system picked this port.
    pub fn was_picked(&self, name: SettingName) -> bool {
        let may_be_picked = (!self.is_socket_only() || name == setting!("http-port"))
            && (name != setting!("port") || self.sole_tls_port().is_none());
        may_be_picked && self.values.read()[name.index()].as_deref() == Some("0")
    }

    /// Whether clients connect through the Unix socket only. With a socket, `port 0` means no TCP, as in Redis.
    pub fn is_socket_only(&self) -> bool {
        self.number(setting!("port")) == 0 && self.text(setting!("unixsocket")).is_some()
    }

    /// Settings in the file and flags that have no effect here.
    pub fn left_out(&self) -> &[String] {
        &self.left_out
    }

    /// The `user` lines of the file and flags.
    pub fn user_lines(&self) -> &[UserLine] {
        &self.users
    }

    /// The `rename-command` lines of the file and flags, in their order.
    pub fn renames(&self) -> &[Rename] {
        &self.renames
    }

    /// Whether the file or the command line was written for Redis, and so relies on its defaults.
    pub fn has_redis_defaults(&self) -> bool {
        self.has_redis_defaults
    }

    /// The configuration that was read from standard input.
    pub fn input(&self) -> Option<&str> {
        self.flags.iter().find(|(name, _)| name == INPUT).map(|(_, text)| text.as_str())
    }

    /// Where Redis would keep its files with these settings, if that may be another place than the data directory.
    pub fn redis_directory(&self) -> Option<&Path> {
        let is_only_a_flag = self.file.is_none() && self.has_data_dir();
        self.directory_in_file.as_deref().or((!is_only_a_flag).then_some(Path::new(".")))
    }

    /// Whether the data directory was chosen, by a flag or in the file.
    pub fn has_data_dir(&self) -> bool {
        self.values.read()[setting!("data-dir").index()].as_deref().is_some_and(|path| !path.is_empty())
    }

    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Writes the current values to the file: those of settings that the file has, and those that differ from their
    /// defaults. The file is replaced in one step, and its comments are kept. Does disk I/O: call it off the event
    /// loop.
    pub fn rewrite(&self) -> Result<(), ConfigFileError> {
        let _one_at_a_time = self.rewrite.lock();
        let path = self.file.as_deref().ok_or(ConfigFileError::None)?;
        let mut given = self.given();
        given[setting!("requirepass").index()].take_if(|_| !self.rewrites_password());
        given[setting!("config-revision").index()] = None;
        file::write(path, &given)?;
        let next = self.load_again()?;
        // The order matters: a task that sees the new values must not take them for an operator's edit.
        *self.rewritten_password.write() = Some(next.get(setting!("requirepass")));
        *self.configured.write() = next.configured();
        Ok(())
    }

    /// Whether CONFIG REWRITE stores `requirepass`. In files that own the users, it could undo a rotation.
    pub fn rewrites_password(&self) -> bool {
        self.text(setting!("requirepass-file")).is_none() && !self.files_own_users()
    }

    pub fn files_own_users(&self) -> bool {
        self.get(setting!("credentials-owner")) == "files"
    }

    /// Whether this process has rewritten the file.
    pub fn is_rewritten(&self) -> bool {
        self.rewritten_password.read().is_some()
    }

    /// The `requirepass` of the rewritten file and the flags; empty if they have none.
    pub fn rewritten_password(&self) -> Option<String> {
        self.rewritten_password.read().clone()
    }

    pub(super) fn refresh(&self) {
        let _one_at_a_time = self.refreshing.lock();
        let live = &self.live;
        live.maxmemory.store(self.number(setting!("maxmemory")), Ordering::Relaxed);
        let policy = self.get(setting!("maxmemory-policy"));
        live.policy.store(
            POLICIES.iter().position(|word| *word == policy).unwrap_or(POLICIES.len() - 1) as u8,
            Ordering::Relaxed,
        );
        live.oom_cause.store(self.oom_cause(&policy) as u8, Ordering::Relaxed);
        let clients = self.get(setting!("maxmemory-clients"));
        let percent = clients.strip_suffix('%').and_then(|percent| percent.parse().ok());
        live.clients_percent.store(percent.unwrap_or(0), Ordering::Relaxed);
        live.clients_bytes.store(clients.parse().unwrap_or(0), Ordering::Relaxed);
        live.maxclients.store(self.number(setting!("maxclients")), Ordering::Relaxed);
        live.timeout.store(self.number(setting!("timeout")), Ordering::Relaxed);
        live.tcp_keepalive.store(self.number(setting!("tcp-keepalive")), Ordering::Relaxed);
        live.protected.store(self.get(setting!("protected-mode")) == "yes", Ordering::Relaxed);
        live.bulk_bytes_max.store(self.number(setting!("proto-max-bulk-len")), Ordering::Relaxed);
        live.command_bytes_max.store(self.number(setting!("client-query-buffer-limit")), Ordering::Relaxed);
        live.item_bytes_max.store(self.number(setting!("memcached-item-size-max")), Ordering::Relaxed);
        let key_events = Classes::parse(&self.get(setting!("notify-keyspace-events"))).unwrap_or_default();
        live.key_events.store(key_events.0, Ordering::Relaxed);
        let stores_notifications = key_events.has_events() && !self.get(setting!("notify-keyspace-stream")).is_empty();
        live.stores_notifications.store(stores_notifications, Ordering::Relaxed);
        let order = PipelineOrder::named(self.get(setting!("pipeline-order")).as_bytes()).unwrap_or_default();
        live.pipeline_order.store(order as u8, Ordering::Relaxed);
        live.follower_reads.store(self.get(setting!("follower-reads")) == "yes", Ordering::Relaxed);
        live.tracked_keys_max.store(self.number(setting!("tracking-table-max-keys")), Ordering::Relaxed);
        live.databases.store(self.number(setting!("databases")) as u16, Ordering::Relaxed);
        live.shutdown_grace.store(self.number(setting!("shutdown-grace")), Ordering::Relaxed);
        live.shutdown_delay.store(self.number(setting!("shutdown-delay")), Ordering::Relaxed);
        let limits = value::output_limits(&self.get(setting!("client-output-buffer-limit"))).unwrap_or_default();
        let [normal, _, subscribers] = limits;
        for (cells, limits) in live.output.iter().zip([normal, subscribers]) {
            let numbers = limits.unwrap_or_default();
            cells.iter().zip(numbers).for_each(|(cell, number)| cell.store(number, Ordering::Relaxed));
        }
        live.has_password.store(self.text(setting!("requirepass")).is_some(), Ordering::Relaxed);
    }
}

/// The row of a setting, and the canonical form of a value for it.
fn parse(name: &str, text: &str, at_start: bool) -> Result<(usize, String), SetError> {
    let (index, setting) = find(name).ok_or_else(|| SetError::Unknown(name.to_string()))?;
    let invalid = |reason: String| SetError::Invalid { name: name.to_string(), reason };
    if !at_start && matches!(setting.change, Change::Start | Change::SharedAtStart) {
        return Err(invalid("can't set immutable config".into()));
    }
    let canonical = value::parse(setting, text).map_err(invalid)?;
    // A fixed setting accepts its own value, since clients and tools set such settings unconditionally.
    if setting.change == Change::Fact && canonical != setting.default {
        return Err(invalid(format!("only '{}' is possible: {}", setting.default, setting.doc)));
    }
    Ok((index, canonical))
}

#[cfg(test)]
#[path = "store_tests.rs"]
mod tests;
