//! Encodes commands from typed arguments.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::sync::Arc;

use bytes::Bytes;

/// Space reserved for the header, which is written last, when the number of arguments is known.
const HEADER_BYTES: usize = 16;
/// Digits of `u64::MAX`.
const DIGITS_MAX: usize = 20;
/// Initial capacity, enough for most commands.
const USUAL_BYTES: usize = 112;

/// A command and its arguments, encoded in RESP.
///
/// Most commands are written as a tuple or another [`ToArgs`] type. Use this type to build a command step by step:
///
/// ```
/// use larder_client::Command;
///
/// let (limit, only_new) = (Some(100), true);
/// let mut command = Command::new(("XADD", "events"));
/// if let Some(limit) = limit {
///     command.arg(("MAXLEN", "~", limit));
/// }
/// command.arg("*").arg([("kind", "login"), ("user", "ann")]);
/// assert_eq!(format!("{command:?}"), "XADD events MAXLEN ~ 100 * kind login user ann");
/// ```
#[derive(Clone)]
pub struct Command {
    /// Space for the header, followed by the arguments as RESP bulk strings.
    bytes: Vec<u8>,
    count: usize,
}

impl Command {
    /// Creates a command from its name and arguments.
    pub fn new(args: impl ToArgs) -> Self {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + USUAL_BYTES);
        bytes.extend([0; HEADER_BYTES]);
        let mut command = Self { bytes, count: 0 };
        args.write_to(&mut command);
        command
    }

    /// Adds arguments.
    pub fn arg(&mut self, args: impl ToArgs) -> &mut Self {
        args.write_to(self);
        self
    }

    /// Adds `arg` as one argument.
    pub fn push(&mut self, arg: &[u8]) {
        self.bytes.reserve(arg.len() + DIGITS_MAX + 5);
        if arg.len() < 10 {
            // Most arguments are short. A length that the compiler knows is copied without a call.
            self.bytes.extend_from_slice(&[b'$', b'0' + arg.len() as u8, b'\r', b'\n']);
        } else {
            self.bytes.push(b'$');
            self.bytes.extend_from_slice(decimal(arg.len() as u64, &mut [0; DIGITS_MAX]));
            self.bytes.extend_from_slice(b"\r\n");
        }
        self.bytes.extend_from_slice(arg);
        self.bytes.extend_from_slice(b"\r\n");
        self.count += 1;
    }

    /// Number of arguments, including the name.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether the command is empty, without even a name.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The arguments, beginning with the name.
    pub fn words(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[HEADER_BYTES..];
        std::iter::from_fn(move || {
            // `$LENGTH\r\nBYTES\r\n`
            let line = rest.iter().position(|&byte| byte == b'\r')?;
            let length = rest.get(1..line)?.iter().fold(0, |length, digit| length * 10 + usize::from(digit - b'0'));
            let start = line + 2;
            let word = rest.get(start..start + length)?;
            rest = &rest[start + length + 2..];
            Some(word)
        })
    }

    /// Writes the header, after the last argument was added.
    pub(crate) fn finish(&mut self) {
        let mut digits = [0; DIGITS_MAX];
        let count = decimal(self.count as u64, &mut digits);
        let start = header_start(count);
        self.bytes[start] = b'*';
        self.bytes[start + 1..HEADER_BYTES - 2].copy_from_slice(count);
        self.bytes[HEADER_BYTES - 2..HEADER_BYTES].copy_from_slice(b"\r\n");
    }

    /// The encoded bytes of a finished command.
    pub(crate) fn encoded(&self) -> &[u8] {
        &self.bytes[header_start(decimal(self.count as u64, &mut [0; DIGITS_MAX]))..]
    }
}

/// Offset of the header `*COUNT\r\n`. A command whose argument count has more than 13 digits cannot fit in memory.
fn header_start(count: &[u8]) -> usize {
    HEADER_BYTES - 3 - count.len()
}

/// Formats `number` in decimal.
fn decimal(mut number: u64, digits: &mut [u8; DIGITS_MAX]) -> &[u8] {
    let mut start = DIGITS_MAX;
    loop {
        start -= 1;
        digits[start] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return &digits[start..];
        }
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, word) in self.words().enumerate() {
            if index > 0 {
                formatter.write_char(' ')?;
            }
            write!(formatter, "{}", word.escape_ascii())?;
        }
        Ok(())
    }
}

/// A type that can be encoded as a command or as some of its arguments.
///
/// Strings, bytes and numbers are one argument each. Tuples, lists and maps are one per element, and an `Option` is one
/// or none. `Vec<u8>`, `[u8]` and `[u8; N]` are bytes, and not lists.
///
/// ```
/// use larder_client::Command;
///
/// let (key, fields) = (String::from("user:1"), [("name", "Ann"), ("city", "Oslo")]);
/// let command = Command::new(("HSET", &key, fields, "logins", 1));
/// assert_eq!(format!("{command:?}"), "HSET user:1 name Ann city Oslo logins 1");
/// ```
///
/// For a type of your own:
///
/// ```
/// use larder_client::{Command, ToArgs};
///
/// struct UserId(u64);
///
/// impl ToArgs for UserId {
///     fn write_to(&self, command: &mut Command) {
///         command.push(format!("user:{}", self.0).as_bytes());
///     }
/// }
/// assert_eq!(format!("{:?}", Command::new(("GET", UserId(7)))), "GET user:7");
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a command argument",
    note = "use strings, bytes, numbers, or tuples, lists and maps of them"
)]
pub trait ToArgs {
    /// Adds the arguments to `command`.
    fn write_to(&self, command: &mut Command);

    /// Adds a slice of this type. Only `u8` overrides this, to write a single argument.
    #[doc(hidden)]
    fn write_list(list: &[Self], command: &mut Command)
    where
        Self: Sized,
    {
        list.iter().for_each(|item| item.write_to(command));
    }
}

impl ToArgs for u8 {
    fn write_to(&self, command: &mut Command) {
        command.push(decimal(u64::from(*self), &mut [0; DIGITS_MAX]));
    }

    fn write_list(list: &[Self], command: &mut Command) {
        command.push(list);
    }
}

macro_rules! numbers {
    ($($number:ty)*) => {$(
        impl ToArgs for $number {
            fn write_to(&self, command: &mut Command) {
                let mut text = [0; 40];
                let mut room = &mut text[..];
                // The longest number of 128 bits has 40 characters.
                let _ = write!(room, "{self}");
                let length = 40 - room.len();
                command.push(&text[..length]);
            }
        }
    )*};
}
numbers!(i8 i16 i32 i64 i128 isize u16 u32 u64 u128 usize);

macro_rules! texts {
    ($($kind:ty)*) => {$(
        impl ToArgs for $kind {
            fn write_to(&self, command: &mut Command) {
                command.push(self.as_ref());
            }
        }
    )*};
}
texts!(str String Bytes);

macro_rules! floats {
    ($($float:ty)*) => {$(
        impl ToArgs for $float {
            fn write_to(&self, command: &mut Command) {
                command.push(self.to_string().as_bytes());
            }
        }
    )*};
}
floats!(f32 f64);

macro_rules! lists {
    ($([$($generics:tt)*] $list:ty;)*) => {$(
        impl<$($generics)*> ToArgs for $list {
            fn write_to(&self, command: &mut Command) {
                T::write_list(self, command);
            }
        }
    )*};
}
lists! {
    [T: ToArgs] [T];
    [T: ToArgs] Vec<T>;
    [T: ToArgs, const N: usize] [T; N];
}

macro_rules! pairs {
    ($([$($generics:tt)*] $map:ty;)*) => {$(
        impl<$($generics)*> ToArgs for $map {
            fn write_to(&self, command: &mut Command) {
                for (key, value) in self {
                    key.write_to(command);
                    value.write_to(command);
                }
            }
        }
    )*};
}
pairs! {
    [K: ToArgs, V: ToArgs, S] HashMap<K, V, S>;
    [K: ToArgs, V: ToArgs] BTreeMap<K, V>;
}

macro_rules! pointers {
    ($([$($generics:tt)*] $pointer:ty;)*) => {$(
        impl<$($generics)*> ToArgs for $pointer {
            fn write_to(&self, command: &mut Command) {
                (**self).write_to(command);
            }
        }
    )*};
}
pointers! {
    [T: ToArgs + ?Sized] &T;
    [T: ToArgs + ?Sized] Box<T>;
    [T: ToArgs + ?Sized] Arc<T>;
    [T: ToArgs + ToOwned + ?Sized] Cow<'_, T>;
}

impl<T: ToArgs> ToArgs for Option<T> {
    fn write_to(&self, command: &mut Command) {
        self.iter().for_each(|args| args.write_to(command));
    }
}

impl ToArgs for Command {
    fn write_to(&self, command: &mut Command) {
        command.bytes.extend_from_slice(&self.bytes[HEADER_BYTES..]);
        command.count += self.count;
    }
}

impl ToArgs for () {
    fn write_to(&self, _: &mut Command) {}
}

macro_rules! tuples {
    ($($name:ident)*) => {
        tuples!(@ $($name)*);
    };
    (@) => {};
    (@ $first:ident $($rest:ident)*) => {
        impl<$first: ToArgs, $($rest: ToArgs),*> ToArgs for ($first, $($rest,)*) {
            #[allow(non_snake_case, reason = "each value is named after its type")]
            fn write_to(&self, command: &mut Command) {
                let ($first, $($rest,)*) = self;
                $first.write_to(command);
                $($rest.write_to(command);)*
            }
        }
        tuples!(@ $($rest)*);
    };
}
tuples!(A B C D E F G H I J K L M N O P);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sent(args: impl ToArgs) -> String {
        let mut command = Command::new(args);
        command.finish();
        String::from_utf8(command.encoded().to_vec()).unwrap()
    }

    #[test]
    fn commands_are_sent_as_arrays_of_strings() {
        assert_eq!(sent(("GET", "k")), "*2\r\n$3\r\nGET\r\n$1\r\nk\r\n");
        assert_eq!(sent(("SET", b"k", vec![b'v'; 2])), "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\nvv\r\n");
        assert_eq!(sent(()), "*0\r\n");
        assert!(sent(vec!["x"; 123_456]).starts_with("*123456\r\n$1\r\n"));
    }

    #[test]
    fn arguments_of_all_types_are_text() {
        let words = |args: &dyn Fn() -> Command| format!("{:?}", args());
        assert_eq!(
            words(&|| Command::new((i64::MIN, u128::MAX, 7u8, -0.5, f64::INFINITY))),
            format!("{} {} 7 -0.5 inf", i64::MIN, u128::MAX)
        );
        assert_eq!(
            words(&|| Command::new((Some("a"), None::<&str>, Cow::Borrowed("b"), Bytes::from_static(b"\xff")))),
            "a b \\xff"
        );
        assert_eq!(
            words(&|| Command::new((BTreeMap::from([("a", 1), ("b", 2)]), [[3, 4], [5, 6]]))),
            "a 1 b 2 3 4 5 6"
        );
        assert_eq!(words(&|| Command::new(("DEL", Command::new(["a", "b"])))), "DEL a b");
    }

    proptest! {
        #[test]
        fn words_are_found_again(words in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..20)) {
            let command = Command::new(&words);
            prop_assert_eq!(command.words().map(<[u8]>::to_vec).collect::<Vec<_>>(), words);
        }
    }
}
