//! The tokens of a query, with its parameters substituted. A parameter is always a value, never syntax.

use super::{QUERY_BYTES_MAX, QueryOptions};
use crate::text::{self, excerpt};
use crate::{Error, Result};
use larder_base::feature_level::FeatureLevel;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The punctuation that has a meaning between words. Any other only separates them.
const OPERATORS: &[u8] = b"()[]{}|-~@:;*%$=\"'";

pub(super) struct Input<'a> {
    /// What has not been read yet.
    pub rest: &'a [u8],
    length: usize,
    dialect: u8,
    level: FeatureLevel,
    parameters: BTreeMap<&'a [u8], &'a [u8]>,
    /// How many more bytes may be substituted, so that repeating a large parameter cannot multiply the work.
    budget: usize,
}

impl<'a> Input<'a> {
    pub fn new(query: &'a [u8], options: QueryOptions<'a>) -> Result<Self> {
        if query.len() > QUERY_BYTES_MAX {
            return Err(Error(format!("ERR The query is too long: the limit is {QUERY_BYTES_MAX} bytes")));
        }
        let (mut parameters, mut budget) = (BTreeMap::new(), QUERY_BYTES_MAX);
        for &(name, value) in options.parameters {
            if parameters.insert(name, value).is_some() {
                return Err(Error(format!("ERR Duplicate parameter `{}`", excerpt(name))));
            }
            budget += 2 * value.len();
        }
        Ok(Self {
            rest: query,
            length: query.len(),
            dialect: options.dialect,
            level: options.level,
            parameters,
            budget,
        })
    }

    pub fn offset(&self) -> usize {
        self.length - self.rest.len()
    }

    pub fn error(&self, reason: &str) -> Error {
        let near = if self.rest.is_empty() { "the end".into() } else { excerpt(self.rest) };
        Error(format!("ERR Syntax error at offset {} near {near}: {reason}", self.offset()))
    }

    pub fn take(&mut self, length: usize) -> &'a [u8] {
        let taken;
        (taken, self.rest) = self.rest.split_at(length);
        taken
    }

    pub fn skip_spaces(&mut self) {
        self.rest = self.rest.trim_ascii_start();
    }

    /// In dialect 1, single quotes are mere punctuation.
    fn is_separator(&self, byte: u8) -> bool {
        !OPERATORS.contains(&byte) || byte == b'\'' && self.dialect < 2
    }

    pub fn skip_separators(&mut self) {
        while self.rest.first().is_some_and(|byte| self.is_separator(*byte)) && !self.is_at_word() {
            self.take(1);
        }
    }

    /// Skips the punctuation that directly follows a word, as in `a.b` and `it's`. True if another word follows.
    pub fn skip_joint(&mut self) -> bool {
        let is_joint = |byte: &u8| *byte == b'\'' || !OPERATORS.contains(byte) && !byte.is_ascii_whitespace();
        while self.rest.first().is_some_and(is_joint) && !self.is_at_word() {
            self.take(1);
        }
        self.is_at_word()
    }

    pub fn is_at_word(&self) -> bool {
        text::starts_with_word(self.rest)
    }

    /// Reads a token if it comes next, in either case.
    pub fn eat_adjacent(&mut self, token: &str) -> bool {
        let is_next = self.rest.get(..token.len()).is_some_and(|it| it.eq_ignore_ascii_case(token.as_bytes()));
        self.take(if is_next { token.len() } else { 0 });
        is_next
    }

    pub fn eat(&mut self, token: &str) -> bool {
        self.skip_spaces();
        self.eat_adjacent(token)
    }

    /// Reads both tokens, or neither.
    pub fn eat_pair(&mut self, first: &str, second: &str) -> bool {
        self.skip_spaces();
        let unread = self.rest;
        let are_next = self.eat(first) && self.eat(second);
        if !are_next {
            self.rest = unread;
        }
        are_next
    }

    pub fn expect(&mut self, token: &str) -> Result<()> {
        if self.eat(token) { Ok(()) } else { Err(self.error(&format!("expected '{token}'"))) }
    }

    /// An unescaped word.
    pub fn word(&mut self) -> Result<Cow<'a, [u8]>> {
        match text::word_length(self.rest) {
            0 => Err(self.error("expected a word")),
            length => Ok(text::unescape(self.take(length))),
        }
    }

    /// The length up to the first of these bytes that is not escaped.
    pub fn length_until(&self, ends: &[u8]) -> Option<usize> {
        let mut length = 0;
        while !ends.contains(self.rest.get(length)?) {
            length += 1 + usize::from(self.rest[length] == b'\\');
        }
        Some(length)
    }

    /// The text between quotes, with its escapes, if a quote comes next.
    pub fn quoted(&mut self) -> Result<Option<&'a [u8]>> {
        match *self.rest {
            [quote @ (b'"' | b'\''), ..] => {
                self.take(1);
                // RedisVL does not escape a backslash at the end of a phrase.
                let length = self.length_until(&[quote]).or_else(|| memchr::memrchr(quote, self.rest));
                let length = length.ok_or_else(|| self.error("the quote is not closed"))?;
                Ok(Some(&self.take(length + 1)[..length]))
            }
            _ => Ok(None),
        }
    }

    /// Whether `w'` comes next. In dialect 1, it may also be the last word before a closing quote.
    pub fn is_at_wildcard(&self) -> bool {
        self.rest.strip_prefix(b"w'").is_some_and(|rest| {
            self.dialect >= 2 || text::starts_with_word(rest) || matches!(rest, [b'*' | b'?' | b'$', ..])
        })
    }

    /// The pattern in `w'...'` with its escapes, if that comes next. It may be a parameter.
    pub fn wildcard(&mut self) -> Result<Option<&'a [u8]>> {
        if !self.is_at_wildcard() {
            return Ok(None);
        }
        if self.dialect < 2 {
            return Err(self.error("wildcard patterns need DIALECT 2"));
        }
        if self.eat_adjacent("w'") && self.rest.starts_with(b"$") {
            let pattern = self.blob()?;
            return self.expect("'").map(|()| Some(pattern));
        }
        let length = self.length_until(b"'").ok_or_else(|| self.error("the quote is not closed"))?;
        Ok(Some(&self.take(length + 1)[..length]))
    }

    /// The value of the parameter that must come next.
    pub fn blob(&mut self) -> Result<&'a [u8]> {
        if self.dialect < 2 {
            return Err(self.error("parameters and vector queries need DIALECT 2"));
        }
        self.expect("$")?;
        let name = self.word()?;
        let value = self.parameters.get(&*name).copied();
        let value = value.ok_or_else(|| Error(format!("ERR No such parameter `{}`", excerpt(&name))))?;
        let budget = self.budget.checked_sub(value.len());
        self.budget = budget.ok_or_else(|| Error("ERR The query is too long with its repeated parameters".into()))?;
        Ok(value)
    }

    /// The value of a parameter, if one comes next.
    fn parameter(&mut self) -> Result<Option<&'a [u8]>> {
        self.rest.starts_with(b"$").then(|| self.blob()).transpose()
    }

    /// The value of a parameter as a word or a tag, if one comes next. As in Redis, a backslash is removed before
    /// punctuation or a space, and stays before anything else.
    pub fn term_parameter(&mut self) -> Result<Option<Cow<'a, [u8]>>> {
        let Some(mut rest) = self.parameter()? else { return Ok(None) };
        if self.level < FeatureLevel::ESCAPED_PARAMETERS || !rest.contains(&b'\\') {
            return Ok(Some(rest.into()));
        }
        let is_escapable = |byte: &u8| byte.is_ascii_punctuation() || matches!(byte, b' ' | b'\t'..=b'\r');
        let plain = std::iter::from_fn(|| {
            let byte = rest.split_off_first()?;
            if *byte == b'\\' && rest.first().is_some_and(is_escapable) { rest.split_off_first() } else { Some(byte) }
        });
        Ok(Some(plain.copied().collect()))
    }

    /// A number, a name or a parameter, in brackets or in an attribute.
    pub fn value(&mut self) -> Result<&'a [u8]> {
        self.skip_spaces();
        if let Some(value) = self.parameter()? {
            return Ok(value);
        }
        match self.length_until(b" \t\r\n,;|=()[]{}").unwrap_or(self.rest.len()) {
            0 => Err(self.error("expected a value")),
            length => Ok(self.take(length)),
        }
    }

    /// A value that `parse` accepts.
    pub fn parsed<T>(&mut self, expected: &str, parse: fn(&[u8]) -> Option<T>) -> Result<T> {
        self.skip_spaces();
        let unread = self.rest;
        parse(self.value()?).ok_or_else(|| {
            self.rest = unread;
            self.error(&format!("expected {expected}"))
        })
    }

    pub fn number(&mut self) -> Result<f64> {
        self.skip_spaces();
        let is_negated = matches!(self.rest, [b'-' | b'+', b'$', ..]) && self.take(1) == b"-";
        self.parsed("a number", text::number).map(|number| if is_negated { -number } else { number })
    }

    pub fn magnitude(&mut self) -> Result<f64> {
        self.parsed("a number that is not negative", |it| text::number(it).filter(|&number| number >= 0.0))
    }

    /// Parses a count, capped at `u32::MAX`: no index has more documents.
    pub fn count(&mut self) -> Result<usize> {
        Ok(self.parsed("an integer that is not negative", text::count)?.min(u32::MAX as usize))
    }
}
