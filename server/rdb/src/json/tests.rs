//! Tests of the readers of documents.

use super::*;
use crate::Writer;
use larder_json::{DEPTH_MAX, Error};

const MALFORMED: Result<String, JsonError> = Err(JsonError::Malformed(Malformed));

fn hex(digits: &str) -> Vec<u8> {
    let digits = digits.replace(' ', "");
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn of_fields(version: u64, fields: &[u8]) -> Result<String, JsonError> {
    read(&mut Reader::new(fields), version).map(|parsed| String::from_utf8(parsed.text).unwrap())
}

fn of_cbor(digits: &str) -> Result<String, JsonError> {
    let mut writer = Writer::new(module::TYPE);
    writer.module_string(&hex(digits));
    of_fields(4, &writer.into_bytes()[1..])
}

#[test]
fn cbor_becomes_canonical_text() {
    for (cbor, text) in [
        ("85 f4 f5 f6 80 a0", "[false,true,null,[],{}]"),
        ("85 17 1818 190100 1a00010000 1bffffffffffffffff", "[23,24,256,65536,18446744073709551615]"),
        ("82 20 3b7fffffffffffffff", "[-1,-9223372036854775808]"),
        ("84 f93c00 f98000 f92e66 f97c00", "[1.0,-0.0,0.0999755859375,null]"),
        ("83 f90001 fa3dcccccd fb3fb999999999999a", "[5.960464477539063e-8,0.10000000149011612,0.1]"),
        ("a3 6162 01 6122 63c3a90a 6162 02", r#"{"b":2,"\"":"é\n"}"#),
        ("83 d840 41ff d848 42ff01 d848 40", "[[255],[-1,1],[]]"),
        ("82 d845 42feff d84d 42feff", "[[65534],[-2]]"),
        ("82 d846 44feffffff d84e 44feffffff", "[[4294967294],[-2]]"),
        ("82 d847 48feffffffffffffff d84f 48feffffffffffffff", "[[18446744073709551614],[-2]]"),
        ("d854 4c 662e 48c2 ff7b 0100 0080 ffff", "[0.1,-3.140625,65504.0,6e-8,-0.0,null]"),
        ("da00010000 44 cd3d 8047", "[0.1,65536.0]"),
        ("82 d855 48 cdcccc3d 0000803f d856 48 9a9999999999b93f", "[[0.1,1.0],[0.1]]"),
    ] {
        assert_eq!(of_cbor(cbor).as_deref(), Ok(text));
        let digits = cbor.replace(' ', "");
        (0..digits.len()).step_by(2).for_each(|end| assert_eq!(of_cbor(&digits[..end]), MALFORMED));
    }
}

#[test]
fn cbor_that_is_no_document_is_refused() {
    let values = ["3b8000000000000000", "4100", "61ff", "a10101", "9fff", "f0", "c040", "d84080", "d845 43000000"];
    for cbor in values.into_iter().chain(["9bffffffffffffffff00", "7bffffffffffffffff", "d840 5bffffffffffffffff"]) {
        assert_eq!(of_cbor(cbor), MALFORMED, "{cbor}");
    }
}

#[test]
fn floats_that_were_packed_because_they_fit_keep_their_digits() {
    assert_eq!(of_cbor("d85446af5c084d662e").as_deref(), Ok("[299.75,20.125,0.1]"));
    assert_eq!(of_cbor("d855483ab49649cdcccc3d").as_deref(), Ok("[1234567.25,0.1]"));
}

#[test]
fn all_floats_of_16_bits_stay_distinct_and_ordered() {
    for (tag, infinity) in [(84, 0x7C00u16), (0x1_0000, 0x7F80)] {
        let (bytes, mut out): (Vec<u8>, _) = ((0..infinity).flat_map(u16::to_le_bytes).collect(), Text::new(1 << 20));
        typed_array::convert(tag, &bytes, &mut out).unwrap();
        let numbers: Vec<f64> = serde_json::from_slice(out.bytes()).unwrap();
        assert!(numbers.len() == usize::from(infinity) && numbers.is_sorted_by(|one, next| one < next));
    }
}

#[test]
fn earlier_versions_are_read() {
    let tree = hex("0220 0201 024080 050161 024040 0206 0201 0210 05c001 0210 050130 0202 050178 \
                    0208 0281fffffffffffffffd 0204 040000000000000040");
    assert_eq!(of_fields(0, &tree).as_deref(), Ok(r#"{"a":[null,true,false,"x",-3,2.0]}"#));
    (0..tree.len()).for_each(|end| assert_eq!(of_fields(0, &tree[..end]), MALFORMED));
    for fields in ["024080", "0210 0500", "0220 0201 0202 050161 0201", "0204 04000000000000f07f"] {
        assert_eq!(of_fields(0, &hex(fields)), MALFORMED, "{fields}");
    }
    assert_eq!(of_fields(2, b"\x05\x03[1]\x02\x01\x05\x01i\x05\x01k\0").as_deref(), Ok("[1]"));
    // Valkey keeps the spelling of numbers.
    assert_eq!(of_fields(3, b"\x05\x0a[1.50,1E2]\0").as_deref(), Ok("[1.5,100.0]"));
}

#[test]
fn depth_and_length_are_bounded() {
    for depth in [DEPTH_MAX, DEPTH_MAX + 1, 100_000] {
        let text = (depth == DEPTH_MAX).then(|| "[".repeat(depth) + &"]".repeat(depth));
        let expected = text.ok_or(JsonError::Limit(Error::TooDeep));
        assert_eq!(of_cbor(&("81".repeat(depth - 1) + "d84040")), expected);
        assert_eq!(of_fields(0, &hex(&("0240400201".repeat(depth - 1) + "0240400200"))), expected);
    }
    for cbor in ["63000000", "83f4f4f4", "d840 43ffffff"] {
        let mut out = Text::new(12);
        assert_eq!(cbor::convert(&mut Reader::new(&hex(cbor)), &mut out), Err(JsonError::Limit(Error::TooLarge)));
        assert!(out.bytes().len() <= 12);
    }
}
