//! The text protocol, apart from the meta commands.

use crate::command::{Arithmetic, Command, Digits, Mode, Store};
use crate::counters::{Counted, Counters};
use crate::reply::{Reply, put, unsigned};
use crate::{Decoder, Flow, KEY_BYTES_MAX, LOGIN_BYTES_MAX, Rest, VERSION, stats};
use bytes::BytesMut;
use std::ops::Range;

/// Only a retrieval may have a longer line. It is decoded in pieces of this length.
const LINE_BYTES_MAX: usize = 8192;
/// More words than any classic command has.
const WORDS_MAX: usize = 8;

pub(crate) const BAD_FORMAT: &str = "CLIENT_ERROR bad command line format";
pub(crate) const BAD_CHUNK: &str = "CLIENT_ERROR bad data chunk";
pub(crate) const TOO_LARGE: &str = "SERVER_ERROR object too large for cache";
pub(crate) const NON_NUMERIC: &str = "CLIENT_ERROR cannot increment or decrement non-numeric value";
const BAD_EXPTIME: &str = "CLIENT_ERROR invalid exptime argument";
const UNKNOWN: &str = "ERROR";

/// `get`, `gets`, `gat` or `gats`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Retrieval {
    with_cas: bool,
    exptime: Option<i64>,
}

pub(crate) enum Answer {
    Value {
        key: Range<usize>,
        with_cas: bool,
    },
    /// The last line of a retrieval.
    End(&'static str),
    /// This line if the command succeeds; nothing at all if it is empty.
    Outcome(&'static str),
    Number,
    /// This line if the login succeeds.
    Login(&'static str),
    Version,
    Stats(stats::Group),
}

impl From<Answer> for crate::Answer {
    fn from(answer: Answer) -> Self {
        Self::Text(answer)
    }
}

pub(crate) fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    line.split(|byte| *byte == b' ').filter(|word| !word.is_empty())
}

/// A decimal number that may have a plus sign.
pub(crate) fn number<T: TryFrom<u64>>(word: &[u8]) -> Option<T> {
    unsigned(word.strip_prefix(b"+").unwrap_or(word))?.try_into().ok()
}

pub(crate) fn exptime(word: &[u8]) -> Option<i64> {
    word.strip_prefix(b"-").map_or_else(|| number(word), |digits| i64::try_from(unsigned(digits)?).ok().map(|it| -it))
}

/// The length of a value.
pub(crate) fn length(word: &[u8]) -> Option<usize> {
    number::<i32>(word).filter(|length| *length <= i32::MAX - 2).map(|length| length as usize)
}

/// A classic request other than a retrieval.
struct Request<'a> {
    /// Without the name and `noreply`.
    args: &'a [&'a [u8]],
    is_quiet: bool,
    /// Where the line ends.
    end: usize,
}

impl Request<'_> {
    fn unless_quiet(&self, line: &'static str) -> &'static str {
        if self.is_quiet { "" } else { line }
    }
}

impl<'a> Decoder<'a> {
    /// The next piece of a line, where the one after it begins, and whether the line ends there.
    fn piece(&self) -> Option<(&'a [u8], usize, bool)> {
        let window = &self.input[self.at..self.input.len().min(self.at + LINE_BYTES_MAX)];
        match memchr::memchr(b'\n', window) {
            Some(end) => Some((window[..end].strip_suffix(b"\r").unwrap_or(&window[..end]), self.at + end + 1, true)),
            None if window.len() < LINE_BYTES_MAX => None,
            None => {
                let end = memchr::memrchr(b' ', window).map_or(window.len(), |space| space + 1);
                Some((&window[..end], self.at + end, false))
            }
        }
    }

    pub(crate) fn line(&mut self, line: &'static str) -> Flow {
        self.answer(crate::Answer::Line(line))
    }

    pub(crate) fn text(&mut self) -> Flow {
        let Some((line, end, is_whole)) = self.piece() else { return Flow::End };
        let mut words = words(line);
        let name = words.next().unwrap_or_default();
        let is_retrieval = matches!(name, b"get" | b"gets" | b"gat" | b"gats") && self.limits.is_authenticated;
        match name {
            b"get" | b"gets" | b"mg" | b"mn" => {}
            b"stats" if !self.state.answers.is_empty() => return Flow::End,
            _ if self.has_probe => return Flow::End,
            _ => {}
        }
        match name {
            _ if is_retrieval => return self.retrieve(name, words, end, is_whole),
            _ if !is_whole => return self.answer(crate::Answer::Close),
            b"mg" | b"ms" | b"md" | b"ma" | b"me" if self.limits.is_authenticated => return self.meta(line, end),
            _ => {}
        }
        let (mut args, mut count) = ([&[][..]; WORDS_MAX], 0);
        for word in words.take(WORDS_MAX) {
            (args[count], count) = (word, count + 1);
        }
        // A key may be called `noreply`, too.
        let is_quiet = args[..count].last().is_some_and(|last| *last == b"noreply") && (count > 1 || name != b"delete");
        let request = Request { args: &args[..count - usize::from(is_quiet)], is_quiet, end };
        let mode = match name {
            b"set" if !self.limits.is_authenticated => return self.log_in(&request),
            _ if !self.limits.is_authenticated => {
                self.at = end;
                return self.line("CLIENT_ERROR unauthenticated");
            }
            b"set" | b"cas" => Mode::Set,
            b"add" => Mode::Add,
            b"replace" => Mode::Replace,
            b"append" => Mode::Append,
            b"prepend" => Mode::Prepend,
            _ => {
                self.at = end;
                return self.without_value(name, &request).unwrap_or_else(|error| self.refuse(&request, error));
            }
        };
        self.store(mode, name == b"cas", &request)
    }

    fn refuse(&mut self, request: &Request<'_>, error: &'static str) -> Flow {
        self.at = request.end;
        self.line(if error == UNKNOWN { error } else { request.unless_quiet(error) })
    }

    fn retrieve(
        &mut self,
        name: &'a [u8],
        mut words: impl Iterator<Item = &'a [u8]>,
        line_end: usize,
        is_whole: bool,
    ) -> Flow {
        let (first, touches) = (words.next(), name[1] == b'a');
        let exptime = first.filter(|_| touches).and_then(exptime);
        if first.is_none() || touches && exptime.is_none() {
            (self.at, self.state.rest) = (line_end, if is_whole { Rest::Nothing } else { Rest::Line });
            return self.line(if first.is_none() { UNKNOWN } else { BAD_EXPTIME });
        }
        let (retrieval, before_keys) =
            (Retrieval { with_cas: name.ends_with(b"s"), exptime }, first.filter(|_| touches));
        (self.at, self.state.rest) = (self.range_of(before_keys.unwrap_or(name)).end, Rest::Keys(retrieval));
        self.keys(retrieval)
    }

    /// Decodes the next piece of a retrieval. Each key is a command, since a retrieval is not atomic.
    pub(crate) fn keys(&mut self, Retrieval { with_cas, exptime }: Retrieval) -> Flow {
        let Some((piece, end, is_last)) = self.piece() else { return Flow::End };
        self.at = end;
        if piece.len() > KEY_BYTES_MAX && words(piece).any(|key| key.len() > KEY_BYTES_MAX) {
            self.state.rest = if is_last { Rest::Nothing } else { Rest::Line };
            return self.answer(Answer::End(BAD_FORMAT).into());
        }
        let counted = if exptime.is_some() { Counted::Touch } else { Counted::Get };
        for key in words(piece) {
            match exptime {
                Some(exptime) => self.batch.push(&[b"MC.TOUCH", key, Digits::new().of(exptime)]),
                None if with_cas => self.batch.push(&[b"MC.GET", key, b"WITHCAS"]),
                None => self.batch.push(&[b"MC.GET", key]),
            }
            self.state.answers.push((Answer::Value { key: self.range_of(key), with_cas }.into(), counted));
        }
        if is_last {
            self.state.rest = Rest::Nothing;
            self.answer(Answer::End("END").into());
        }
        Flow::Next
    }

    /// The value that begins at `start`, once it has arrived, unless its line end is wrong. The request ends there.
    pub(crate) fn value(&mut self, start: usize, length: usize) -> Option<Option<&'a [u8]>> {
        self.has_arrived(start + length + 2).then(|| {
            self.at = start + length + 2;
            self.input[start..self.at].strip_suffix(b"\r\n")
        })
    }

    /// Skips a value that is too large, and responds with `error`.
    pub(crate) fn refuse_value(&mut self, store: &Store<'_>, start: usize, length: usize, error: &'static str) -> Flow {
        (self.at, self.state.rest) = (start, Rest::Bytes(length + 2));
        self.counted = Counted::TooLarge;
        if store.deletes_if_refused() {
            self.batch.push(&[b"MC.DEL", store.key]);
            self.answer(Answer::Outcome("").into());
        }
        self.line(error)
    }

    fn store(&mut self, mode: Mode, has_cas: bool, request: &Request<'_>) -> Flow {
        let (args, wanted) = (request.args, 4 + usize::from(has_cas));
        if args.len() != wanted && args.len() + usize::from(request.is_quiet) != wanted + 1 {
            return self.refuse(request, UNKNOWN);
        }
        let parse = || {
            let (key, cas) = (Some(args[0]).filter(|key| key.len() <= KEY_BYTES_MAX)?, args.get(4).filter(|_| has_cas));
            let (flags, exptime, cas) =
                (number(args[1])?, exptime(args[2])?, cas.map_or(Some(None), |it| number(it).map(Some))?);
            Some((Store { mode, key, flags, exptime, cas, with_cas: false, or_stale: false }, length(args[3])?))
        };
        let Some((store, length)) = parse() else { return self.refuse(request, BAD_FORMAT) };
        if length > self.limits.item_bytes_max {
            return self.refuse_value(&store, request.end, length, request.unless_quiet(TOO_LARGE));
        }
        match self.value(request.end, length) {
            None => Flow::End,
            Some(None) => self.line(request.unless_quiet(BAD_CHUNK)),
            Some(Some(value)) => {
                store.push_to(value, self);
                self.answer(Answer::Outcome(request.unless_quiet("STORED")).into())
            }
        }
    }

    /// A `set` whose value is a user's name, a space and the password.
    fn log_in(&mut self, request: &Request<'_>) -> Flow {
        let Some(length) = request.args.get(3).and_then(|word| length(word)) else {
            return self.refuse(request, BAD_FORMAT);
        };
        if length > LOGIN_BYTES_MAX {
            (self.at, self.state.rest) = (request.end, Rest::Bytes(length + 2));
            return self.line("CLIENT_ERROR unauthenticated");
        }
        let Some(value) = self.value(request.end, length) else { return Flow::End };
        let Some((value, space)) = value.and_then(|value| Some((value, memchr::memchr(b' ', value)?))) else {
            return self.line("CLIENT_ERROR bad authentication token format");
        };
        self.batch.push(&[b"AUTH", &value[..space], &value[space + 1..]]);
        self.answer(Answer::Login(request.unless_quiet("STORED")).into())
    }

    fn without_value(&mut self, name: &[u8], request: &Request<'_>) -> Result<Flow, &'static str> {
        let checked = |key: &[u8]| if key.len() > KEY_BYTES_MAX { Err(BAD_FORMAT) } else { Ok(()) };
        let done = |line| Answer::Outcome(request.unless_quiet(line));
        let answer = match (name, request.args) {
            (b"delete", [key] | [key, b"0"]) => {
                checked(key).map(|()| self.batch.push(&[b"MC.DEL", key]))?;
                self.counted = Counted::Delete;
                done("DELETED")
            }
            (b"delete", [_, _] | [_, _, _]) => {
                return Err("CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]");
            }
            (b"incr" | b"decr", [key, delta] | [key, delta, _]) => {
                let delta = checked(key).and(number(delta).ok_or("CLIENT_ERROR invalid numeric delta argument"))?;
                Arithmetic { key, delta, decrements: name == b"decr", initial: None, exptime: None, cas: None }
                    .push_to(self);
                if request.is_quiet { done("") } else { Answer::Number }
            }
            (b"touch", [key, time] | [key, time, _]) => {
                let time = checked(key).and(exptime(time).ok_or(BAD_EXPTIME))?;
                Command::new(&[b"MC.TOUCH", key, Digits::new().of(time), b"NOVALUE"]).push_to(self.batch);
                self.counted = Counted::Touch;
                done("TOUCHED")
            }
            (b"flush_all", [] | [_] | [_, _]) => {
                let time = request.args.first().map_or(Some(0), |word| exptime(word)).ok_or(BAD_EXPTIME)?;
                return Ok(self.flush(time, done("OK").into()));
            }
            (b"stats", [b"reset", ..]) => {
                self.batch.push(&[b"CONFIG", b"RESETSTAT"]);
                Answer::Outcome("RESET")
            }
            (b"stats", args) if !request.is_quiet => {
                let group = stats::Group::named(args.first().unwrap_or(&&[][..]), self.limits).ok_or(UNKNOWN)?;
                self.batch.push(stats::COMMAND);
                Answer::Stats(group)
            }
            (b"verbosity", [_] | [_, _]) => return Ok(self.line(request.unless_quiet("OK"))),
            (b"verbosity", []) if request.is_quiet => return Ok(Flow::Next),
            (b"version", _) => Answer::Version,
            (b"mn", _) => return Ok(self.line("MN")),
            (b"shutdown", _) => return Ok(self.line("ERROR: shutdown not enabled")),
            // A web page can make a browser send commands in the body of a request.
            (_, [.., last]) if last.starts_with(b"HTTP/") => return Ok(self.answer(crate::Answer::Close)),
            (b"quit", _) => return Ok(self.answer(crate::Answer::Close)),
            _ => return Err(UNKNOWN),
        };
        Ok(self.answer(answer.into()))
    }
}

pub(crate) fn write_line(line: &[u8], out: &mut BytesMut) {
    if !line.is_empty() {
        put([line, b"\r\n"], out);
    }
}

pub(crate) fn write_error(error: &[u8], out: &mut BytesMut) {
    match words(error).next() {
        Some(b"OOM") => write_line(b"SERVER_ERROR out of memory storing object", out),
        Some(b"NOPERM" | b"NOAUTH") => put([b"CLIENT_ERROR ", error, b"\r\n"], out),
        _ => put([b"SERVER_ERROR ", error, b"\r\n"], out),
    }
}

impl Answer {
    pub fn needs_reply(&self) -> bool {
        !matches!(self, Self::End(_) | Self::Version)
    }

    /// An error ends the response to a retrieval, which `has_failed` records until its last key.
    #[inline]
    pub fn write(
        &self,
        input: &[u8],
        reply: &Reply<'_>,
        has_failed: &mut bool,
        counters: &dyn Counters,
        out: &mut BytesMut,
    ) {
        match (self, reply) {
            (Self::End(_), _) if std::mem::take(has_failed) => {}
            (Self::End(line), _) => write_line(line.as_bytes(), out),
            (Self::Value { .. }, _) if *has_failed => {}
            (Self::Value { key, with_cas }, Reply::Item(item)) => {
                put([b"VALUE ", &input[key.clone()], b" ", item.flags, b" ", Digits::new().of(item.value.len())], out);
                if *with_cas {
                    put([b" ", item.cas], out);
                }
                put([b"\r\n", item.value, b"\r\n"], out);
            }
            (Self::Value { .. }, Reply::Error(error)) => {
                *has_failed = true;
                write_error(error, out);
            }
            (Self::Value { .. } | Self::Outcome(""), _) => {}
            (Self::Version, _) => put([b"VERSION ", VERSION.as_bytes(), b"\r\n"], out),
            (Self::Login(_), Reply::Error(_)) => write_line(b"CLIENT_ERROR authentication failure", out),
            (Self::Login(line), _) => write_line(line.as_bytes(), out),
            (_, Reply::Error(error)) => write_error(error, out),
            (_, Reply::Null) => write_line(b"NOT_FOUND", out),
            (_, Reply::Status(b"NON_NUMERIC")) => write_line(NON_NUMERIC.as_bytes(), out),
            (_, Reply::Status(b"TOO_LARGE")) => write_line(b"NOT_STORED", out),
            (_, Reply::Status(status)) if *status != b"OK" => write_line(status, out),
            (Self::Outcome(line), _) => write_line(line.as_bytes(), out),
            (Self::Number, Reply::Item(item)) => write_line(item.value, out),
            (Self::Stats(group), Reply::Bulk(info)) => {
                group.each(info, &counters.totals(), |name, value| {
                    put([b"STAT ", name.as_bytes(), b" ", value.as_bytes(), b"\r\n"], out)
                });
                write_line(b"END", out);
            }
            (Self::Number | Self::Stats(_), _) => write_error(b"unexpected reply", out),
        }
    }
}
