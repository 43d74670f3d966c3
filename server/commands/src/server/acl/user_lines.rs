//! The `user` lines of a `redis.conf`. They are the first users of a new cluster. After that, a line that was edited
//! since the node's last start changes its user on all nodes, as an edited setting does.

use super::change::{check_name, may_use_channels, parse, parse_file, put};
use super::password::close;
use larder_base::disk::replace_file;
use larder_base::ids::UserNo;
use larder_base::users::{DEFAULT, Users};
use larder_config::{Settings, UserLine, read_lines, setting};
use larder_engine::acl::User;
use larder_engine::acl::user::digest;
use larder_engine::node::NodePort;
use larder_engine::services::access::own_password;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The file in the data directory that records the lines of the last start.
const RECORD: &str = "user-lines";

/// Fingerprints of users, by name.
type Fingerprints = BTreeMap<String, String>;

fn user_of(line: &UserLine, channels: bool) -> Result<User, String> {
    let wrong = |why: String| format!("{}: user {}: {}", line.place, line.name, why.trim_start_matches("ERR "));
    check_name(line.name.as_bytes()).map_err(|error| wrong(error.to_string()))?;
    parse(&line.name, UserNo::default(), line.rules.iter().map(String::as_str), channels).map_err(wrong)
}

/// Checks the lines before the node founds or joins a cluster.
///
/// # Errors
/// If one has a wrong name or rule.
pub fn check(settings: &Settings) -> Result<(), String> {
    settings.user_lines().iter().try_for_each(|line| user_of(line, false).map(drop))
}

/// The users of the lines, except for one that only repeats `requirepass`.
///
/// # Errors
/// As [`check`].
pub fn declared(settings: &Settings, channels: bool) -> Result<Vec<User>, String> {
    settings.user_lines().iter().filter(|line| !line.is_implied).map(|line| user_of(line, channels)).collect()
}

/// `default` as its line describes it, here or in the ACL file.
fn configured_default(settings: &Settings) -> Option<User> {
    // A pipe can be read only once.
    let path = settings.text(setting!("aclfile")).map(PathBuf::from).filter(|path| path.is_file());
    let file = path.and_then(|path| read_lines(&path).ok()).unwrap_or_default();
    let listed = parse_file(&file, may_use_channels_at_first(settings)).unwrap_or_default();
    listed.into_iter().find(|user| user.name == DEFAULT).or_else(|| declared_default(settings))
}

fn may_use_channels_at_first(settings: &Settings) -> bool {
    settings.get(setting!("acl-pubsub-default")) == "allchannels"
}

/// Whether the line of `default` makes clients log in.
pub fn require_login(settings: &Settings) -> bool {
    configured_default(settings).is_some_and(|user| !user.is_on || !user.needs_no_password)
}

/// Whether the line of `default` turns it off, or denies it anything.
pub fn limit_default(settings: &Settings) -> bool {
    configured_default(settings).is_some_and(|user| !user.is_on || !user.is_unlimited())
}

/// The digest of the first password in the line of `default`.
pub fn default_password(settings: &Settings) -> Option<String> {
    declared_default(settings)?.passwords().first().cloned()
}

fn declared_default(settings: &Settings) -> Option<User> {
    let line = settings.user_lines().iter().find(|line| line.name.as_bytes() == DEFAULT && !line.is_implied)?;
    user_of(line, may_use_channels_at_first(settings)).ok()
}

/// The lines of a starting node.
#[derive(Default)]
pub struct Start {
    pub declared: Vec<User>,
    /// The lines of its last start; `None` for a new node.
    pub before: Option<Fingerprints>,
}

impl Start {
    fn of(node: &dyn NodePort, before: Option<Fingerprints>) -> Result<Self, String> {
        // A line that only repeats `requirepass` counts if it replaces one that said more.
        let counts =
            |line: &&UserLine| !line.is_implied || before.as_ref().is_some_and(|all| all.contains_key(&line.name));
        let lines = node.settings().user_lines().iter().filter(counts);
        let declared = lines.map(|line| user_of(line, may_use_channels(node))).collect::<Result<_, _>>()?;
        Ok(Self { declared, before })
    }

    pub fn fingerprints(&self) -> Fingerprints {
        let fingerprint = |user: &User| (String::from_utf8_lossy(&user.name).into_owned(), digest(&user.rules()));
        self.declared.iter().map(fingerprint).collect()
    }

    /// Counts the line of `default` as one of the last start, which version 0.2 did not record. Otherwise the upgrade
    /// of one node would take permissions from the clients of all.
    fn keep_default(&mut self) {
        let line = self.fingerprints().into_iter().find(|(name, _)| name.as_bytes() == DEFAULT);
        if let Some(((name, fingerprint), before)) = line.zip(self.before.as_mut()) {
            before.entry(name).or_insert(fingerprint);
        }
    }

    /// Applies new and edited lines, and deletes the unchanged users of deleted lines. `default` is never reset, since
    /// that would give it all permissions. `password` is the digest that `default` keeps if its line has `nopass`.
    fn apply(&self, users: &mut Users, password: Option<&str>) {
        if self.before.is_none() && !users.is_pristine() {
            // Like `requirepass`, the line's password must not be ignored where that would leave this node open.
            let default = self.declared.iter().find(|user| user.name == DEFAULT);
            if let Some(password) = default.and_then(|user| user.passwords().first()) {
                close(users, password);
            }
            return;
        }
        let (before, now) = (self.before.clone().unwrap_or_default(), self.fingerprints());
        for user in &self.declared {
            let name = String::from_utf8_lossy(&user.name);
            if before.get(&*name) == now.get(&*name) {
                continue;
            }
            put(users, user);
            if let Some(password) = password.filter(|_| user.name == DEFAULT) {
                close(users, password);
            }
        }
        for (name, fingerprint) in &before {
            if !now.contains_key(name) && name.as_bytes() != DEFAULT && has(users, name, fingerprint) {
                users.all.remove(name.as_bytes());
            }
        }
    }

    /// Applies the lines at a node whose `requirepass` has the digest `own`.
    pub fn edit(&self, users: &mut Users, own: Option<&str>) {
        let password = if users.all.get(DEFAULT).is_some() { own } else { users.password.in_force(own) };
        let password = password.map(str::to_owned);
        self.apply(users, password.as_deref());
    }

    /// The lines of this start and of the last. `is_restart`: the node was a member before. `has_older_files`: its last
    /// start was below feature level 3.
    ///
    /// # Errors
    /// If the data directory fails.
    pub fn load(node: &dyn NodePort, is_restart: bool, has_older_files: bool) -> Result<Self, String> {
        let recorded = read_record(&record_path(node))?;
        // Lines that were moved into an ACL file are not deleted.
        let has_moved = node.settings().text(setting!("aclfile")).is_some();
        let mut start = Self::of(node, (is_restart && !has_moved).then_some(recorded))?;
        if has_older_files && node.settings().user_lines().iter().any(|line| line.was_ignored) {
            start.keep_default();
        }
        Ok(start)
    }

    /// Records the lines for the next start, once they are applied.
    ///
    /// # Errors
    /// If the data directory fails.
    pub fn save(&self, node: &dyn NodePort) -> Result<(), String> {
        let (path, now, users) = (record_path(node), self.fingerprints(), node.users());
        if now == read_record(&path)? {
            return Ok(());
        }
        let deleted = self.before.iter().flat_map(BTreeMap::keys).filter(|name| !now.contains_key(*name));
        for user in deleted.filter(|name| users.all.get(name.as_bytes()).is_some()) {
            tracing::warn!(user, "the cluster still has this user, whose line was deleted");
        }
        let lines: Vec<String> = now.iter().map(|(name, fingerprint)| format!("{name} {fingerprint}\n")).collect();
        replace_file(&path, lines.concat().as_bytes()).map_err(|error| format!("{}: {error}", path.display()))
    }
}

fn record_path(node: &dyn NodePort) -> PathBuf {
    PathBuf::from(node.settings().get(setting!("data-dir"))).join(RECORD)
}

fn has(users: &Users, name: &str, fingerprint: &str) -> bool {
    users.all.get(name.as_bytes()).is_some_and(|record| digest(&record.rules.0) == fingerprint)
}

fn read_record(path: &Path) -> Result<Fingerprints, String> {
    let text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.map_err(|error| format!("{}: {error}", path.display()))?,
    };
    Ok(text.lines().filter_map(|line| line.split_once(' ')).map(|(name, rules)| (name.into(), rules.into())).collect())
}

/// Protects a node that waits to join by its own lines, unless it knows users of the cluster.
pub(super) fn assume(node: &dyn NodePort, users: &mut Users) {
    if let Some(start) = Start::of(node, None).ok().filter(|start| !start.declared.is_empty()) {
        start.edit(users, own_password(node).as_deref());
        users.version += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Start {
        /// The users that the cluster has otherwise than the lines say.
        fn differences(&self, users: &Users) -> Vec<String> {
            self.fingerprints().into_iter().filter(|(name, rules)| !has(users, name, rules)).map(|one| one.0).collect()
        }
    }

    fn start(users: &mut Users, lines: &[(&str, &str)], before: Option<&Start>) -> Start {
        let user = |(name, rules): &(&str, &str)| parse(name, UserNo::default(), rules.split(' '), false).unwrap();
        let start = Start { declared: lines.iter().map(user).collect(), before: before.map(Start::fingerprints) };
        start.apply(users, None);
        start
    }

    #[test]
    fn only_edited_lines_change_the_users_of_a_cluster() {
        let mut users = Users::default();
        let lines = [("a", "on >1"), ("b", "on >2"), ("c", "on >3"), ("default", "off")];
        let first = start(&mut users, &lines, None);
        assert!(first.differences(&users).is_empty());
        users.all.remove(b"a");
        assert_eq!(start(&mut users, &lines, None).differences(&users), ["a"], "a new node revives nobody");
        assert_eq!(start(&mut users, &lines, Some(&first)).differences(&users), ["a"], "nor does a restart");
        let number = users.all.get(b"b").unwrap().no;
        let edited = start(&mut users, &[("b", "on >4")], Some(&first));
        assert!(edited.differences(&users).is_empty());
        assert_eq!(first.differences(&users), ["a", "b", "c"], "default stays off");
        assert!(users.all.get(b"c").is_none() && users.all.get(b"b").unwrap().no == number);
    }

    #[test]
    fn a_new_node_closes_an_open_default_and_changes_no_password() {
        let mut users = Users::default();
        start(&mut users, &[("a", "on >1"), ("default", "on nopass")], None);
        let first = start(&mut users, &[("default", "on >first")], None);
        assert!(first.differences(&users).is_empty());
        start(&mut users, &[("default", "on >second")], None);
        assert!(first.differences(&users).is_empty());
    }
}
