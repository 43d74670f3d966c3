//! Reading MessagePack.

use crate::library::fault::Fault;
use crate::library::item::{self, Source};
use crate::stack::{Slot, Stack};

/// Maximum nesting of map keys.
const KEYS_MAX: usize = 8;

pub(super) struct Reader<'a> {
    input: &'a [u8],
    at: usize,
    /// Current nesting of map keys.
    keys: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(input: &'a [u8], at: usize) -> Self {
        Self { input, at, keys: 0 }
    }

    pub(super) fn at(&self) -> usize {
        self.at
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.at >= self.input.len()
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Fault> {
        let bytes = self.input[self.at..].get(..length).ok_or_else(|| Fault::text("Missing bytes in input."))?;
        self.at += length;
        Ok(bytes)
    }

    fn read<const N: usize>(&mut self) -> Result<[u8; N], Fault> {
        let mut bytes = [0; N];
        bytes.copy_from_slice(self.take(N)?);
        Ok(bytes)
    }

    /// A length in 1, 2 or 4 bytes.
    fn length(&mut self, size: u8) -> Result<usize, Fault> {
        Ok(match size {
            0 => u8::from_be_bytes(self.read()?).into(),
            1 => u16::from_be_bytes(self.read()?).into(),
            _ => u32::from_be_bytes(self.read()?) as usize,
        })
    }
}

/// How many items of an array or map are still to come.
pub(super) struct Rest(usize);

impl Source for Reader<'_> {
    type Nest = Rest;

    #[inline]
    fn start(&mut self, stack: &mut Stack<'_>) -> Result<Option<(bool, Rest)>, Fault> {
        let [kind] = self.read()?;
        // An announced length is not trusted: Lua's tables grow with what is there.
        let mut table = None;
        let mut enter = |is_map, length| {
            table = Some((is_map, Rest(length)));
            Slot::Table
        };
        let value = match kind {
            0x00..=0x7f | 0xe0..=0xff => Slot::Number(kind.cast_signed().into()),
            0x80..=0x8f => enter(true, usize::from(kind & 0xf)),
            0x90..=0x9f => enter(false, usize::from(kind & 0xf)),
            0xa0..=0xbf => Slot::Text(self.take(usize::from(kind & 0x1f))?),
            0xc0 => Slot::Nil,
            0xc2 | 0xc3 => Slot::Boolean(kind == 0xc3),
            0xca => Slot::Number(f32::from_be_bytes(self.read()?).into()),
            0xcb => Slot::Number(f64::from_be_bytes(self.read()?)),
            0xcc => Slot::Number(u8::from_be_bytes(self.read()?).into()),
            0xcd => Slot::Number(u16::from_be_bytes(self.read()?).into()),
            0xce => Slot::Number(u32::from_be_bytes(self.read()?).into()),
            0xd0 => Slot::Number(i8::from_be_bytes(self.read()?).into()),
            0xd1 => Slot::Number(i16::from_be_bytes(self.read()?).into()),
            0xd2 => Slot::Number(i32::from_be_bytes(self.read()?).into()),
            // As in Redis, the upper half of the unsigned numbers is negative.
            0xcf | 0xd3 => Slot::Number(i64::from_be_bytes(self.read()?) as f64),
            0xd9..=0xdb => {
                let length = self.length(kind - 0xd9)?;
                Slot::Text(self.take(length)?)
            }
            0xdc | 0xdd => enter(false, self.length(kind - 0xdb)?),
            0xde | 0xdf => enter(true, self.length(kind - 0xdd)?),
            // Redis does not know bytes and extensions.
            0xc1 | 0xc4..=0xc9 | 0xd4..=0xd8 => return Err(Fault::text("Bad data format in input.")),
        };
        stack.push(value);
        Ok(table)
    }

    #[inline]
    fn next_item(&mut self, rest: &mut Rest) -> Result<bool, Fault> {
        Ok(rest.0.checked_sub(1).map(|left| rest.0 = left).is_some())
    }

    #[inline]
    fn next_key(&mut self, rest: &mut Rest, stack: &mut Stack<'_>) -> Result<bool, Fault> {
        if !self.next_item(rest)? {
            return Ok(false);
        }
        // The key may be a map whose key is a map, and so on.
        if self.keys >= KEYS_MAX {
            return Err(self.too_deep(true));
        }
        self.keys += 1;
        item::read(stack, self)?;
        self.keys -= 1;
        Ok(true)
    }

    fn too_deep(&self, is_map: bool) -> Fault {
        // Redis notices too deep maps in another place.
        Fault::text(if is_map { super::MANY } else { "stack overflow (in function mp_decode_to_lua_array)" })
    }
}
