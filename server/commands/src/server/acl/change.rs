//! ACL SETUSER and DELUSER, and what all changes of the users have in common.

use super::propagation::propagate;
use super::{ADMIN, administrators};
use bytes::Bytes;
use larder_base::ids::UserNo;
use larder_base::text::Text;
use larder_base::users::{BYTES_MAX, UserRecord, Users, UsersChange};
use larder_config::{odd_space_hint, setting};
use larder_engine::acl::user::{DEFAULT, User, join_selectors};
use larder_engine::flow::Flow;
use larder_engine::node::metadata_update::agree;
use larder_engine::node::{ConnectionContext, NodePort, OnConnection};
use larder_engine::services::access;
use larder_engine::{CommandError, CommandSpec, Handler, acl};
use larder_protocol::{Args, Arity, ProtocolVersion, ReplyBuffer};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) static SETUSER: CommandSpec = CommandSpec {
    name: "setuser",
    arity: Arity::AtLeast(3),
    usage: "username [rule ...]",
    summary: "Create a user, or change its rules.",
    complexity: "O(N), N rules",
    differs: "Changes the user on all nodes, which persist it. `db=0,1`, `alldbs` and `resetdbs` are per-database permissions, as in Valkey 9.1.",
    secrets: Some(|args, at| at > 2 && matches!(args[at].first(), Some(b'>' | b'<' | b'#' | b'!'))),
    handler: Handler::Connection(&OnConnection(set_user)),
    ..ADMIN
};

pub(super) static DELUSER: CommandSpec = CommandSpec {
    name: "deluser",
    arity: Arity::AtLeast(3),
    usage: "username [username ...]",
    summary: "Delete users, and close their connections.",
    complexity: "O(N), N connections",
    handler: Handler::Connection(&OnConnection(delete_users)),
    ..ADMIN
};

/// Edits the users and writes the reply. An error leaves the users unchanged.
pub(super) type UsersEdit =
    Box<dyn Fn(&dyn NodePort, &mut Users, &mut ReplyBuffer) -> Result<(), CommandError> + Send + Sync>;

/// Has the cluster record a change, and replies once it is in force on all nodes.
pub(super) fn change(node: &Arc<dyn NodePort>, reply: &ReplyBuffer, change: UsersEdit) -> Flow {
    let (node, version) = (Arc::clone(node), reply.version());
    Flow::Wait(Box::pin(async move { reply_of(apply(&node, version, &change).await, version) }))
}

/// A change that the metadata group has recorded, and that is in force on this node.
pub(super) struct RecordedChange {
    /// The users after it.
    pub users: Users,
    pub change: UsersChange,
    /// Whether it does nothing but add users. A node that misses it then grants nothing that it should not.
    only_adds: bool,
    reply: Bytes,
}

/// Has the metadata group record a change.
pub(super) async fn record(
    node: &Arc<dyn NodePort>,
    version: ProtocolVersion,
    change: &UsersEdit,
) -> Result<RecordedChange, CommandError> {
    let next = || {
        let (mut users, mut reply) = (node.users(), ReplyBuffer::new(version));
        let before = users.clone();
        change(&**node, &mut users, &mut reply)?;
        check_size(&users)?;
        if users != before {
            users.version += 1;
        }
        Ok((before, users, reply.take()))
    };
    let (before, users, reply) =
        agree("users", &node.clients().access.changes, next, |(_, users, _)| node.set_users(users)).await?;
    access::install(&**node, &users);
    let change = users.change_from(&before);
    let is_new = |(name, _): &(Text, _)| name.0 != DEFAULT && before.all.get(&name.0).is_none();
    // A command that changes nothing may be the repetition of one that was not confirmed.
    let only_adds = !change.records.is_empty() && change.records.iter().all(is_new) && change.password.is_none();
    Ok(RecordedChange { users, change, only_adds, reply })
}

/// # Errors
/// If the users are too large for the metadata group.
pub fn check_size(users: &Users) -> Result<(), CommandError> {
    match users.all.bytes() > BYTES_MAX {
        true => Err(CommandError::text("ERR the rules of all users would take more than 4 MiB together")),
        false => Ok(()),
    }
}

/// The reply to a recorded change, or the names of the nodes on which it may not be in force.
pub(super) type PropagationResult = Result<Bytes, String>;

/// Makes a change on all nodes.
///
/// # Errors
/// If it was not recorded, or the outcome is unknown.
pub(super) async fn apply(
    node: &Arc<dyn NodePort>,
    version: ProtocolVersion,
    change: &UsersEdit,
) -> Result<PropagationResult, CommandError> {
    let had_administrators = administrators::exist(&**node);
    let RecordedChange { users, change, only_adds, reply } = record(node, version, change).await?;
    let propagated = propagate(&**node, &users, change, !only_adds).await;
    if had_administrators {
        administrators::warn_if_none(&**node);
    }
    Ok(propagated.map(|()| reply))
}

/// Encodes the client's reply to a change.
pub(super) fn reply_of(applied: Result<PropagationResult, CommandError>, version: ProtocolVersion) -> Bytes {
    let mut reply = ReplyBuffer::new(version);
    match applied {
        Ok(Ok(done)) => reply.raw(&done),
        Ok(Err(nodes)) => reply.error(&format!(
            "UNCERTAIN the change is recorded and in force, except perhaps on {nodes}: a node that is cut off keeps the earlier \
             users and passwords until it is back. Repeat the command then, or remove the node"
        )),
        Err(error) => error.write(&mut reply),
    }
    reply.take()
}

/// The existing user with this name, or a new one without permissions.
pub(super) fn existing(node: &dyn NodePort, users: &mut Users, name: &[u8]) -> User {
    if let Some(record) = users.all.get(name) {
        return acl::read(name, record.no, &record.rules.0);
    }
    users.last.0 += 1;
    if name == DEFAULT {
        let mut user = access::first(node, users);
        user.no = users.last;
        return user;
    }
    new(node, name, users.last)
}

fn new(node: &dyn NodePort, name: &[u8], no: UserNo) -> User {
    let mut user = User::new(name.to_vec(), no);
    let _ = user.apply(b"reset", may_use_channels(node));
    user
}

pub fn may_use_channels(node: &dyn NodePort) -> bool {
    node.settings().get(setting!("acl-pubsub-default")) == "allchannels"
}

pub(super) fn store(users: &mut Users, user: &User) {
    users.all.insert(Text(user.name.clone()), UserRecord { no: user.no, rules: Text(user.rules()) });
}

/// Stores a user under the number that its name has, or under a new one.
pub fn put(users: &mut Users, user: &User) {
    let no = users.all.get(&user.name).map(|record| record.no).unwrap_or_else(|| {
        users.last.0 += 1;
        users.last
    });
    users.all.insert(Text(user.name.clone()), UserRecord { no, rules: Text(user.rules()) });
}

/// # Errors
/// If a user cannot have this name.
pub(super) fn check_name(name: &[u8]) -> Result<(), CommandError> {
    let is_wrong = |byte: &u8| *byte == 0 || *byte == 0x0b || byte.is_ascii_whitespace();
    match name.iter().any(is_wrong) {
        true => Err(CommandError::text("ERR Usernames can't contain spaces or null characters")),
        false => Ok(()),
    }
}

fn set_user(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let name = args[2].to_vec();
    check_name(&name)?;
    let rules = join_selectors(args.from(3).iter()).map_err(|begin| {
        CommandError::repeating(&[b"ERR Unmatched parenthesis in acl selector starting at '", &begin, b"'."])
    })?;
    let apply = move |node: &dyn NodePort, users: &mut Users, reply: &mut ReplyBuffer| {
        let mut user = existing(node, users, &name);
        for rule in &rules {
            user.apply(rule, may_use_channels(node)).map_err(|error| {
                let why = format!("': {error}");
                CommandError::repeating(&[b"ERR Error in ACL SETUSER modifier '", rule, why.as_bytes()])
            })?;
        }
        store(users, &user);
        reply.ok();
        Ok(())
    };
    Ok(change(context.node, reply, Box::new(apply)))
}

fn delete_users(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let names: Vec<Text> = args.from(2).iter().map(|name| Text(name.to_vec())).collect();
    if names.iter().any(|name| name.0 == DEFAULT) {
        return Err(CommandError::text("ERR The 'default' user cannot be removed"));
    }
    let apply = move |_: &dyn NodePort, users: &mut Users, reply: &mut ReplyBuffer| {
        let deleted = names.iter().filter(|name| users.all.remove(&name.0).is_some()).count();
        reply.integer(deleted as i64);
        Ok(())
    };
    Ok(change(context.node, reply, Box::new(apply)))
}

/// The user that the rules of a line in a file describe. `channels`: whether it starts with access to all channels.
pub(super) fn parse<'a>(
    name: &str,
    no: UserNo,
    rules: impl Iterator<Item = &'a str>,
    channels: bool,
) -> Result<User, String> {
    let mut user = User::new(name.into(), no);
    let rules = join_selectors(["reset"].into_iter().chain(rules).map(str::as_bytes))
        .map_err(|begin| format!("the selector {} does not end", String::from_utf8_lossy(&begin)))?;
    for rule in rules {
        user.apply(&rule, channels).map_err(|error| format!("{}: {error}", String::from_utf8_lossy(&rule)))?;
    }
    Ok(user)
}

/// The users of an ACL file. `channels`: whether they start with access to all channels.
///
/// # Errors
/// If a line is wrong, or the users are too large.
pub fn parse_file(text: &str, channels: bool) -> Result<Vec<User>, String> {
    let (mut users, mut names, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
    for (number, line) in text.lines().enumerate().map(|(at, line)| (at + 1, line.trim())) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let wrong = |why: String| format!("line {number}: {why}{}; nothing was changed", odd_space_hint(line));
        let mut words = line.split_ascii_whitespace();
        let (Some("user"), Some(name)) = (words.next(), words.next()) else {
            return Err(wrong("it should begin with 'user' and a name".to_owned()));
        };
        if !names.insert(name) {
            return Err(wrong(format!("user {name} is there twice")));
        }
        let user = parse(name, UserNo::default(), words, channels).map_err(wrong)?;
        bytes += name.len() + user.rules().len();
        if bytes > BYTES_MAX {
            return Err(wrong("the rules of all users would take more than 4 MiB together".to_owned()));
        }
        users.push(user);
    }
    Ok(users)
}
