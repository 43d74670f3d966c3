//! ACL administrators: checks that one exists, and lets an operator create one without logging in (`larder unlock`).

use super::change::{UsersEdit, apply, check_name, existing, store};
use larder_base::ids::DatabaseNo;
use larder_config::setting;
use larder_engine::CommandError;
use larder_engine::acl::{Call, User};
use larder_engine::node::NodePort;
use larder_engine::services::access;
use larder_engine::spec::lookup::Lookup;
use larder_protocol::{Args, ProtocolVersion};
use std::sync::Arc;

/// The command that an administrator must be allowed to run, and the ranges of its words.
const TEXT: &[u8] = b"acl setuser u";
const WORDS: [(u32, u32); 3] = [(0, 3), (4, 11), (12, 13)];

/// Creates or resets the user `name` on all nodes, with all permissions and only the password with this digest.
///
/// # Errors
/// If the name cannot be that of a user, or the cluster cannot decide.
pub async fn make(node: Arc<dyn NodePort>, name: String, digest: String) -> Result<(), String> {
    let change: UsersEdit = Box::new(move |node, users, _| {
        check_name(name.as_bytes())?;
        let mut user = existing(node, users, name.as_bytes());
        for rule in ["reset", "on", &format!("#{digest}"), "~*", "&*", "+@all"] {
            let wrong = |error| CommandError::Other(format!("ERR {rule}: {error}").into());
            user.apply(rule.as_bytes(), false).map_err(wrong)?;
        }
        store(users, &user);
        Ok(())
    });
    let done = apply(&node, ProtocolVersion::Resp2, &change).await;
    if let Err(nodes) = done.map_err(|error| error.to_string().trim_start_matches("ERR ").to_owned())? {
        tracing::warn!("larder unlock: the new user may not be in force on {nodes} yet");
    }
    Ok(())
}

/// Whether any user can log in and run ACL SETUSER.
pub(super) fn exist(node: &dyn NodePort) -> bool {
    let args = Args::new(TEXT, &WORDS);
    let Ok(entry) = Lookup::global().find(args) else { return true };
    let has_certificates = node.settings().get(setting!("tls-auth-clients-user")) != "off";
    let may = |user: &User| {
        let can_log_in = user.needs_no_password || !user.passwords().is_empty() || has_certificates;
        user.is_on && can_log_in && user.check(&Call { entry, args, database: DatabaseNo::FIRST }).is_ok()
    };
    access::any(node, may)
}

/// Logs a warning if no administrator can log in.
pub fn warn_if_none(node: &dyn NodePort) {
    if !exist(node) {
        tracing::warn!(
            "no administrator can log in any more (ACL SETUSER): on the machine of a node, \
             `larder unlock --data-dir DIRECTORY` creates one. Open connections keep their permissions"
        );
    }
}
