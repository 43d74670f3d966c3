//! Tests of [`larder_engine::spec::blocking`].

use larder_engine::spec::blocking::*;
use larder_protocol::Flags;

#[test]
fn timeouts_are_read_as_redis_reads_them() {
    for (text, expected) in [
        ("0", WaitFor::Ever),
        ("-0", WaitFor::Ever),
        ("0.0001", WaitFor::Ms(1)),
        ("0.1", WaitFor::Ms(100)),
        ("1e1", WaitFor::Ms(10_000)),
        ("0x10", WaitFor::Ms(16_000)),
    ] {
        assert_eq!(seconds(text.as_bytes()), Ok(expected), "{text}");
    }
    for (text, error) in [
        ("", "ERR timeout is not a float or out of range"),
        ("nan", "ERR timeout is not a float or out of range"),
        ("1 ", "ERR timeout is not a float or out of range"),
        ("-1", "ERR timeout is negative"),
        ("-inf", "ERR timeout is negative"),
        ("inf", "ERR timeout is out of range"),
        ("1e300", "ERR timeout is out of range"),
        ("9223372036854775", "ERR timeout is out of range"),
    ] {
        assert_eq!(seconds(text.as_bytes()).unwrap_err().to_string(), error, "{text}");
    }
    assert_eq!(milliseconds(b"1.5").unwrap_err().to_string(), "ERR timeout is not an integer or out of range");
    assert_eq!(milliseconds(b"15"), Ok(WaitFor::Ms(15)));
}

#[test]
fn the_blocking_flag_matches_the_blocking_description() {
    for (name, spec) in larder_engine::spec::table::named() {
        // WAIT and WAITAOF work on no data.
        let expected = spec.flags.contains(Flags::BLOCKING) && spec.id != 0;
        assert_eq!(spec.waits.is_some(), expected, "{name}");
    }
}
