//! The library `struct`: values in the layout of C.

use super::arguments::Arguments;
use super::number::truncate;
use super::{Fault, function};
use mlua::{Lua, LuaString, MultiValue, Table, Value};

/// What x86-64 aligns to at most.
const ALIGNMENT: usize = 8;

const INTEGER_BYTES_MAX: usize = 32;

/// More results do not fit on Lua's stack.
const VALUES_MAX: usize = 7997;

/// The library's table.
///
/// # Errors
/// If Lua has no memory.
pub fn table(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    table.raw_set("pack", function(lua, pack)?)?;
    table.raw_set("unpack", function(lua, unpack)?)?;
    table.raw_set("size", function(lua, size)?)?;
    Ok(table)
}

/// A format string, read letter by letter.
struct Format<'a> {
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(text: &'a [u8]) -> Self {
        let length = text.iter().position(|byte| *byte == 0).unwrap_or(text.len());
        Self { rest: &text[..length], is_big_endian: false, alignment: 1 }
    }

    /// The next letter, the size of its value, and the gap before it if `at` bytes precede it.
    fn next(&mut self, at: usize) -> Result<Option<(u8, usize, usize)>, Fault> {
        let Some((letter, rest)) = self.rest.split_first() else { return Ok(None) };
        self.rest = rest;
        let size = match letter {
            b'b' | b'B' | b'x' => 1,
            b'h' | b'H' => 2,
            b'f' => 4,
            b'l' | b'L' | b'T' | b'd' => 8,
            b'c' => self.count(1)?,
            b'i' | b'I' => {
                let size = self.count(4)?;
                if size > INTEGER_BYTES_MAX {
                    let text = format!("integral size {size} is larger than limit of {INTEGER_BYTES_MAX}");
                    return Err(Fault::text(text));
                }
                size
            }
            _ => 0,
        };
        let gap = if size == 0 || *letter == b'c' {
            0
        } else {
            // For sizes that are no power of 2, this is what Redis makes of it.
            let aligned = size.min(self.alignment);
            aligned.wrapping_sub(at & (aligned - 1)) & (aligned - 1)
        };
        Ok(Some((*letter, size, gap)))
    }

    /// The number after a letter.
    fn count(&mut self, default: usize) -> Result<usize, Fault> {
        let length = self.rest.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(self.rest.len());
        let (digits, rest) = self.rest.split_at(length);
        self.rest = rest;
        let add = |value: i32, digit: &u8| value.checked_mul(10)?.checked_add(i32::from(digit - b'0'));
        match digits.iter().try_fold(0, add) {
            _ if digits.is_empty() => Ok(default),
            Some(count) => Ok(count as usize),
            None => Err(Fault::text("integral size overflow")),
        }
    }

    /// Applies a format option that has no value.
    fn control(&mut self, letter: u8) -> Result<(), Fault> {
        match letter {
            b' ' => {}
            b'<' => self.is_big_endian = false,
            b'>' => self.is_big_endian = true,
            b'!' => {
                let alignment = self.count(ALIGNMENT)?;
                if !alignment.is_power_of_two() {
                    return Err(Fault::text(format!("alignment {alignment} is not a power of 2")));
                }
                self.alignment = alignment;
            }
            _ => return Err(Fault::argument(1, format!("invalid format option '{}'", char::from(letter)))),
        }
        Ok(())
    }
}

fn pack(lua: &Lua, mut arguments: Arguments) -> Result<LuaString, Fault> {
    let format = arguments.string(lua, 1)?;
    // A missing value is nil in messages.
    arguments.0.push_back(Value::Nil);
    let format = format.as_bytes();
    let mut format = Format::new(&format);
    let (mut out, mut index) = (Vec::new(), 2);
    while let Some((letter, size, gap)) = format.next(out.len())? {
        out.resize(out.len() + gap, 0);
        match letter {
            b'x' => {
                out.push(0);
                continue;
            }
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                let value = u128::from(to_unsigned(arguments.number(lua, index)?)).to_le_bytes();
                push(&mut out, &[value, [0; 16]].concat()[..size], &format);
            }
            b'f' => push(&mut out, &(arguments.number(lua, index)? as f32).to_le_bytes(), &format),
            b'd' => push(&mut out, &arguments.number(lua, index)?.to_le_bytes(), &format),
            b'c' | b's' => {
                let text = arguments.string(lua, index)?;
                let text = text.as_bytes();
                let length = if size == 0 { text.len() } else { size };
                let text = text.get(..length).ok_or_else(|| Fault::argument(index + 1, "string too short"))?;
                out.extend_from_slice(text);
                if letter == b's' {
                    out.push(0);
                }
            }
            _ => {
                format.control(letter)?;
                continue;
            }
        }
        index += 1;
    }
    Ok(lua.create_string(&out)?)
}

/// Appends a value, whose lowest byte is the first.
fn push(out: &mut Vec<u8>, value: &[u8], format: &Format<'_>) {
    let start = out.len();
    out.extend_from_slice(value);
    if format.is_big_endian {
        out[start..].reverse();
    }
}

/// Converts as x86-64 does if the number does not fit.
fn to_unsigned(number: f64) -> u64 {
    const HALF: f64 = (1_u64 << 63) as f64;
    if number >= HALF { truncate(number - HALF) as u64 ^ 1 << 63 } else { truncate(number) as u64 }
}

fn unpack(lua: &Lua, arguments: Arguments) -> Result<MultiValue, Fault> {
    let (format, data) = (arguments.string(lua, 1)?, arguments.string(lua, 2)?);
    let (format, data) = (format.as_bytes(), data.as_bytes());
    let start = if arguments.is_none(3) { 1 } else { arguments.integer(lua, 3)? };
    if start == 0 {
        return Err(Fault::argument(3, "offset must be 1 or greater"));
    }
    let mut format = Format::new(&format);
    // A negative offset is one far behind the end.
    let mut at = (start as usize).wrapping_sub(1);
    let mut values = MultiValue::new();
    while let Some((letter, mut size, gap)) = format.next(at)? {
        at = at.wrapping_add(gap);
        let too_short = || Fault::argument(2, "data string too short");
        let rest = data.get(at..).filter(|rest| rest.len() >= size).ok_or_else(too_short)?;
        if values.len() >= VALUES_MAX {
            return Err(Fault::text("stack overflow (too many results)"));
        }
        let value = match letter {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                integer(&rest[..size], format.is_big_endian, letter.is_ascii_lowercase())
            }
            b'f' => f32::from_bits(unsigned(&rest[..4], format.is_big_endian) as u32).into(),
            b'd' => f64::from_bits(unsigned(&rest[..8], format.is_big_endian)),
            b'c' | b's' => {
                let mut end = 0;
                if letter == b's' {
                    let found = rest.iter().position(|byte| *byte == 0);
                    size = found.ok_or_else(|| Fault::text("unfinished string in data"))?;
                    end = 1;
                } else if size == 0 {
                    size = previous_size(lua, &mut values)?;
                }
                let text = rest.get(..size).ok_or_else(too_short)?;
                values.push_back(Value::String(lua.create_string(text)?));
                at += size + end;
                continue;
            }
            b'x' => {
                at += size;
                continue;
            }
            _ => {
                format.control(letter)?;
                continue;
            }
        };
        values.push_back(Value::Number(value));
        at += size;
    }
    values.push_back(Value::Integer(at.wrapping_add(1) as i64));
    Ok(values)
}

/// Pops the preceding value, which is the length of the string and not a result.
fn previous_size(lua: &Lua, values: &mut MultiValue) -> Result<usize, Fault> {
    let size = values.pop_back().map(|value| lua.coerce_number(value)).transpose()?.flatten();
    size.map(|size| to_unsigned(size) as usize).ok_or_else(|| Fault::text("format 'c0' needs a previous size"))
}

/// The lower eight bytes of an integer.
fn unsigned(bytes: &[u8], is_big_endian: bool) -> u64 {
    let add = |value: u64, byte: &u8| value << 8 | u64::from(*byte);
    if is_big_endian { bytes.iter().fold(0, add) } else { bytes.iter().rev().fold(0, add) }
}

fn integer(bytes: &[u8], is_big_endian: bool, is_signed: bool) -> f64 {
    let value = unsigned(bytes, is_big_endian);
    if !is_signed {
        return value as f64;
    }
    // Beyond eight bytes, the position of the sign wraps, as it does in Redis.
    let sign = u64::MAX.wrapping_shl((8 * bytes.len() as u32).wrapping_sub(1));
    (if value & sign == 0 { value } else { value | sign }).cast_signed() as f64
}

fn size(lua: &Lua, arguments: Arguments) -> Result<f64, Fault> {
    let format = arguments.string(lua, 1)?;
    let format = format.as_bytes();
    let mut format = Format::new(&format);
    let mut total = 0_usize;
    while let Some((letter, size, gap)) = format.next(total)? {
        total = total.wrapping_add(gap + size);
        match letter {
            b's' => return Err(Fault::argument(1, "option 's' has no fixed size")),
            b'c' if size == 0 => return Err(Fault::argument(1, "option 'c0' has no fixed size")),
            // Unknown letters have no size.
            letter if letter.is_ascii_alphanumeric() => {}
            letter => format.control(letter)?,
        }
    }
    Ok(total as f64)
}

#[cfg(test)]
mod tests {
    use crate::library::testing::Bench;
    use proptest::prelude::*;

    #[test]
    fn values_have_their_place() {
        let bench = Bench::new(super::table);
        for (call, result) in [
            ("library.pack('>I2c0', 3, 'abc')", r"\x00\x03abc"),
            ("library.pack('!bi', 1, 2)", r"\x01\x00\x00\x00\x02\x00\x00\x00"),
            ("library.pack('>i3s', 2, 'a')", r"\x00\x00\x02a\x00"),
            ("library.size('!bd')", "16"),
            (r"table.concat({library.unpack('bc0>H', '\2abc\1')}, ' ')", "ab 25345 6"),
        ] {
            assert_eq!(bench.eval(call).as_bytes().escape_ascii().to_string(), result, "{call}");
        }
    }

    proptest! {
        #[test]
        fn unpacking_reverses_packing(number: i32, size in 4..9, text in "[a-z]{0,9}", big: bool) {
            let bench = Bench::new(super::table);
            let order = if big { '>' } else { '<' };
            let format = format!("{order}i{size}s!d");
            let packed = format!("library.pack('{format}', {number}, '{text}', 0.5)");
            let call = format!("table.concat({{library.unpack('{format}', {packed})}}, ' ')");
            let start = format!("{number} {text} 0.5 ");
            prop_assert!(bench.eval(&call).starts_with(&start));
        }

        #[test]
        fn any_format_is_used_or_refused(format in "[bBhHlLTiIfdscx<>! 0-9]{0,12}", data: Vec<u8>, offset: i64) {
            let bench = Bench::new(super::table);
            let data = bench.lua.create_string(data).unwrap();
            bench.lua.globals().set("data", data).unwrap();
            bench.eval(&format!("library.unpack('{format}', data, {offset})"));
            bench.eval(&format!("library.unpack('{format}', data)"));
            bench.eval(&format!("library.pack('{format}', 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12)"));
            bench.eval(&format!("library.size('{format}')"));
        }
    }
}
