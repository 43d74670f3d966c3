//! The configuration file: TOML with setting names as keys, or a `redis.conf` (`redis_file`).

use super::redis_file::{self, Directive, Directives};
use super::setting::{Change, Kind, Setting};
use super::store::SetError;
use super::table::{SETTINGS, find};
use super::text_file::{odd_space_hint, read_lines};
use larder_base::disk::replace_file;
use std::path::{Path, PathBuf};
use thiserror::Error;
use toml_edit::{Array, DocumentMut, Item, Value};

/// An error in a node's startup settings or in its configuration file.
#[derive(Debug, Error)]
pub enum ConfigFileError {
    /// CONFIG REWRITE without a file.
    #[error("The server is running without a config file")]
    None,
    /// It cannot be read or written.
    #[error("{0}: {1}")]
    Io(PathBuf, std::io::Error),
    /// It is not valid TOML.
    #[error("{0}: {1}")]
    Syntax(PathBuf, String),
    /// A wrong setting in the file, or among the flags.
    #[error("{place}{error}", place = .place.as_ref().map(|place| format!("{place}: ")).unwrap_or_default())]
    Value {
        /// File and line, if the setting came from a file.
        place: Option<String>,
        error: SetError,
    },
}

/// Parses names and values from `text`. `path` appears only in errors.
pub(super) fn pairs(path: &Path, text: &str) -> Result<Directives, ConfigFileError> {
    if redis_file::is_redis_conf(text) {
        return Directives::read(path, text);
    }
    let document = parse(path, text)?;
    let place = path.display().to_string();
    let mut list = Vec::new();
    for (name, item) in document.iter() {
        let text = item.as_value().and_then(|value| text_for(name, value)).ok_or_else(|| {
            let reason = "must be a string, an integer, true, false, or an array of strings".to_string();
            ConfigFileError::Value {
                place: Some(place.clone()),
                error: SetError::Invalid { name: name.into(), reason },
            }
        })?;
        list.push(Directive { name: name.to_string(), text, place: place.clone() });
    }
    Ok(Directives { list, ..Directives::default() })
}

pub(super) fn load(path: &Path) -> Result<String, ConfigFileError> {
    read_lines(path).map_err(|error| ConfigFileError::Io(path.into(), error))
}

fn parse(path: &Path, text: &str) -> Result<DocumentMut, ConfigFileError> {
    text.parse().map_err(|error: toml_edit::TomlError| {
        // The message quotes the line.
        let message = error.to_string();
        ConfigFileError::Syntax(path.into(), format!("{}{}", message.trim_end(), odd_space_hint(&message)))
    })
}

/// The text of the value of the setting `name`. Permissions keep their digits: `0o770` means the same as `770`.
fn text_for(name: &str, value: &Value) -> Option<String> {
    if let Value::Integer(number) = value
        && find(name).is_some_and(|(_, setting)| setting.kind == Kind::Mode)
    {
        return Some(number.display_repr().trim_start_matches("0o").to_owned());
    }
    text_of(value)
}

fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.value().clone()),
        Value::Integer(number) => Some(number.value().to_string()),
        Value::Boolean(yes) => Some(if *yes.value() { "yes" } else { "no" }.to_string()),
        Value::Array(words) => {
            let words: Option<Vec<String>> = words.iter().map(text_of).collect();
            words.map(|words| words.join(" "))
        }
        _ => None,
    }
}

/// Brings the file up to date with `values` (by row of the table) and replaces it in one step.
pub(super) fn write(path: &Path, values: &[Option<String>]) -> Result<(), ConfigFileError> {
    let text = updated(path, &load(path)?, values)?;
    replace_file(path, text.as_bytes()).map_err(|error| ConfigFileError::Io(path.into(), error))
}

/// The `text` of the file at `path`, brought up to date.
pub(super) fn updated(path: &Path, text: &str, values: &[Option<String>]) -> Result<String, ConfigFileError> {
    if redis_file::is_redis_conf(text) {
        return redis_file::updated(path, text, values);
    }
    let mut document = parse(path, text)?;
    for (setting, value) in SETTINGS.iter().zip(values) {
        let Some(value) = value else { continue };
        // If the file uses the setting's alias, keep it.
        let listed = setting.names().find(|name| document.contains_key(name));
        let name = listed.unwrap_or(setting.name);
        let listed = listed.is_some();
        if setting.change == Change::Fact || (!listed && value == setting.default) {
            continue;
        }
        let unchanged = document.get(name).and_then(Item::as_value).and_then(|value| text_for(name, value));
        let unchanged =
            unchanged.and_then(|old| super::value::parse(setting, &old).ok()).map(|old| setting.completed(None, old));
        if unchanged.as_ref() == Some(value) {
            continue;
        }
        let mut new = to_toml(setting, value);
        // `toml_edit` stores trailing spaces and comments with the value, so carry them over.
        if let Some(old) = document.get(name).and_then(Item::as_value) {
            *new.decor_mut() = old.decor().clone();
        }
        document[name] = Item::Value(new);
    }
    Ok(document.to_string())
}

fn to_toml(setting: &Setting, value: &str) -> Value {
    match setting.kind {
        Kind::Integer(..)
        | Kind::Capped(..)
        | Kind::Port
        | Kind::Bytes(..)
        | Kind::BytesOrPercent
        | Kind::BytesOrShare
        | Kind::BytesOrNever => value.parse::<i64>().map_or_else(|_| value.into(), Value::from),
        Kind::Words | Kind::KeyPatterns => Value::Array(value.split_whitespace().collect::<Array>()),
        _ => value.into(),
    }
}
