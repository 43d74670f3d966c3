//! ACL SETUSER and DELUSER, and how nodes hear of a change.

use super::{ADMIN, administrators, denials};
use crate::commands::access;
use crate::commands::access::user::{DEFAULT, User, join_selectors};
use crate::commands::agreement::agree;
use crate::commands::port::{ConnectionContext, Flow, NodePort};
use crate::commands::{CommandError, CommandSpec, Handler};
use crate::ids::UserNo;
use crate::setting;
use crate::text::Text;
use crate::users::{BYTES_MAX, UserRecord, Users};
use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use larder_protocol::{Args, Arity, ReplyBuffer};
use std::sync::Arc;
use std::time::Duration;

pub(super) static SETUSER: CommandSpec = CommandSpec {
    name: "setuser",
    arity: Arity::AtLeast(3),
    usage: "username [rule ...]",
    summary: "Make a user, or change its rules.",
    complexity: "O(N), N rules",
    differs: "Changes the user on all nodes, which keep it. `db=0,1`, `alldbs` and `resetdbs` are rights by database, as in Valkey 9.1.",
    secrets: Some(|args, at| at > 2 && matches!(args[at].first(), Some(b'>' | b'<' | b'#' | b'!'))),
    handler: Handler::Connection(set_user),
    ..ADMIN
};

pub(super) static DELUSER: CommandSpec = CommandSpec {
    name: "deluser",
    arity: Arity::AtLeast(3),
    usage: "username [username ...]",
    summary: "Delete users, and close their connections.",
    complexity: "O(N), N connections",
    handler: Handler::Connection(delete_users),
    ..ADMIN
};

/// Tells another node the users that the directory has now.
const USERS: u8 = 13;

/// Answers a request about users; `None` if it is about something else.
pub fn answer(node: &dyn NodePort, request: &[u8]) -> Option<Bytes> {
    let Some(users) = request.strip_prefix(&[USERS]) else { return denials::answer(node, request) };
    access::hear(node, &serde_json::from_slice(users).ok()?);
    Some(Bytes::from_static(if is_denying(node) { DENYING } else { &[1] }))
}

/// The answer while blocked commands that the change forbids are still being ended.
const DENYING: &[u8] = &[2];
/// How often that is waited for, and the pause in between.
const DENYING_LOOKS: u32 = 100;
const DENYING_PAUSE: Duration = Duration::from_millis(10);

fn is_denying(node: &dyn NodePort) -> bool {
    node.clients().list().iter().any(|client| client.is_being_denied())
}

/// What a change makes of the users, and its reply. An error leaves them as they are.
pub(super) type Change =
    Box<dyn Fn(&dyn NodePort, &mut Users, &mut ReplyBuffer) -> Result<(), CommandError> + Send + Sync>;

/// Has the directory record a change, and tells all nodes before the client hears of it.
pub(super) fn change(node: &Arc<dyn NodePort>, reply: &ReplyBuffer, change: Change) -> Flow {
    Flow::Wait(reply_to(node, reply, change))
}

/// The reply to a change, once that is made.
fn reply_to(node: &Arc<dyn NodePort>, reply: &ReplyBuffer, change: Change) -> BoxFuture<'static, Bytes> {
    let (node, version) = (Arc::clone(node), reply.version());
    Box::pin(async move {
        let mut reply = ReplyBuffer::new(version);
        match apply(&node, version, &change).await {
            Ok(done) => reply.raw(&done),
            Err(error) => error.write(&mut reply),
        }
        reply.take()
    })
}

/// Makes a change on all nodes, and returns its reply.
pub(super) async fn apply(
    node: &Arc<dyn NodePort>,
    version: larder_protocol::ProtocolVersion,
    change: &Change,
) -> Result<Bytes, CommandError> {
    let next = || {
        let (mut users, mut reply) = (node.users(), ReplyBuffer::new(version));
        let before = users.clone();
        change(&**node, &mut users, &mut reply)?;
        if users.bytes() > BYTES_MAX {
            return Err(CommandError::text("ERR the rules of all users would take more than 4 MiB together"));
        }
        if users != before {
            users.version += 1;
        }
        Ok((users, reply.take()))
    };
    let had_administrators = administrators::exist(&**node);
    let (users, reply) =
        agree("users", &node.clients().access.changes, next, |(users, _)| node.set_users(users)).await?;
    access::hear(&**node, &users);
    // They would hear of it anyway, a moment later.
    let request = [vec![USERS], serde_json::to_vec(&users).unwrap_or_default()].concat();
    let request = Bytes::from(request);
    for _ in 0..DENYING_LOOKS {
        let replies = OptionFuture::from(node.ask_other_nodes(request.clone())).await.unwrap_or_default();
        if !is_denying(&**node) && !replies.iter().any(|reply| reply == DENYING) {
            break;
        }
        tokio::time::sleep(DENYING_PAUSE).await;
    }
    if had_administrators {
        administrators::warn_if_none(&**node);
    }
    Ok(reply)
}

/// The user of this name as it is, or a new one that may do nothing.
pub(super) fn existing(node: &dyn NodePort, users: &mut Users, name: &[u8]) -> User {
    if let Some(record) = users.all.get(&Text(name.to_vec())) {
        return access::read(name, record.no, &record.rules.0);
    }
    users.last.0 += 1;
    if name == DEFAULT {
        let mut user = access::first(node);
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

fn may_use_channels(node: &dyn NodePort) -> bool {
    node.settings().get(setting!("acl-pubsub-default")) == "allchannels"
}

pub(super) fn store(users: &mut Users, user: &User) {
    users.all.insert(Text(user.name.clone()), UserRecord { no: user.no, rules: Text(user.rules()) });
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
        let deleted = names.iter().filter(|name| users.all.remove(name).is_some()).count();
        reply.integer(deleted as i64);
        Ok(())
    };
    Ok(change(context.node, reply, Box::new(apply)))
}

/// CONFIG SET has changed `requirepass`, which is the password of `default`. `None` if the setting alone says so, since nobody has
/// changed that user.
pub fn password_changed(node: &Arc<dyn NodePort>, reply: &ReplyBuffer) -> Option<BoxFuture<'static, Bytes>> {
    node.clients().access.find(DEFAULT)?;
    let apply = |node: &dyn NodePort, users: &mut Users, reply: &mut ReplyBuffer| {
        let mut user = existing(node, users, DEFAULT);
        let password = node.settings().get(setting!("requirepass"));
        let rule = if password.is_empty() { b"nopass".to_vec() } else { [b">", password.as_bytes()].concat() };
        let done = user.apply(b"resetpass", false).and_then(|()| user.apply(&rule, false));
        done.map_err(|error| CommandError::Other(format!("ERR {error}").into()))?;
        store(users, &user);
        reply.ok();
        Ok(())
    };
    Some(reply_to(node, reply, Box::new(apply)))
}

/// Takes over the users of an ACL file. Those that it lacks are deleted.
///
/// # Errors
/// If a line is wrong.
pub(super) fn replace(node: &dyn NodePort, users: &mut Users, text: &str) -> Result<(), CommandError> {
    let before = std::mem::take(&mut users.all);
    for (number, line) in text.lines().enumerate().map(|(at, line)| (at + 1, line.trim())) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let wrong = |why: String| CommandError::Other(format!("ERR line {number}: {why}; nothing was changed").into());
        let mut words = line.split_ascii_whitespace();
        let (Some("user"), Some(name)) = (words.next(), words.next()) else {
            return Err(wrong("it should begin with 'user' and a name".to_owned()));
        };
        let key = Text(name.as_bytes().to_vec());
        if users.all.contains_key(&key) {
            return Err(wrong(format!("user {name} is there twice")));
        }
        let no = before.get(&key).map_or_else(
            || {
                users.last.0 += 1;
                users.last
            },
            |record| record.no,
        );
        let mut user = new(node, name.as_bytes(), no);
        let rules = join_selectors(words.map(str::as_bytes))
            .map_err(|begin| wrong(format!("the selector {} does not end", String::from_utf8_lossy(&begin))))?;
        for rule in rules {
            let why = |error| wrong(format!("{}: {error}", String::from_utf8_lossy(&rule)));
            user.apply(&rule, may_use_channels(node)).map_err(why)?;
        }
        store(users, &user);
    }
    Ok(())
}
