//! Parses paths. Spaces may stand between any two tokens.
//!
//! ```text
//! segment     .name   .*   [selector]   .[selector]   ..name   ..*   ..[selector]
//! selector    *   'key','key'   0,-1   start:end:step   ?filter
//! filter      term   term operator term   !filter   (filter)   filter && filter   filter || filter
//! term        @segments   $segments   number   'string'   true   false   null
//! ```

use super::filter::{Filter, Operator, Term};
use super::{Segment, Selector};
use crate::{Error, Parsed, quote};
use smallvec::SmallVec;

/// The most filters and parentheses inside each other.
const NESTING_MAX: usize = 32;

pub(super) fn parse(text: &str, is_legacy: bool) -> Result<Vec<Segment>, Error> {
    let mut parser = Parser { rest: if is_legacy { text } else { &text[1..] }, length: text.len(), nesting: 0 };
    let mut segments = Vec::new();
    if is_legacy && !text.starts_with(['.', '[']) {
        segments.push(Segment { descends: false, selector: parser.name()? });
    }
    segments.append(&mut parser.segments()?);
    if parser.peek().is_some() { Err(parser.expected("'.' or '['")) } else { Ok(segments) }
}

struct Parser<'a> {
    rest: &'a str,
    /// Of the whole path.
    length: usize,
    nesting: usize,
}

fn canonical(string: &str) -> Vec<u8> {
    let mut text = Vec::with_capacity(string.len() + 2);
    quote(string, &mut text);
    text
}

impl<'a> Parser<'a> {
    fn expected(&self, expected: &'static str) -> Error {
        Error::Path { position: self.length - self.rest.len() + 1, expected }
    }

    fn peek(&mut self) -> Option<char> {
        self.rest = self.rest.trim_start_matches(' ');
        self.rest.chars().next()
    }

    fn take(&mut self, token: &str) -> bool {
        self.peek();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn require(&mut self, token: &str, expected: &'static str) -> Result<(), Error> {
        if self.take(token) { Ok(()) } else { Err(self.expected(expected)) }
    }

    fn take_while(&mut self, belongs: impl Fn(char) -> bool) -> &'a str {
        self.peek();
        let (taken, rest) = self.rest.split_at(self.rest.find(|next| !belongs(next)).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    /// Items with `separator` between them.
    fn list<T, L: Extend<T> + Default>(
        &mut self,
        separator: &str,
        item: fn(&mut Self) -> Result<T, Error>,
    ) -> Result<L, Error> {
        let mut all = L::default();
        loop {
            all.extend([item(self)?]);
            if !self.take(separator) {
                return Ok(all);
            }
        }
    }

    fn segments(&mut self) -> Result<Vec<Segment>, Error> {
        let mut segments = Vec::new();
        loop {
            let descends = self.take("..");
            let has_dot = descends || self.take(".");
            let selector = match self.take("[") {
                true => self.bracket()?,
                false if has_dot => self.name()?,
                false => return Ok(segments),
            };
            segments.push(Segment { descends, selector });
        }
    }

    fn name(&mut self) -> Result<Selector, Error> {
        if self.take("*") {
            return Ok(Selector::All);
        }
        match self.take_while(|next| next.is_ascii_alphanumeric() || !next.is_ascii() || "-_`~+#%$^/:@".contains(next))
        {
            "" => Err(self.expected("a name, '*' or '['")),
            name => Ok(Selector::Keys(SmallVec::from([canonical(name)]))),
        }
    }

    fn bracket(&mut self) -> Result<Selector, Error> {
        let selector = match self.peek() {
            Some('\'' | '"') => Selector::Keys(self.list(",", Self::string)?),
            _ if self.take("*") => Selector::All,
            _ if self.take("?") => Selector::Filter(Box::new(self.filter()?)),
            _ if self.take(":") => self.slice(0)?,
            _ => match self.list::<_, SmallVec<i64, 1>>(",", Self::integer)? {
                indexes if indexes.len() == 1 && self.take(":") => self.slice(indexes[0])?,
                indexes => Selector::Indexes(indexes),
            },
        };
        self.require("]", "']'").map(|()| selector)
    }

    fn integer(&mut self) -> Result<i64, Error> {
        let missing = self.expected("an index, a quoted key, '*' or '?'");
        self.take_while(|next| next == '-' || next.is_ascii_digit()).parse().map_err(|_| missing)
    }

    /// The rest of a slice, after its first colon.
    fn slice(&mut self, start: i64) -> Result<Selector, Error> {
        let end = if matches!(self.peek(), Some(':' | ']')) { i64::MAX } else { self.integer()? };
        let step = if self.take(":") && self.peek() != Some(']') { self.integer()? } else { 1 };
        match usize::try_from(step) {
            Ok(step @ 1..) => Ok(Selector::Slice { start, end, step }),
            _ => Err(self.expected("a positive step")),
        }
    }

    /// A string in either kind of quotes. A backslash escapes only a quote or a backslash, so that regular expressions
    /// keep theirs.
    fn string(&mut self) -> Result<Vec<u8>, Error> {
        let closing = self.peek().filter(|next| matches!(next, '\'' | '"')).ok_or(self.expected("a quoted key"))?;
        let (mut string, mut characters) = (String::new(), self.rest[1..].chars());
        while let Some(next) = characters.next() {
            match next {
                '\\' if characters.as_str().starts_with([closing, '\\']) => string.extend(characters.next()),
                _ if next == closing => {
                    self.rest = characters.as_str();
                    return Ok(canonical(&string));
                }
                _ => string.push(next),
            }
        }
        Err(self.expected("a closing quote"))
    }

    fn filter(&mut self) -> Result<Filter, Error> {
        self.list("||", |parser| parser.list("&&", Self::test).map(Filter::All)).map(Filter::any)
    }

    fn test(&mut self) -> Result<Filter, Error> {
        self.nesting += 1;
        let test = if self.nesting > NESTING_MAX {
            return Err(Error::TooComplex);
        } else if self.take("!") {
            Filter::Not(Box::new(self.test()?))
        } else if self.take("(") {
            let inner = self.filter()?;
            self.require(")", "an operator or ')'").map(|()| inner)?
        } else {
            let left = self.term()?;
            match Operator::ALL.into_iter().find(|(token, _)| self.take(token)) {
                Some((_, operator)) => Filter::Compare(left, operator, self.term()?),
                None => Filter::Exists(left),
            }
        };
        self.nesting -= 1;
        Ok(test)
    }

    fn term(&mut self) -> Result<Term, Error> {
        match self.peek() {
            Some('\'' | '"') => self.string().map(Term::Literal),
            _ if self.take("@") => self.segments().map(Term::Current),
            _ if self.take("$") => self.segments().map(Term::Root),
            _ => {
                let missing = self.expected("'@', '$', a number, a quoted string, true, false or null");
                let word = self.take_while(|next| next.is_ascii_alphanumeric() || "+-.".contains(next));
                Parsed::new(word.as_bytes()).map(|parsed| Term::Literal(parsed.text)).map_err(|_| missing)
            }
        }
    }
}
