//! Errors between Lua and the server.

use mlua::{Error, Value};
use std::fmt;

/// Why a script has ended early.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Failure {
    /// The error line, prefix included.
    pub text: Vec<u8>,
    /// The chunk and the line of the script where it happened, if that is known.
    pub place: Option<(String, usize)>,
}

/// The error of a command or of a function in `redis`, on its way through Lua.
#[derive(Debug, Clone)]
pub struct ReplyError(pub Vec<u8>);

impl fmt::Display for ReplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

impl std::error::Error for ReplyError {}

/// An error that scripts see as `text`.
pub fn error(text: impl Into<Vec<u8>>) -> Error {
    Error::external(ReplyError(text.into()))
}

/// An mlua error as scripts see it.
enum LuaError {
    /// An error line, as a command answers it.
    Line(Vec<u8>),
    /// The text of an error, as Lua's own functions raise it.
    Text(Vec<u8>),
}

fn raised(error: &Error) -> LuaError {
    match error {
        Error::CallbackError { cause, .. } => raised(cause),
        Error::ExternalError(inner) => match inner.downcast_ref::<ReplyError>() {
            Some(ReplyError(line)) => LuaError::Line(line.clone()),
            None => LuaError::Text(inner.to_string().into_bytes()),
        },
        Error::RuntimeError(text) => LuaError::Text(text.clone().into_bytes()),
        other => LuaError::Text(other.to_string().into_bytes()),
    }
}

/// What a script reads of an error value: the text of a table, or of an error of this crate; `None` for anything else.
pub fn text(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::Error(error) => match raised(error) {
            LuaError::Line(text) | LuaError::Text(text) => Some(text),
        },
        Value::Table(table) => match table.raw_get("err") {
            Ok(Value::String(text)) => Some(text.as_bytes().to_vec()),
            _ => None,
        },
        _ => None,
    }
}

/// Whether an error value is the reply of a command, so that scripts get it as a table.
pub fn is_reply(value: &Value) -> bool {
    matches!(value, Value::Error(error) if matches!(raised(error), LuaError::Line(_)))
}

/// The error line for a value that has ended a script.
pub fn line(value: &Value) -> Vec<u8> {
    let text = match value {
        Value::Error(error) => match raised(error) {
            LuaError::Line(line) => return line,
            LuaError::Text(text) => text,
        },
        Value::Table(_) => return text(value).unwrap_or_else(|| b"ERR unknown error".to_vec()),
        Value::String(text) => text.as_bytes().to_vec(),
        Value::Nil => b"nil".to_vec(),
        other => other.to_string().unwrap_or_default().into_bytes(),
    };
    [b"ERR ", &text[..]].concat()
}
