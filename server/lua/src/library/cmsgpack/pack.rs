//! Writing MessagePack.

use crate::library::number::truncate;
use crate::stack::{Slot, Stack};

/// Tables within more tables than this are written as nil.
const DEPTH_MAX: usize = 16;
/// Stack slots needed at the maximum depth.
pub(super) const ROOM: usize = 2 * DEPTH_MAX;

/// Writes the value at a position, which is within `depth` tables. Once `out` is too long for a script, nothing is
/// added.
pub(super) fn write(stack: &mut Stack<'_>, at: usize, depth: usize, out: &mut Vec<u8>) {
    match stack.get(at) {
        _ if stack.is_too_long(out.len()) => {}
        Slot::Text(text) => write_string(text, out),
        Slot::Number(number) => write_number(number, out),
        Slot::Boolean(value) => out.push(0xc2 + u8::from(value)),
        Slot::Table if depth < DEPTH_MAX => write_table(stack, at, depth + 1, out),
        _ => out.push(0xc0),
    }
}

fn write_string(text: &[u8], out: &mut Vec<u8>) {
    match text.len() {
        length @ ..32 => out.push(0xa0 | length as u8),
        length @ ..0x100 => out.extend_from_slice(&[0xd9, length as u8]),
        length => write_length(length, 0xda, out),
    }
    out.extend_from_slice(text);
}

/// A length in 2 or 4 bytes; the second form has the next type.
fn write_length(length: usize, kind: u8, out: &mut Vec<u8>) {
    if let Ok(length) = u16::try_from(length) {
        write_tagged(kind, length.to_be_bytes(), out);
    } else {
        write_tagged(kind + 1, (length as u32).to_be_bytes(), out);
    }
}

fn write_tagged<const N: usize>(kind: u8, bytes: [u8; N], out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(&bytes);
}

fn write_integer(number: i64, out: &mut Vec<u8>) {
    match number {
        -32..=0x7f => out.push(number as u8),
        0x80..=0xff => write_tagged(0xcc, [number as u8], out),
        0x100..=0xffff => write_tagged(0xcd, (number as u16).to_be_bytes(), out),
        0x1_0000..=0xffff_ffff => write_tagged(0xce, (number as u32).to_be_bytes(), out),
        0x1_0000_0000.. => write_tagged(0xcf, number.to_be_bytes(), out),
        -0x80..=-33 => write_tagged(0xd0, [number as u8], out),
        -0x8000..=-0x81 => write_tagged(0xd1, (number as u16).to_be_bytes(), out),
        -0x8000_0000..=-0x8001 => write_tagged(0xd2, (number as u32).to_be_bytes(), out),
        _ => write_tagged(0xd3, number.to_be_bytes(), out),
    }
}

/// In the shortest form that keeps its value.
fn write_number(number: f64, out: &mut Vec<u8>) {
    let whole = truncate(number);
    if whole as f64 == number {
        write_integer(whole, out);
    } else if f64::from(number as f32) == number {
        write_tagged(0xca, (number as f32).to_be_bytes(), out);
    } else {
        write_tagged(0xcb, number.to_be_bytes(), out);
    }
}

/// A table whose keys are the numbers from 1 on is an array, and so is one without any. Others are maps.
fn write_table(stack: &mut Stack<'_>, table: usize, depth: usize, out: &mut Vec<u8>) {
    let (mut count, mut last) = (0, 0.0);
    let walk = stack.begin_walk(table);
    while stack.next_pair(&walk) {
        count += 1;
        last = match stack.get(walk.key) {
            Slot::Number(key) if key >= 1.0 && key.fract() == 0.0 => key.max(last),
            _ => f64::INFINITY,
        };
    }
    let is_array = last == count as f64;
    match (count, is_array) {
        (..16, true) => out.push(0x90 | count as u8),
        (..16, false) => out.push(0x80 | count as u8),
        _ => write_length(count, if is_array { 0xdc } else { 0xde }, out),
    }
    // After its last pair, a walk begins again.
    while !is_array && stack.next_pair(&walk) {
        write(stack, walk.key, depth, out);
        write(stack, walk.key + 1, depth, out);
    }
    stack.end_walk(walk);
    for number in (1..=count).take_while(|_| is_array) {
        let element = stack.push_element(table, number);
        write(stack, element, depth, out);
        stack.pop();
    }
}
