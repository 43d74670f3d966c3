//! The meta commands: `mg`, `ms`, `md`, `ma` and `me`.

use crate::command::{Arithmetic, Command, Digits, Mode, Store};
use crate::counters::Counted;
use crate::reply::{Item, Reply, put, unsigned};
use crate::text::{self, BAD_CHUNK, BAD_FORMAT, NON_NUMERIC, TOO_LARGE, exptime, number, words};
use crate::{Decoder, Flow, KEY_BYTES_MAX, Rest};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::BytesMut;
use std::borrow::Cow;
use std::ops::Range;

/// The longest `O` flag, with its letter.
const OPAQUE_BYTES_MAX: usize = 32;
const BAD_TOKEN: &str = "CLIENT_ERROR bad token in command line format";

pub(crate) struct Answer {
    /// Where the request begins.
    pub start: usize,
    line: Range<usize>,
    is_quiet: bool,
}

/// The values of the flags `l` and `h`.
pub(crate) struct EarlierReads {
    idle: Box<[u8]>,
    fetched: Box<[u8]>,
}

impl EarlierReads {
    pub fn of(reply: &Reply<'_>) -> Option<Self> {
        let Reply::Item(item) = reply else { return None };
        Some(Self { idle: item.idle.into(), fetched: item.fetched.into() })
    }

    pub fn applied_to<'a>(&'a self, reply: &Reply<'a>) -> Reply<'a> {
        match reply {
            Reply::Item(item) => Reply::Item(Item { idle: &self.idle, fetched: &self.fetched, ..*item }),
            _ => reply.clone(),
        }
    }
}

/// The flags of a request. Each command ignores those of the others.
#[derive(Default)]
struct Flags {
    /// A bit for each letter.
    given: u128,
    client_flags: u32,
    cas: Option<u64>,
    ttl: Option<i64>,
    vivify: Option<i64>,
    recache: Option<i64>,
    initial: u64,
    delta: Option<u64>,
    mode: Option<u8>,
    /// Whether `t` comes before `T`, and so asks for the TTL that the item had.
    old_ttl: bool,
}

impl Flags {
    fn parse<'a>(words: impl Iterator<Item = &'a [u8]>) -> Result<Self, &'static str> {
        let mut flags = Self::default();
        for word in words {
            let (letter, token) = (word[0], &word[1..]);
            if letter.is_ascii() && flags.has(letter) {
                return Err("CLIENT_ERROR duplicate flag");
            }
            match (letter, token) {
                (b'T', _) => (flags.ttl, flags.old_ttl) = (Some(exptime(token).ok_or(BAD_TOKEN)?), flags.has(b't')),
                (b'N', _) => flags.vivify = Some(exptime(token).ok_or(BAD_TOKEN)?),
                (b'R', _) => flags.recache = Some(exptime(token).ok_or(BAD_TOKEN)?),
                (b'C', _) => flags.cas = Some(number(token).ok_or(BAD_TOKEN)?),
                (b'F', _) => flags.client_flags = number(token).ok_or(BAD_FORMAT)?,
                (b'J', _) => flags.initial = number(token).ok_or("CLIENT_ERROR invalid numeric initial value")?,
                (b'D', _) => flags.delta = Some(number(token).ok_or("CLIENT_ERROR invalid numeric delta value")?),
                (b'M', [mode]) => flags.mode = Some(*mode),
                (b'M', _) => return Err("CLIENT_ERROR incorrect length for M token"),
                (b'O', _) if word.len() > OPAQUE_BYTES_MAX => return Err("CLIENT_ERROR opaque token too long"),
                // `P` and `L` are for proxies.
                _ if b"bcfhklqstuvILOP".contains(&letter) => {}
                _ => return Err("CLIENT_ERROR invalid flag"),
            }
            flags.given |= 1 << letter;
        }
        Ok(flags)
    }

    fn has(&self, letter: u8) -> bool {
        self.given >> letter & 1 != 0
    }

    fn key<'a>(&self, word: &'a [u8]) -> Result<Cow<'a, [u8]>, &'static str> {
        match self.has(b'b') {
            true => BASE64_STANDARD.decode(word).map(Cow::Owned).map_err(|_| "CLIENT_ERROR error decoding key"),
            false => Ok(word.into()),
        }
    }
}

impl Decoder<'_> {
    pub(crate) fn meta(&mut self, line: &[u8], end: usize) -> Flow {
        let start = self.at;
        match self.meta_command(line, end) {
            Ok(Ok(is_quiet)) => self.answer(crate::Answer::Meta(Answer { start, line: self.range_of(line), is_quiet })),
            Ok(Err(flow)) => flow,
            Err(error) => {
                self.at = self.at.max(end);
                self.line(error)
            }
        }
    }

    /// Returns whether the command that it has added is quiet, or else how the batch goes on.
    fn meta_command(&mut self, line: &[u8], end: usize) -> Result<Result<bool, Flow>, &'static str> {
        let mut words = words(line);
        let name = words.next().unwrap_or_default();
        let key = words.next().ok_or(if name == b"me" { BAD_FORMAT } else { "ERROR" })?;
        (key.len() <= KEY_BYTES_MAX).then_some(()).ok_or(BAD_FORMAT)?;
        if name == b"ms" {
            let length = text::length(words.next().ok_or(BAD_FORMAT)?).ok_or(BAD_FORMAT)?;
            let stored = Flags::parse(words).and_then(|flags| self.meta_set(&flags.key(key)?, &flags, end, length));
            return stored.inspect_err(|_| self.state.rest = Rest::Bytes(length + 2));
        }
        let explained = |error| if name == b"mg" { error } else { "CLIENT_ERROR invalid or duplicate flag" };
        let flags = Flags::parse(words).map_err(explained)?;
        let (key, [mut ttl, mut cas]) = (flags.key(key)?, [Digits::new(), Digits::new()]);
        match name {
            b"mg" if !self.meta_get(&key, &flags) => return Ok(Err(Flow::End)),
            b"mg" => {}
            b"me" => {
                Command::new(&[b"MC.LOOKUP_RO", &key, b"WITHCAS", b"NOVALUE", b"NOTOUCH", b"NOCLAIM", b"WITHFETCHED"])
                    .push_to(self.batch)
            }
            b"md" => {
                self.counted = if flags.has(b'I') { Counted::Invalidate } else { Counted::Delete };
                Command::new(&[b"MC.DEL", &key])
                    .option("CAS", flags.cas.map(|token| cas.of(token)))
                    .flag("STALE", flags.has(b'I'))
                    .option("TTL", flags.ttl.map(|seconds| ttl.of(seconds)))
                    .push_to(self.batch);
            }
            _ => {
                let decrements = match flags.mode {
                    None | Some(b'I' | b'+') => false,
                    Some(b'D' | b'-') => true,
                    _ => return Err("CLIENT_ERROR invalid mode for ma M token"),
                };
                let (delta, initial) = (flags.delta.unwrap_or(1), flags.vivify.map(|exptime| (flags.initial, exptime)));
                let cas = flags.cas.filter(|token| *token != 0);
                Arithmetic { key: &key, delta, decrements, initial, exptime: flags.ttl, cas }.push_to(self);
            }
        }
        self.at = end;
        Ok(Ok(flags.has(b'q')))
    }

    /// A lookup begins as a read, so that a hit needs no log entry. Returns false if it must wait for the next batch.
    fn meta_get(&mut self, key: &[u8], flags: &Flags) -> bool {
        let writes = self.state.claims || flags.ttl.is_some();
        if writes && self.has_probe {
            return false;
        }
        self.has_probe = !writes;
        self.counted = if flags.ttl.is_some() { Counted::TouchOrGet } else { Counted::Get };
        let [mut lease, mut refresh, mut ttl] = [(); 3].map(|()| Digits::new());
        Command::new(&[if writes { b"MC.LOOKUP" } else { b"MC.LOOKUP_RO" }, key])
            .option("LEASE", flags.vivify.map(|seconds| lease.of(seconds)))
            .option("REFRESH", flags.recache.map(|seconds| refresh.of(seconds)))
            .option("TTL", flags.ttl.map(|seconds| ttl.of(seconds)))
            .flag("OLDTTL", flags.old_ttl)
            .flag("WITHCAS", flags.has(b'c'))
            .flag("WITHFETCHED", flags.has(b'h') || flags.has(b'l') && !writes)
            .flag("NOVALUE", !flags.has(b'v'))
            .flag("NOTOUCH", flags.has(b'u'))
            .push_to(self.batch);
        true
    }

    fn meta_set(
        &mut self,
        key: &[u8],
        flags: &Flags,
        value_start: usize,
        value_length: usize,
    ) -> Result<Result<bool, Flow>, &'static str> {
        let mode = match flags.mode {
            None | Some(b'S') => Mode::Set,
            Some(b'E') => Mode::Add,
            Some(b'R') => Mode::Replace,
            Some(b'A') => Mode::Append,
            Some(b'P') => Mode::Prepend,
            _ => return Err("CLIENT_ERROR invalid mode for ms M token"),
        };
        let cas =
            flags.cas.filter(|token| matches!(mode, Mode::Set | Mode::Replace) || mode != Mode::Add && *token != 0);
        let (exptime, with_cas, or_stale) = (flags.ttl.unwrap_or(0), flags.has(b'c'), flags.has(b'I'));
        let store = Store { mode, key, flags: flags.client_flags, exptime, cas, with_cas, or_stale };
        if value_length > self.limits.item_bytes_max {
            return Ok(Err(self.refuse_value(&store, value_start, value_length, TOO_LARGE)));
        }
        Ok(match self.value(value_start, value_length) {
            None => Err(Flow::End),
            Some(None) => Err(self.line(BAD_CHUNK)),
            Some(Some(value)) => {
                store.push_to(value, self);
                Ok(flags.has(b'q'))
            }
        })
    }
}

impl Answer {
    /// The lower 32 bits of a CAS token. meta-memcache drops a longer one, and then writes unconditionally.
    fn token<'a>(&self, token: &'a [u8], digits: &'a mut Digits) -> &'a [u8] {
        let number = unsigned(token).filter(|number| *number != 0);
        number.map_or(token, |number| digits.of((number as u32).max(1)))
    }

    pub fn write(&self, input: &[u8], reply: &Reply<'_>, out: &mut BytesMut) {
        let mut words = words(&input[self.line.clone()]);
        let (name, key) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let flags = words.skip(usize::from(name == b"ms"));
        let mut digits = Digits::new();
        let has = |letter| flags.clone().any(|flag| flag[0] == letter);
        let (code, item, letters): (&[u8], _, &[u8]) = match (name, reply) {
            (_, Reply::Error(error)) => return text::write_error(error, out),
            (_, Reply::Status(b"NON_NUMERIC")) => return text::write_line(NON_NUMERIC.as_bytes(), out),
            (b"me", Reply::Item(Item { ttl, idle, cas, size, fetched, .. })) => {
                put([b"ME ", key, b" exp=", ttl, b" la=", idle, b" cas=", self.token(cas, &mut digits)], out);
                if !fetched.is_empty() {
                    put([b" fetch=", if fetched == b"1" { b"yes" } else { b"no" }], out);
                }
                return put([b" size=", size, b"\r\n"], out);
            }
            (b"mg", Reply::Null) if self.is_quiet => return,
            (_, Reply::Null) => (b"EN", Item::default(), if name == b"mg" { b"kO" } else { b"" }),
            (b"mg", Reply::Item(item)) => (b"HD", item.clone(), b"cfhklOst"),
            // memcached responds to `ma` with `q` if it has created the item.
            (_, Reply::Item(item)) if !self.is_quiet || item.state == b"N" => {
                (b"HD", Item { state: b"", ..item.clone() }, b"ckOt")
            }
            (_, Reply::Item(_)) => return,
            (_, Reply::Integer(_) | Reply::Status(b"OK")) if self.is_quiet => return,
            (_, Reply::Integer(cas)) => (b"HD", Item { cas, ..Item::default() }, b"ckO"),
            (_, Reply::Status(status)) => {
                let codes = [(&b"OK"[..], b"HD"), (b"NOT_FOUND", b"NF"), (b"EXISTS", b"EX")];
                let code = codes.into_iter().find(|(known, _)| known == status).map_or(b"NS", |(_, code)| code);
                (code, Item { cas: b"0", ..Item::default() }, if name == b"ms" { b"ckO" } else { b"kO" })
            }
            (_, Reply::Bulk(_)) => return text::write_error(b"unexpected reply", out),
        };
        let has_value = matches!(reply, Reply::Item(_)) && has(b'v');
        if has_value {
            put([b"VA ", item.size], out)
        } else {
            put([code], out)
        }
        for flag in flags.clone().filter(|flag| letters.contains(&flag[0])) {
            let token = match flag[0] {
                b'c' => self.token(item.cas, &mut digits),
                b'f' => item.flags,
                b'h' => item.fetched,
                b'k' => key,
                b'l' => item.idle,
                b's' => item.size,
                b't' => item.ttl,
                _ => &flag[1..],
            };
            put([b" ", &flag[..1], token, if flag[0] == b'k' && has(b'b') { b" b" } else { b"" }], out);
        }
        item.state.iter().for_each(|letter| put([b" ", &[*letter]], out));
        if has_value { put([b"\r\n", item.value, b"\r\n"], out) } else { put([b"\r\n"], out) }
    }
}
