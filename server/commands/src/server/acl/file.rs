//! ACL LOAD and SAVE.

use super::ADMIN;
use super::change::{change, existing, may_use_channels, parse_file, put};
use larder_base::disk::replace_file;
use larder_base::users::{DEFAULT, Users};
use larder_config::{read_lines, setting};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, NodePort, OnConnection};
use larder_engine::services::access;
use larder_engine::{CommandError, CommandSpec, Handler, acl};
use larder_protocol::{Args, Arity, ReplyBuffer};
use std::collections::BTreeSet;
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

/// Whether a password of `default` has come from `requirepass`.
fn is_requirepass(users: &Users, digest: &str) -> bool {
    users.password.configured.values().chain(&users.password.chosen).any(|known| known == digest)
}

/// Gives the `default` of a file the valid passwords that `requirepass` stands for, as a start does.
fn keep_requirepass(node: &dyn NodePort, users: &Users, listed: &mut acl::User) {
    if listed.needs_no_password || node.settings().files_own_users() {
        let mut valid = existing(node, &mut users.clone(), DEFAULT).passwords().to_vec();
        valid.retain(|digest| listed.passwords().is_empty() || is_requirepass(users, digest));
        valid.into_iter().for_each(|digest| listed.add_password(digest));
    }
}

fn load(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let path = path(&**context.node)?;
    let text = read_lines(&path).map_err(|error| failed(&path, &error))?;
    let listed = parse_file(&text, may_use_channels(&**context.node))
        .map_err(|why| CommandError::Other(format!("ERR {why}").into()))?;
    Ok(change(
        context.node,
        reply,
        Box::new(move |node, users, reply| {
            let mut names: BTreeSet<&[u8]> = listed.iter().map(|user| &user.name[..]).collect();
            // The record of `default` then has the passwords of the other files.
            names.extend(node.settings().files_own_users().then_some(DEFAULT));
            for (name, _) in users.all.clone().iter().filter(|(name, _)| !names.contains(&name.0[..])) {
                users.all.remove(&name.0);
            }
            for mut user in listed.iter().cloned() {
                if user.name == DEFAULT && access::own_password(node).is_some() {
                    keep_requirepass(node, users, &mut user);
                }
                put(users, &user);
            }
            reply.ok();
            Ok(())
        }),
    ))
}

fn save(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let path = path(&**context.node)?;
    let users = context.node.users();
    let omits_requirepass =
        context.node.settings().files_own_users() && access::own_password(&**context.node).is_some();
    let line = |user: &Arc<acl::User>| {
        let mut saved = acl::User::clone(user);
        // A copy in this file would outlast the rotation of `requirepass`.
        for digest in user.passwords().iter().filter(|_| omits_requirepass && user.name == DEFAULT) {
            if is_requirepass(&users, digest) {
                let _ = saved.apply(format!("!{digest}").as_bytes(), false);
            }
        }
        [b"user ", &user.name[..], b" ", &saved.rules(), b"\n"].concat()
    };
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
