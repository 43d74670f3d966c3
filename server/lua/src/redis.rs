//! The table `redis` that scripts find.

use crate::decode;
use crate::failure::error;
use crate::host::{HOST, LogLevel};
use crate::stack::{self, Slot, Stack};
use crate::vm::Shared;
use larder_protocol::double::DoubleText;
use larder_protocol::{Args, ProtocolVersion, ReplyBuffer};
use mlua::{Lua, MultiValue, Table, Value};
use sha1::{Digest, Sha1};
use std::fmt::Write as _;
use std::rc::Rc;

/// A buffer that has grown larger than this is not kept.
const KEPT_BYTES_MAX: usize = 64 * 1024;
/// A message for the log is cut to this length.
const LOG_BYTES_MAX: usize = 64 * 1024;

/// The arguments of a command that a script calls, and its reply. Reused, so that calls do not allocate.
#[derive(Default)]
pub struct Command {
    bytes: Vec<u8>,
    ranges: Vec<(u32, u32)>,
    reply: ReplyBuffer,
}

impl Command {
    /// # Errors
    /// What Redis says about arguments that no command can have.
    fn encode(&mut self, stack: &Stack<'_>) -> Result<(), &'static str> {
        if stack.arguments() == 0 {
            return Err("ERR Please specify at least one argument for this redis lib call");
        }
        for at in 0..stack.arguments() {
            let start = self.bytes.len() as u32;
            match stack.get(at) {
                // One string may be passed thousands of times.
                Slot::Text(text) if stack.is_too_long(self.bytes.len() + text.len()) => {
                    return Err("ERR the arguments of the command take more memory than a script may have");
                }
                Slot::Text(text) => self.bytes.extend_from_slice(text),
                Slot::Number(number) => self.number(number),
                _ => return Err("ERR Lua redis lib command arguments must be strings or integers"),
            }
            self.ranges.push((start, self.bytes.len() as u32));
        }
        Ok(())
    }

    fn number(&mut self, number: f64) {
        // The sum of the negative zero and zero is zero.
        self.bytes.extend_from_slice(DoubleText::new(number + 0.0).as_bytes());
    }

    fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.ranges)
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.ranges.clear();
        self.reply.truncate(0);
        if self.bytes.capacity() + self.reply.capacity() > KEPT_BYTES_MAX {
            *self = Self::default();
        }
    }
}

/// Executes the command of `redis.call` and `redis.pcall`. The first `raises` an error that the second returns as a
/// table.
fn call(stack: &mut Stack<'_>, shared: &Shared, raises: bool) -> mlua::Result<()> {
    let (mut command, version) = (shared.command.take().unwrap_or_default(), shared.version.get());
    let encoded = command.encode(stack);
    let Command { bytes, ranges, reply } = &mut *command;
    reply.set_version(version);
    match encoded {
        Ok(()) => crate::brief::in_host(|host| host.call(Args::new(bytes, ranges), reply)),
        Err(text) => reply.error(text),
    }
    let result = match decode::error_line(reply.as_slice()).filter(|_| raises) {
        Some(line) => Err(error(line)),
        None => decode::reply(stack, reply.as_slice(), version),
    };
    command.clear();
    shared.command.set(Some(command));
    result
}

/// Builds the table `redis`. `version` is the Redis version that it reports.
pub fn table(lua: &Lua, shared: &Rc<Shared>, version: (u8, u8, u8)) -> mlua::Result<Table> {
    let redis = lua.create_table()?;
    for (name, raises) in [("call", true), ("pcall", false)] {
        let own = Rc::clone(shared);
        redis.set(name, stack::function(lua, move |stack| call(stack, &own, raises), |error, _| error)?)?;
    }
    let own = Rc::clone(shared);
    redis.set(
        "setresp",
        lua.create_function(move |_, args: MultiValue| {
            if args.len() != 1 {
                return Err(error("ERR redis.setresp() requires one argument."));
            }
            own.version.set(match number(args.front()) {
                Some(2.0) => ProtocolVersion::Resp2,
                Some(3.0) => ProtocolVersion::Resp3,
                _ => return Err(error("ERR RESP version must be 2 or 3.")),
            });
            Ok(())
        })?,
    )?;
    replies(lua, &redis)?;
    replication(lua, &redis)?;
    logging(lua, &redis)?;
    redis.set("sha1hex", lua.create_function(|_, args: MultiValue| sha1hex(&args))?)?;
    redis.set("acl_check_cmd", stack::function(lua, may_call, |error, _| error)?)?;
    let (major, minor, patch) = version;
    redis.set("REDIS_VERSION", format!("{major}.{minor}.{patch}"))?;
    redis.set("REDIS_VERSION_NUM", u32::from(major) << 16 | u32::from(minor) << 8 | u32::from(patch))?;
    Ok(redis)
}

/// A table with one field.
fn tagged(lua: &Lua, name: &str, text: &[u8]) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(name, lua.create_string(text)?)?;
    Ok(Value::Table(table))
}

fn number(value: Option<&Value>) -> Option<f64> {
    match value? {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        Value::String(text) => text.to_str().ok()?.trim().parse().ok(),
        _ => None,
    }
}

/// `error_reply` and `status_reply`.
fn replies(lua: &Lua, redis: &Table) -> mlua::Result<()> {
    const WRONG: &[u8] = b"ERR wrong number or type of arguments";
    redis.set(
        "status_reply",
        lua.create_function(|lua, args: MultiValue| match (args.len(), args.front()) {
            (1, Some(Value::String(text))) => tagged(lua, "ok", &text.as_bytes()),
            _ => tagged(lua, "err", WRONG),
        })?,
    )?;
    redis.set(
        "error_reply",
        lua.create_function(|lua, args: MultiValue| {
            let (1, Some(Value::String(text))) = (args.len(), args.front()) else { return tagged(lua, "err", WRONG) };
            let text = text.as_bytes();
            // A text that begins with `-` has its code; one without a space consists of nothing else.
            let line = text.strip_prefix(b"-").unwrap_or(&text);
            match line.len() == text.len() && !line.contains(&b' ') {
                true => tagged(lua, "err", &[b"ERR ", line].concat()),
                false => tagged(lua, "err", line),
            }
        })?,
    )
}

/// Redis's replication controls. They have no effect here: writes always reach every replica.
fn replication(lua: &Lua, redis: &Table) -> mlua::Result<()> {
    for (name, bits) in [("NONE", 0), ("AOF", 1), ("REPLICA", 2), ("SLAVE", 2), ("ALL", 3)] {
        redis.set(format!("REPL_{name}"), bits)?;
    }
    redis.set("replicate_commands", lua.create_function(|_, ()| Ok(true))?)?;
    redis.set(
        "set_repl",
        lua.create_function(|_, args: MultiValue| match (args.len(), number(args.front())) {
            (1, Some(bits)) if (0.0..4.0).contains(&bits) => Ok(()),
            (1, _) => Err(error("ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")),
            _ => Err(error("ERR redis.set_repl() requires one argument.")),
        })?,
    )?;
    // There is no debugger.
    redis.set("breakpoint", lua.create_function(|_, ()| Ok(false))?)?;
    redis.set("debug", lua.create_function(|_, _: MultiValue| Ok(()))?)
}

/// `log` and its levels.
pub fn logging(lua: &Lua, redis: &Table) -> mlua::Result<()> {
    for (number, name) in ["DEBUG", "VERBOSE", "NOTICE", "WARNING"].into_iter().enumerate() {
        redis.set(format!("LOG_{name}"), number)?;
    }
    redis.set(
        "log",
        lua.create_function(|_, args: MultiValue| {
            if args.len() < 2 {
                return Err(error("ERR redis.log() requires two arguments or more."));
            }
            let Some(level) = number(args.front()) else {
                return Err(error("ERR First argument must be a number (log level)."));
            };
            let Some(level) = LogLevel::ALL.get(level as usize).filter(|_| level >= 0.0) else {
                return Err(error("ERR Invalid log level."));
            };
            let mut left = LOG_BYTES_MAX;
            let cut = |mut word: Vec<u8>| {
                word.truncate(left);
                word.shrink_to_fit();
                (left > 0).then(|| {
                    left -= word.len();
                    word
                })
            };
            let words: Vec<Vec<u8>> = args.iter().skip(1).filter_map(string).map_while(cut).collect();
            HOST.with(|host| host.log(*level, &words.join(&b' ')));
            Ok(())
        })?,
    )
}

/// A string, or the text of a number.
fn string(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => Some(text.as_bytes().to_vec()),
        Value::Integer(_) | Value::Number(_) => value.to_string().ok().map(String::into_bytes),
        _ => None,
    }
}

fn sha1hex(args: &MultiValue) -> mlua::Result<String> {
    if args.len() != 1 {
        return Err(error("ERR wrong number of arguments"));
    }
    Ok(hex(&args.front().and_then(string).unwrap_or_default()))
}

/// The SHA-1 digest of `text`, in hexadecimal digits: the name of a script.
pub fn hex(text: &[u8]) -> String {
    Sha1::digest(text).iter().fold(String::with_capacity(40), |mut hex, byte| {
        let _ = write!(hex, "{byte:02x}");
        hex
    })
}

fn may_call(stack: &mut Stack<'_>) -> mlua::Result<()> {
    if stack.arguments() == 0 {
        return Err(error("ERR Please specify at least one argument for this redis.acl_check_cmd() call"));
    }
    let mut command = Command::default();
    command.encode(stack).map_err(error)?;
    let may = HOST.with(|host| host.may_call(command.args()));
    stack.push(Slot::Boolean(may.ok_or_else(|| error("ERR Invalid command passed to redis.acl_check_cmd()"))?));
    Ok(())
}
