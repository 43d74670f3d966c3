//! How the files of a node differ from the cluster's users, for status and the log.

use super::rules::{Comparison, in_force, is_same};
use larder_base::users::{DEFAULT, Users};
use larder_engine::acl::User;
use larder_metadata::Grant;

const REMEDY: &str = "Update it, or restart with a higher config-revision to apply all credentials and settings";

#[derive(PartialEq, Eq)]
pub(super) struct Finding {
    pub text: String,
    /// The users concerned. Only the log names them, since status needs no permission to list users.
    pub users: Vec<Vec<u8>>,
}

impl Finding {
    fn new(text: String) -> Self {
        Self { text, users: Vec::new() }
    }
}

impl Comparison<'_> {
    pub fn findings(&self, users: &Users) -> Vec<Finding> {
        let files = self.files;
        if let Some(error) = &files.error {
            return vec![Finding::new(format!(
                "{} is unreadable or invalid, so the users stay as they are",
                error.source
            ))];
        }
        if self.is_older() {
            return vec![Finding::new(format!(
                "{} is out of date, and changes nothing: its config-revision is {}, and the cluster's is {}",
                files.settings_source, files.revision, self.state.credentials.revision
            ))];
        }
        let described = self.described(users);
        self.password_finding(users, &described).into_iter().chain(self.users_finding(users, &described)).collect()
    }

    fn password_finding(&self, users: &Users, described: &[User]) -> Option<Finding> {
        let (password, source) = (self.files.password.as_ref()?, &self.files.password_source);
        let has_it = |user: &User| user.name == DEFAULT && user.passwords().contains(password);
        let has_others = |user: &User| user.name == DEFAULT && user.passwords().iter().any(|other| other != password);
        if self.is_owner() && self.files.users.iter().any(has_others) && in_force(users, DEFAULT).iter().any(has_it) {
            return Some(Finding::new(format!(
                "{} gives default other passwords beside {source}",
                self.files.users_source
            )));
        }
        if !described.iter().any(has_it) || in_force(users, DEFAULT).iter().any(has_it) {
            return None;
        }
        Some(Finding::new(match self.is_revoked(DEFAULT, Grant::Password(password.as_bytes())) {
            true => format!("{source} is out of date: the cluster has replaced that password. {REMEDY}"),
            false => format!("{source} is not the cluster's password"),
        }))
    }

    fn users_finding(&self, users: &Users, described: &[User]) -> Option<Finding> {
        let (files, source) = (self.files, &self.files.users_source);
        let mut differing: Vec<&User> =
            described.iter().filter(|user| user.name != DEFAULT || files.lists(DEFAULT)).collect();
        differing.retain(|user| in_force(users, &user.name).is_none_or(|known| !is_same(&known, user)));
        let outdated = differing.iter().filter(|user| !self.revoked_grants(user).is_empty());
        let outdated: Vec<_> = outdated.map(|user| user.name.clone()).collect();
        if !outdated.is_empty() {
            let held = if self.is_owner() && self.lists_deleted_user() { ", so no rollout deletes users" } else { "" };
            let text = format!(
                "{source} is out of date: the cluster has since changed or deleted some of its users{held}. {REMEDY}"
            );
            return Some(Finding { text, users: outdated });
        }
        if self.is_owner() && self.is_rolling_out() {
            return None;
        }
        let mut names: Vec<_> = differing.iter().map(|user| user.name.clone()).collect();
        if files.acl_text.is_some() || self.is_owner() && files.lists_users() {
            names.extend(self.unlisted(users).into_iter().map(|name| name.0));
        }
        let remedy =
            if files.acl_text.is_some() { ": ACL LOAD applies the file, and ACL SAVE overwrites it" } else { "" };
        let text = format!("{source} differs from the cluster's users, which are in force{remedy}");
        (!names.is_empty()).then_some(Finding { text, users: names })
    }

    /// Whether the users differ from the files on purpose: a rollout is under way, or begins with these files.
    fn is_rolling_out(&self) -> bool {
        let known = &self.state.credentials;
        known.rollout(&self.state.nodes).is_some() || known.files_of(self.node).digest != Some(self.files.digest())
    }
}
