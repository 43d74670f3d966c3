//! Builds the commands that several protocols share.

use crate::Decoder;
use crate::counters::Counted;
use larder_protocol::CommandBatch;

/// The most arguments of a command.
const WORDS_MAX: usize = 16;

/// A command's arguments, to which options are added.
pub(crate) struct Command<'a> {
    words: [&'a [u8]; WORDS_MAX],
    length: usize,
}

impl<'a> Command<'a> {
    #[inline]
    pub fn new(words: &[&'a [u8]]) -> Self {
        let mut command = Self { words: [&[]; WORDS_MAX], length: 0 };
        command.with(words);
        command
    }

    #[inline]
    pub fn with(&mut self, words: &[&'a [u8]]) -> &mut Self {
        self.words[self.length..self.length + words.len()].copy_from_slice(words);
        self.length += words.len();
        self
    }

    #[inline]
    pub fn flag(&mut self, name: &'static str, is_set: bool) -> &mut Self {
        if is_set { self.with(&[name.as_bytes()]) } else { self }
    }

    #[inline]
    pub fn option(&mut self, name: &'static str, value: Option<&'a [u8]>) -> &mut Self {
        match value {
            Some(value) => self.with(&[name.as_bytes(), value]),
            None => self,
        }
    }

    #[inline]
    pub fn push_to(&self, batch: &mut CommandBatch) {
        batch.push(&self.words[..self.length]);
    }
}

/// A number as an argument.
pub(crate) struct Digits(itoa::Buffer);

impl Digits {
    #[inline]
    pub fn new() -> Self {
        Self(itoa::Buffer::new())
    }

    #[inline]
    pub fn of(&mut self, number: impl itoa::Integer) -> &[u8] {
        self.0.format(number).as_bytes()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Set,
    Add,
    Replace,
    Append,
    Prepend,
}

/// A request to store a value.
pub(crate) struct Store<'a> {
    pub mode: Mode,
    pub key: &'a [u8],
    pub flags: u32,
    pub exptime: i64,
    pub cas: Option<u64>,
    pub with_cas: bool,
    /// Whether the value is stored as stale if `cas` is outdated.
    pub or_stale: bool,
}

impl Store<'_> {
    #[inline]
    pub fn push_to(&self, value: &[u8], decoder: &mut Decoder<'_>) {
        let [mut flags, mut exptime, mut cas, mut bytes_max] = [(); 4].map(|()| Digits::new());
        let joins = matches!(self.mode, Mode::Append | Mode::Prepend);
        Command::new(&[b"MC.SET", self.key, value, flags.of(self.flags), exptime.of(self.exptime)])
            .flag(["", "ADD", "REPLACE", "APPEND", "PREPEND"][self.mode as usize], self.mode != Mode::Set)
            .option("CAS", self.cas.map(|token| cas.of(token)))
            .option("MAXLEN", joins.then(|| bytes_max.of(decoder.limits.item_bytes_max)))
            .flag("STALE", self.or_stale)
            .flag("WITHCAS", self.with_cas)
            .push_to(decoder.batch);
        decoder.counted = if self.cas.is_some() && !joins { Counted::Cas } else { Counted::Set };
    }

    /// Whether the old value is deleted if the new one is too large, as in memcached, so that it is not read again.
    pub fn deletes_if_refused(&self) -> bool {
        self.mode == Mode::Set && self.cas.is_none()
    }
}

/// A request to change a number.
pub(crate) struct Arithmetic<'a> {
    pub key: &'a [u8],
    pub delta: u64,
    pub decrements: bool,
    pub initial: Option<(u64, i64)>,
    pub exptime: Option<i64>,
    pub cas: Option<u64>,
}

impl Arithmetic<'_> {
    pub fn push_to(&self, decoder: &mut Decoder<'_>) {
        let [mut delta, mut initial, mut initial_exptime, mut exptime, mut cas] = [(); 5].map(|()| Digits::new());
        let mut command = Command::new(&[b"MC.INCR", self.key, delta.of(self.delta)]);
        if let Some((number, exptime)) = self.initial {
            command.with(&[b"INITIAL", initial.of(number), initial_exptime.of(exptime)]);
        }
        command
            .flag("DECR", self.decrements)
            .option("TTL", self.exptime.map(|seconds| exptime.of(seconds)))
            .option("CAS", self.cas.map(|token| cas.of(token)))
            .push_to(decoder.batch);
        decoder.counted = if self.decrements { Counted::Decr } else { Counted::Incr };
    }
}
