//! The users that a node's ACL file has had since its last start, so that the next start deletes the missing ones.

use super::files::Files;
use super::rules::{in_force, is_same};
use larder_base::disk::replace_file;
use larder_base::ids::UserNo;
use larder_base::users::{DEFAULT, Users};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

const FILE_NAME: &str = "acl-file-users";

/// By name, their numbers in the cluster. A user that a command has made anew has another number.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AclRecord(BTreeMap<String, UserNo>);

impl AclRecord {
    pub fn load(data_dir: &Path) -> Result<Self, String> {
        let path = data_dir.join(FILE_NAME);
        match std::fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            read => read.map_err(|error| format!("{}: {error}", path.display())),
        }
    }

    pub fn save(&self, data_dir: &Path) -> Result<(), String> {
        let path = data_dir.join(FILE_NAME);
        let saved = serde_json::to_vec(self).map_err(io::Error::from).and_then(|text| replace_file(&path, &text));
        saved.map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Deletes the recorded users that a valid ACL file lacks.
    pub fn delete_dropped(&self, files: &Files, users: &mut Users) {
        let listed: BTreeSet<&[u8]> = files.users.iter().map(|user| &user.name[..]).collect();
        for (name, no) in self.0.iter().filter(|_| files.acl_text.is_some()) {
            let name = name.as_bytes();
            if !listed.contains(name) && users.all.get(name).is_some_and(|user| user.no == *no) {
                users.all.remove(name);
            }
        }
    }

    /// Adds the users of the ACL file. After the start, that is only those whose line is in force, as after ACL LOAD or
    /// ACL SAVE. `default` is left out, since it would come back with all permissions.
    pub fn add(&mut self, files: &Files, users: &Users, is_start: bool) {
        for listed in files.users.iter().filter(|user| files.acl_text.is_some() && user.name != DEFAULT) {
            if let Some(known) = users.all.get(&listed.name)
                && (is_start || in_force(users, &listed.name).is_some_and(|user| is_same(&user, listed)))
            {
                self.0.insert(String::from_utf8_lossy(&listed.name).into_owned(), known.no);
            }
        }
    }
}
