//! ACL LOAD and SAVE, and the ACL file that a new cluster begins with.

use super::ADMIN;
use super::change::{change, replace};
use super::password::close;
use larder_config::{read_lines, replace_file, setting};
use larder_engine::flow::Flow;
use larder_engine::node::metadata_update::agree;
use larder_engine::node::{ConnectionContext, NodePort, OnConnection};
use larder_engine::services::access;
use larder_engine::{CommandError, CommandSpec, Handler, acl};
use larder_protocol::{Args, Arity, ReplyBuffer};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) static LOAD: CommandSpec = CommandSpec {
    name: "load",
    arity: Arity::Exactly(2),
    summary: "Load the users from the ACL file of this node.",
    complexity: "O(N), N users",
    differs: "Changes the users on all nodes.",
    handler: Handler::Connection(&OnConnection(load)),
    ..ADMIN
};

pub(super) static SAVE: CommandSpec = CommandSpec {
    name: "save",
    arity: Arity::Exactly(2),
    summary: "Write all users to the ACL file of this node.",
    complexity: "O(N), N users",
    differs: "Not needed for persistence: the cluster stores the users.",
    handler: Handler::Connection(&OnConnection(save)),
    ..ADMIN
};

fn path(node: &dyn NodePort) -> Result<PathBuf, CommandError> {
    let path = node.settings().text(setting!("aclfile"));
    path.map(PathBuf::from).ok_or(CommandError::text("ERR this node has no ACL file: start it with aclfile"))
}

fn failed(path: &Path, error: &std::io::Error) -> CommandError {
    CommandError::Other(format!("ERR {}: {error}", path.display()).into())
}

fn load(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let path = path(&**context.node)?;
    let text = read_lines(&path).map_err(|error| failed(&path, &error))?;
    Ok(change(
        context.node,
        reply,
        Box::new(move |node, users, reply| {
            replace(node, users, &text)?;
            reply.ok();
            Ok(())
        }),
    ))
}

fn save(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let path = path(&**context.node)?;
    let line = |user: &Arc<acl::User>| [b"user ", &user.name[..], b" ", &user.rules(), b"\n"].concat();
    let text = access::all(&**context.node).iter().map(line).collect::<Vec<_>>().concat();
    let version = reply.version();
    // The file is synced to disk, for which the event loop must not wait.
    Ok(Flow::Wait(Box::pin(async move {
        let mut reply = ReplyBuffer::new(version);
        match tokio::task::spawn_blocking(move || replace_file(&path, &text).map_err(|error| failed(&path, &error)))
            .await
        {
            Ok(Ok(())) => reply.ok(),
            Ok(Err(error)) => error.write(&mut reply),
            Err(_) => reply.error("ERR the node is stopping"),
        }
        reply.take()
    })))
}

/// Initializes the users from this node's ACL file, if it has one and the cluster never had users.
///
/// # Errors
/// If the file cannot be read, or the cluster cannot decide.
pub async fn begin(node: Arc<dyn NodePort>) -> Result<(), String> {
    let Some(path) = node.settings().text(setting!("aclfile")).map(PathBuf::from) else { return Ok(()) };
    let mut users = node.users();
    if !users.is_pristine() {
        let before = users.clone();
        let is_read = read_lines(&path).is_ok_and(|text| replace(&*node, &mut users, &text).is_ok());
        if !is_read || users.all != before.all {
            tracing::warn!(
                file = %path.display(),
                "the users of the cluster are in force, not those of the ACL file, which differ: ACL LOAD applies the file, \
                 and ACL SAVE writes the cluster's into the file"
            );
        }
        return Ok(());
    }
    let wrong = |why: String| format!("aclfile {}: {}", path.display(), why.strip_prefix("ERR ").unwrap_or(&why));
    let text = read_lines(&path).map_err(|error| wrong(error.to_string()))?;
    let next = || {
        let mut users = node.users();
        if users.is_pristine() {
            let before = users.clone();
            let password = access::first(&*node, &users).passwords().first().cloned();
            replace(&*node, &mut users, &text)?;
            if let Some(password) = password {
                close(&mut users, &password);
            }
            users.version += u64::from(users != before);
        }
        Ok(users)
    };
    let users = agree("users", &node.clients().access.changes, next, |users| node.set_users(users))
        .await
        .map_err(|error| wrong(error.to_string()))?;
    access::install(&*node, &users);
    Ok(())
}
