//! Generates commands by patching numbers into templates.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Bytes of every key.
pub const KEY_BYTES: usize = 16;
/// Digits at the end of a key, which make it unique.
const DIGITS: usize = 12;
/// The range of the times to live in milliseconds, 3 to 28 hours; all have the same number of digits.
const TTL_MS: std::ops::Range<u32> = 10_000_000..100_000_000;
const TTL_DIGITS: usize = 8;

/// Which commands are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub enum Mix {
    /// GET of random keys.
    Get,
    /// SET of random keys.
    Set,
    /// Nine GET to one SET, of random keys.
    NineToOne,
    /// SET of every key once, in order.
    Fill,
    /// The command of [`Requests::of`].
    Template,
    /// The same with one random key's number in all places.
    TemplateOfKey,
}

/// The commands of a run, from which those of each connection are made.
#[derive(Clone, Debug)]
pub struct Requests {
    pub mix: Mix,
    /// Number of keys.
    pub keys: u32,
    /// Bytes of every value.
    pub value_bytes: usize,
    /// Whether SET gives each item a time to live; each is random.
    expiring: bool,
    /// Whether GET and SET are sent in memcached's text protocol.
    is_memcached: bool,
    /// An inline command that each connection sends before all others.
    pub greeting: Option<&'static str>,
    /// The next key of [`Mix::Fill`] for all connections together.
    next: Arc<AtomicU32>,
    template: Arc<Template>,
}

impl Requests {
    /// Commands on `keys` keys.
    pub fn new(mix: Mix, keys: u32, value_bytes: usize) -> Self {
        Self {
            mix,
            keys,
            value_bytes,
            expiring: false,
            is_memcached: false,
            greeting: None,
            next: Arc::default(),
            template: Arc::default(),
        }
    }

    /// Operations that consist of these commands, given by their words. Each run of `#` stands for a number below
    /// `keys` with as many digits. The numbers are random; or, if `in_order`, consecutive, and the same for all runs of
    /// `#` in an operation.
    pub fn of<'a>(commands: &[impl AsRef<[&'a str]>], keys: u32, in_order: bool) -> Self {
        let template = Arc::new(Template::new(commands, in_order));
        Self { template, ..Self::new(Mix::Template, keys, 0) }
    }

    /// Makes all runs of `#` in an operation the number of one random key, which is among those of the connection.
    pub fn of_one_key(self) -> Self {
        Self { mix: Mix::TemplateOfKey, ..self }
    }

    /// Makes SET give a time to live, if `expiring`.
    pub fn expiring(self, expiring: bool) -> Self {
        Self { expiring, ..self }
    }

    /// Sends GET and SET in memcached's text protocol, if `is_memcached`. They have no time to live then.
    pub fn for_memcached(self, is_memcached: bool) -> Self {
        Self { is_memcached, expiring: self.expiring && !is_memcached, ..self }
    }

    /// Makes each connection start with a command, whose arguments are separated by spaces.
    pub fn after(self, greeting: Option<&'static str>) -> Self {
        Self { greeting, ..self }
    }

    /// The commands of connection `number`; if `only` is given, they use only its keys.
    pub fn for_connection(&self, number: u64, only: Option<&[u32]>) -> ConnectionRequests {
        let value = "v".repeat(self.value_bytes);
        let key = "0".repeat(DIGITS);
        let get = format!("*2\r\n$3\r\nGET\r\n${KEY_BYTES}\r\nkey:{key}\r\n");
        let (count, ttl) = match self.expiring {
            false => (3, String::new()),
            true => (5, format!("$2\r\nPX\r\n${TTL_DIGITS}\r\n{}\r\n", TTL_MS.start)),
        };
        let length = self.value_bytes;
        let set = format!("*{count}\r\n$3\r\nSET\r\n${KEY_BYTES}\r\nkey:{key}\r\n${length}\r\n{value}\r\n{ttl}");
        let (get, set) = match self.is_memcached {
            true => (format!("get key:{key}\r\n"), format!("set key:{key} 0 0 {length}\r\n{value}\r\n")),
            false => (get, set),
        };
        let digits_at = |template: &str| template.find(&key).unwrap_or(0);
        ConnectionRequests {
            mix: self.mix,
            keys: self.keys,
            only: only.map(Arc::from),
            get: (get.clone().into_bytes(), digits_at(&get)),
            set: (set.clone().into_bytes(), digits_at(&set)),
            ttl_from_end: self.expiring.then_some(TTL_DIGITS + 2),
            random: 0x9E37_79B9_7F4A_7C15u64.wrapping_mul(number + 1) | 1,
            next: Arc::clone(&self.next),
            template: Arc::clone(&self.template),
        }
    }
}

/// Commands that are sent together, with places at which numbers are inserted.
#[derive(Debug, Default)]
struct Template {
    bytes: Vec<u8>,
    /// Number of commands.
    commands: u64,
    /// The ranges of these places.
    places: Vec<std::ops::Range<usize>>,
    in_order: bool,
}

impl Template {
    fn new<'a>(commands: &[impl AsRef<[&'a str]>], in_order: bool) -> Self {
        let mut bytes = Vec::new();
        for words in commands.iter().map(AsRef::as_ref) {
            bytes.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
            for word in words {
                bytes.extend_from_slice(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
            }
        }
        let mut places: Vec<std::ops::Range<usize>> = Vec::new();
        for at in (0..bytes.len()).filter(|at| bytes[*at] == b'#') {
            match places.last_mut().filter(|place| place.end == at) {
                Some(place) => place.end = at + 1,
                None => places.push(at..at + 1),
            }
        }
        bytes.iter_mut().filter(|byte| **byte == b'#').for_each(|byte| *byte = b'0');
        Self { bytes, commands: commands.len() as u64, places, in_order }
    }
}

/// An endless sequence of commands for one connection.
pub struct ConnectionRequests {
    mix: Mix,
    keys: u32,
    only: Option<Arc<[u32]>>,
    /// The template of GET or SET, and the position of the key's digits.
    get: (Vec<u8>, usize),
    set: (Vec<u8>, usize),
    /// Position of the digits of SET's time to live, counted from the end.
    ttl_from_end: Option<usize>,
    random: u64,
    next: Arc<AtomicU32>,
    template: Arc<Template>,
}

impl ConnectionRequests {
    /// Replies to each operation.
    pub fn replies_each(&self) -> u64 {
        self.template.commands.max(1)
    }

    /// Appends the next `count` operations to `out`.
    pub fn append(&mut self, count: u64, out: &mut Vec<u8>) {
        if matches!(self.mix, Mix::Template | Mix::TemplateOfKey) {
            (0..count).for_each(|_| self.append_template(out));
            return;
        }
        for _ in 0..count {
            let rng = self.random();
            let key = self.key(rng >> 32);
            let is_get = match self.mix {
                Mix::Get => true,
                Mix::Set | Mix::Fill | Mix::Template | Mix::TemplateOfKey => false,
                Mix::NineToOne => !(rng as u32).is_multiple_of(10),
            };
            let (template, digits_at) = if is_get { &self.get } else { &self.set };
            let start = out.len() + digits_at;
            out.extend_from_slice(template);
            write_digits(&mut out[start..start + DIGITS], key);
            if let Some(back) = self.ttl_from_end.filter(|_| !is_get) {
                let ttl_ms = TTL_MS.start + rng as u32 % (TTL_MS.end - TTL_MS.start);
                let start = out.len() - back;
                write_digits(&mut out[start..start + TTL_DIGITS], ttl_ms);
            }
        }
    }

    fn append_template(&mut self, out: &mut Vec<u8>) {
        let template = Arc::clone(&self.template);
        let start = out.len();
        out.extend_from_slice(&template.bytes);
        let shared = if self.mix == Mix::TemplateOfKey {
            let rng = self.random();
            Some(self.key(rng >> 32))
        } else {
            template.in_order.then(|| self.next.fetch_add(1, Ordering::Relaxed))
        };
        for place in &template.places {
            let number = shared.unwrap_or_else(|| self.random() as u32);
            write_digits(&mut out[start + place.start..start + place.end], number % self.keys);
        }
    }

    fn key(&mut self, rng: u64) -> u32 {
        let pick = |among: usize| ((rng * among as u64) >> 32) as usize;
        match (&self.only, self.mix) {
            (Some(only), _) => only[pick(only.len())],
            (None, Mix::Fill) => self.next.fetch_add(1, Ordering::Relaxed) % self.keys,
            (None, _) => pick(self.keys as usize) as u32,
        }
    }

    /// xorshift64*.
    fn random(&mut self) -> u64 {
        self.random ^= self.random >> 12;
        self.random ^= self.random << 25;
        self.random ^= self.random >> 27;
        self.random.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }
}

fn write_digits(digits: &mut [u8], mut number: u32) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            break;
        }
    }
}

pub fn key_name(number: u32) -> String {
    format!("key:{number:0DIGITS$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(requests: &Requests, number: u64, count: u64) -> String {
        let mut out = Vec::new();
        requests.for_connection(number, None).append(count, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn requests_are_well_formed_and_stay_within_their_keys() {
        let requests = Requests::new(Mix::NineToOne, 1000, 3);
        let sent = text(&requests, 0, 10_000);
        let gets = sent.matches("*2\r\n$3\r\nGET\r\n$16\r\nkey:000000000").count();
        let sets = sent.matches("*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000").count();
        assert_eq!(gets + sets, 10_000);
        assert!((800..1200).contains(&sets), "{sets}");
        assert_eq!(sent.matches("$3\r\nvvv\r\n").count(), sets);
    }

    #[test]
    fn templates_have_numbers_in_their_places() {
        let requests = Requests::of(&[["ZADD", "z", "##", "m####"]], 100, true);
        assert_eq!(text(&requests, 0, 1), "*4\r\n$4\r\nZADD\r\n$1\r\nz\r\n$2\r\n00\r\n$5\r\nm0000\r\n");
        assert!(text(&requests, 1, 60).ends_with("$2\r\n60\r\n$5\r\nm0060\r\n"));
        let random = text(&Requests::of(&[["MSET", "#", "a", "##", "b"]], 10, false), 0, 1000);
        assert!((0..10).all(|digit| random.contains(&format!("$1\r\n{digit}\r\n$1\r\na\r\n$2\r\n0"))));
    }

    #[test]
    fn a_template_of_one_key_keeps_to_the_keys_of_its_connection() {
        let mut out = Vec::new();
        Requests::of(&[["MGET", "{##}a", "{##}b"]], 100, false)
            .of_one_key()
            .for_connection(0, Some(&[42]))
            .append(1, &mut out);
        assert_eq!(out, b"*3\r\n$4\r\nMGET\r\n$5\r\n{42}a\r\n$5\r\n{42}b\r\n");
    }

    #[test]
    fn an_operation_may_have_several_commands() {
        let requests = Requests::of(&[&["MULTI"][..], &["INCR", "#"], &["EXEC"]], 1, false);
        assert_eq!(requests.for_connection(0, None).replies_each(), 3);
        assert_eq!(text(&requests, 0, 1), "*1\r\n$5\r\nMULTI\r\n*2\r\n$4\r\nINCR\r\n$1\r\n0\r\n*1\r\n$4\r\nEXEC\r\n");
    }

    #[test]
    fn times_to_live_are_of_one_length() {
        let requests = Requests::new(Mix::Set, 10, 1).expiring(true);
        let sent = text(&requests, 0, 1000);
        let ttls: Vec<u32> = sent.split("$8\r\n").skip(1).map(|rest| rest[..TTL_DIGITS].parse().unwrap()).collect();
        assert_eq!(ttls.len(), 1000);
        assert!(ttls.iter().all(|ttl| TTL_MS.contains(ttl)));
        assert_eq!(sent.matches("*5\r\n$3\r\nSET\r\n$16\r\nkey:").count(), 1000);
    }

    #[test]
    fn filling_names_every_key_once() {
        let requests = Requests::new(Mix::Fill, 100, 1);
        let sent: String = (0..4).map(|connection| text(&requests, connection, 25)).collect();
        for key in 0..100 {
            assert_eq!(sent.matches(&key_name(key)).count(), 1);
        }
    }
}
