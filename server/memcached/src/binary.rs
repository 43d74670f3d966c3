//! The binary protocol. A packet is a header, extras, a key and a value; numbers are big-endian.
//!
//! ```text
//! magic (u8), opcode (u8), key length (u16), extras length (u8), 0 (u8), status (u16), body length (u32),
//! opaque (4 bytes), CAS token (u64)
//! ```

use crate::command::{Arithmetic, Command, Digits, Mode, Store};
use crate::counters::{Counted, Counters};
use crate::reply::{Reply, put, unsigned};
use crate::{Decoder, Flow, KEY_BYTES_MAX, LOGIN_BYTES_MAX, Rest, VERSION, stats};
use bytes::{Buf, BufMut, BytesMut};
use std::ops::Range;

pub(crate) const REQUEST: u8 = 0x80;
const RESPONSE: u8 = 0x81;
const HEADER_BYTES: usize = 24;
/// The expiry time with which an increment does not create its key.
const NO_INITIAL: u32 = u32::MAX;

/// A status, and the value of its response.
type Status = (u16, &'static str);

const OK: Status = (0, "");
const NOT_FOUND: Status = (0x01, "Not found");
const EXISTS: Status = (0x02, "Data exists for key.");
const TOO_LARGE: Status = (0x03, "Too large.");
const INVALID: Status = (0x04, "Invalid arguments");
const NOT_STORED: Status = (0x05, "Not stored.");
const NON_NUMERIC: Status = (0x06, "Non-numeric server-side value for incr or decr");
const AUTH_FAILURE: Status = (0x20, "Auth failure.");
const UNKNOWN: Status = (0x81, "Unknown command");
const OUT_OF_MEMORY: Status = (0x82, "Out of memory allocating item");
const TEMPORARY_FAILURE: u16 = 0x86;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Get { with_key: bool, touches: bool },
    Touch,
    Store(Mode),
    Delete,
    Arithmetic { decrements: bool },
    Flush,
    Stats,
    Login,
    Mechanisms,
    Version,
    Noop,
    Quit,
}

impl Operation {
    /// Also returns whether the opcode is a quiet one.
    fn of(opcode: u8) -> Option<(Self, bool)> {
        let operation = match opcode {
            0x00 | 0x09 | 0x0c | 0x0d => Self::Get { with_key: opcode >= 0x0c, touches: false },
            0x1d | 0x1e | 0x23 | 0x24 => Self::Get { with_key: opcode >= 0x23, touches: true },
            0x01 | 0x11 => Self::Store(Mode::Set),
            0x02 | 0x12 => Self::Store(Mode::Add),
            0x03 | 0x13 => Self::Store(Mode::Replace),
            0x0e | 0x19 => Self::Store(Mode::Append),
            0x0f | 0x1a => Self::Store(Mode::Prepend),
            0x04 | 0x14 => Self::Delete,
            0x05 | 0x15 => Self::Arithmetic { decrements: false },
            0x06 | 0x16 => Self::Arithmetic { decrements: true },
            0x07 | 0x17 => Self::Quit,
            0x08 | 0x18 => Self::Flush,
            0x0a => Self::Noop,
            0x0b => Self::Version,
            0x10 => Self::Stats,
            0x1c => Self::Touch,
            0x20 => Self::Mechanisms,
            0x21 | 0x22 => Self::Login,
            _ => return None,
        };
        Some((operation, matches!(opcode, 0x09 | 0x0d | 0x11..=0x1a | 0x1e | 0x24)))
    }

    /// Whether a request may have parts of these lengths.
    fn takes(self, extras: usize, key: usize, value: usize) -> bool {
        let has_key = (1..=KEY_BYTES_MAX).contains(&key);
        match self {
            Self::Get { touches: false, .. } | Self::Delete => extras == 0 && has_key && value == 0,
            Self::Get { .. } | Self::Touch => extras == 4 && has_key && value == 0,
            Self::Store(Mode::Append | Mode::Prepend) => extras == 0 && has_key,
            Self::Store(_) => extras == 8 && has_key,
            Self::Arithmetic { .. } => extras == 20 && has_key && value == 0,
            Self::Flush => matches!(extras, 0 | 4) && key + value == 0,
            Self::Stats => extras == 0 && key <= KEY_BYTES_MAX && value == 0,
            Self::Login => extras == 0 && has_key && value <= LOGIN_BYTES_MAX,
            Self::Mechanisms | Self::Version | Self::Noop | Self::Quit => extras + key + value == 0,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Answer {
    opcode: u8,
    opaque: u32,
    key: Range<usize>,
    kind: Kind,
}

#[derive(Clone, Copy)]
enum Kind {
    /// It needs no command.
    Fixed(Status),
    /// The status, whatever the command replies.
    After(Status),
    Stats(stats::Group),
    Command(Operation, bool),
}

/// The parts of a request.
#[derive(Clone, Copy)]
struct Packet<'a> {
    extras: &'a [u8],
    key: &'a [u8],
    value: &'a [u8],
    cas: Option<u64>,
}

impl Packet<'_> {
    fn store(&self, mode: Mode, with_cas: bool) -> Store<'_> {
        let mut extras = self.extras;
        let (flags, exptime) = (extras.try_get_u32().unwrap_or(0), extras.try_get_u32().unwrap_or(0).into());
        Store { mode, key: self.key, flags, exptime, cas: self.cas, with_cas, or_stale: false }
    }
}

impl Decoder<'_> {
    pub(crate) fn binary(&mut self) -> Flow {
        let Some(mut header) = self.input[self.at..].get(..HEADER_BYTES) else { return Flow::End };
        let (magic, opcode, key_bytes, extra_bytes) =
            (header.get_u8(), header.get_u8(), header.get_u16(), header.get_u8());
        header.advance(3);
        let (body_bytes, opaque, cas) = (header.get_u32() as usize, header.get_u32(), header.get_u64());
        if magic != REQUEST {
            return self.answer(crate::Answer::Close);
        }
        let (body, key_bytes) = (self.at + HEADER_BYTES, usize::from(key_bytes));
        let key = body + usize::from(extra_bytes)..body + usize::from(extra_bytes) + key_bytes;
        let answer = |kind| crate::Answer::Binary(Answer { opcode, opaque, key: key.clone(), kind });
        let (operation, is_quiet) = match (Operation::of(opcode), (body + body_bytes).checked_sub(key.end)) {
            (_, None) => return self.close_with(answer(Kind::Fixed(UNKNOWN))),
            (Some((operation, _)), Some(value)) if !operation.takes(extra_bytes.into(), key_bytes, value) => {
                return self.close_with(answer(Kind::Fixed(INVALID)));
            }
            (Some(found @ (Operation::Login | Operation::Mechanisms | Operation::Version, _)), _) => found,
            _ if !self.limits.is_authenticated => return self.close_with(answer(Kind::Fixed(AUTH_FAILURE))),
            (Some((Operation::Stats, _)), _) if !self.state.answers.is_empty() => return Flow::End,
            (Some(found), _) => found,
            (None, _) => {
                (self.at, self.state.rest) = (body, Rest::Bytes(body_bytes));
                return self.answer(answer(Kind::Fixed(UNKNOWN)));
            }
        };
        let is_too_large = body + body_bytes - key.end > self.limits.item_bytes_max && operation != Operation::Login;
        let end = if is_too_large { key.end } else { body + body_bytes };
        if !self.has_arrived(end) {
            return Flow::End;
        }
        let (input, cas) = (self.input, (cas != 0).then_some(cas));
        let packet =
            Packet { extras: &input[body..key.start], key: &input[key.clone()], value: &input[key.end..end], cas };
        self.at = end;
        match operation {
            Operation::Store(mode) if is_too_large => {
                self.state.rest = Rest::Bytes(body + body_bytes - end);
                self.counted = Counted::TooLarge;
                if !packet.store(mode, false).deletes_if_refused() {
                    return self.answer(answer(Kind::Fixed(TOO_LARGE)));
                }
                self.batch.push(&[b"MC.DEL", packet.key]);
                self.answer(answer(Kind::After(TOO_LARGE)))
            }
            Operation::Quit if is_quiet => self.answer(crate::Answer::Close),
            Operation::Quit => self.close_with(answer(Kind::Fixed(OK))),
            Operation::Flush => {
                let exptime = { packet.extras }.try_get_u32().unwrap_or(0);
                self.flush(exptime.into(), answer(Kind::Command(operation, is_quiet)))
            }
            _ => {
                let kind = self.translate(operation, is_quiet, &packet).unwrap_or(Kind::Command(operation, is_quiet));
                self.answer(answer(kind))
            }
        }
    }

    fn close_with(&mut self, answer: crate::Answer) -> Flow {
        self.answer(answer);
        self.answer(crate::Answer::Close)
    }

    /// Adds the command for a request. Returns the kind of its answer, unless that is [`Kind::Command`].
    fn translate(&mut self, operation: Operation, is_quiet: bool, packet: &Packet<'_>) -> Option<Kind> {
        let (Packet { mut extras, key, cas, .. }, mut digits) = (*packet, Digits::new());
        self.counted = match operation {
            Operation::Get { touches: false, .. } => Counted::Get,
            Operation::Get { .. } | Operation::Touch => Counted::Touch,
            Operation::Delete => Counted::Delete,
            _ => Counted::Nothing,
        };
        match operation {
            Operation::Get { touches: false, .. } => self.batch.push(&[b"MC.GET", key, b"WITHCAS"]),
            Operation::Get { .. } | Operation::Touch => Command::new(&[b"MC.TOUCH", key, digits.of(extras.get_u32())])
                .flag("NOVALUE", operation == Operation::Touch)
                .push_to(self.batch),
            Operation::Store(mode) => {
                packet.store(mode, !is_quiet).push_to(packet.value, self);
            }
            Operation::Delete => {
                Command::new(&[b"MC.DEL", key]).option("CAS", cas.map(|token| digits.of(token))).push_to(self.batch);
            }
            Operation::Arithmetic { decrements } => {
                let (delta, initial, exptime) = (extras.get_u64(), extras.get_u64(), extras.get_u32());
                let initial = (exptime != NO_INITIAL).then_some((initial, exptime.into()));
                Arithmetic { key, delta, decrements, initial, exptime: None, cas }.push_to(self);
            }
            Operation::Stats if key == b"reset" => self.batch.push(&[b"CONFIG", b"RESETSTAT"]),
            Operation::Stats => {
                let group = stats::Group::named(key, self.limits).inspect(|_| self.batch.push(stats::COMMAND));
                return Some(group.map_or(Kind::Fixed(NOT_FOUND), Kind::Stats));
            }
            // SASL PLAIN: the user to act as, the user, and the password.
            Operation::Login => match packet.value.splitn(3, |byte| *byte == 0).collect::<Vec<_>>()[..] {
                [_, user, password] if key == b"PLAIN" => self.batch.push(&[b"AUTH", user, password]),
                _ => return Some(Kind::Fixed(AUTH_FAILURE)),
            },
            Operation::Mechanisms => return Some(Kind::Fixed((OK.0, "PLAIN"))),
            Operation::Version => return Some(Kind::Fixed((OK.0, VERSION))),
            Operation::Noop | Operation::Flush | Operation::Quit => return Some(Kind::Fixed(OK)),
        }
        None
    }
}

impl Answer {
    pub fn needs_reply(&self) -> bool {
        !matches!(self.kind, Kind::Fixed(_))
    }

    fn respond(&self, status: u16, cas: &[u8], [extras, key, value]: [&[u8]; 3], out: &mut BytesMut) {
        let mut header = [0; HEADER_BYTES];
        let mut rest = &mut header[..];
        rest.put_slice(&[RESPONSE, self.opcode, 0, key.len() as u8, extras.len() as u8, 0]);
        rest.put_u16(status);
        rest.put_u32((extras.len() + key.len() + value.len()) as u32);
        rest.put_u32(self.opaque);
        rest.put_u64(unsigned(cas).unwrap_or(0));
        put([&header, extras, key, value], out);
    }

    fn status(&self, (status, text): Status, out: &mut BytesMut) {
        self.respond(status, b"", [b"", b"", text.as_bytes()], out);
    }

    pub fn write(&self, input: &[u8], reply: &Reply<'_>, counters: &dyn Counters, out: &mut BytesMut) {
        let (operation, is_quiet) = match (self.kind, reply) {
            (Kind::Fixed(status) | Kind::After(status), _) => return self.status(status, out),
            (Kind::Command(Operation::Login, _), Reply::Error(_)) => return self.status(AUTH_FAILURE, out),
            (_, Reply::Error(error)) if error.starts_with(b"OOM") => return self.status(OUT_OF_MEMORY, out),
            (_, Reply::Error(error)) => {
                let is_denied = error.starts_with(b"NOPERM") || error.starts_with(b"NOAUTH");
                let status = if is_denied { AUTH_FAILURE.0 } else { TEMPORARY_FAILURE };
                return self.respond(status, b"", [b"", b"", error], out);
            }
            (Kind::Stats(group), _) => {
                let info = if let Reply::Bulk(info) = reply { *info } else { b"" };
                group.each(info, &counters.totals(), |name, value| {
                    self.respond(OK.0, b"", [b"", name.as_bytes(), value.as_bytes()], out)
                });
                return self.status(OK, out);
            }
            (Kind::Command(operation, is_quiet), _) => (operation, is_quiet),
        };
        let key =
            if matches!(operation, Operation::Get { with_key: true, .. }) { &input[self.key.clone()] } else { b"" };
        match (operation, reply) {
            (Operation::Get { .. } | Operation::Touch, Reply::Item(item)) => {
                let flags = (unsigned(item.flags).unwrap_or(0) as u32).to_be_bytes();
                self.respond(OK.0, item.cas, [&flags, key, item.value], out);
            }
            (_, Reply::Null) if is_quiet => {}
            (_, Reply::Null) if !key.is_empty() => self.respond(NOT_FOUND.0, b"", [b"", key, b""], out),
            (_, Reply::Null | Reply::Status(b"NOT_FOUND")) => self.status(NOT_FOUND, out),
            (Operation::Store(Mode::Replace), Reply::Status(b"NOT_STORED")) => self.status(NOT_FOUND, out),
            (Operation::Store(Mode::Add), Reply::Status(b"NOT_STORED")) | (_, Reply::Status(b"EXISTS")) => {
                self.status(EXISTS, out);
            }
            (_, Reply::Status(b"NOT_STORED" | b"TOO_LARGE")) => self.status(NOT_STORED, out),
            (_, Reply::Status(b"NON_NUMERIC")) => self.status(NON_NUMERIC, out),
            _ if is_quiet => {}
            (Operation::Login, _) => self.status((OK.0, "Authenticated"), out),
            (_, Reply::Item(item)) => {
                self.respond(OK.0, item.cas, [b"", b"", &unsigned(item.value).unwrap_or(0).to_be_bytes()], out);
            }
            (_, Reply::Integer(cas)) => self.respond(OK.0, cas, [b""; 3].map(|none| &none[..]), out),
            _ => self.status(OK, out),
        }
    }
}
