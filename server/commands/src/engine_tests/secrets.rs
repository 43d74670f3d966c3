//! Tests of [`larder_engine::spec::secrets`].

use larder_engine::spec::lookup::Lookup;
use larder_engine::spec::secrets::*;
use larder_engine::spec::table;
use larder_protocol::Args;

#[test]
fn passwords_are_not_shown() {
    for (line, expected) in [
        ("AUTH me secret", "AUTH (redacted) (redacted)"),
        ("ACL SETUSER me on >secret ~k", "ACL SETUSER me on (redacted) ~k"),
        ("HELLO 3 AUTH me secret SETNAME x", "HELLO 3 AUTH (redacted) (redacted) SETNAME x"),
        ("MIGRATE h 1 k 0 5 COPY AUTH2 me secret", "MIGRATE h 1 k 0 5 COPY AUTH2 (redacted) (redacted)"),
        ("MIGRATE h 1 k 0 5 AUTH secret KEYS k", "MIGRATE h 1 k 0 5 AUTH (redacted) KEYS k"),
        ("CONFIG SET timeout 5 requirepass secret", "CONFIG SET timeout 5 requirepass (redacted)"),
        ("CONFIG SET MasterAuth secret http-token secret", "CONFIG SET MasterAuth (redacted) http-token (redacted)"),
        ("SET auth secret", "SET auth secret"),
    ] {
        let (mut buffer, mut ranges) = (Vec::new(), Vec::new());
        for word in line.split(' ') {
            ranges.push((buffer.len() as u32, (buffer.len() + word.len()) as u32));
            buffer.extend_from_slice(word.as_bytes());
        }
        let args = Args::new(&buffer, &ranges);
        let entry = Lookup::global().find(args).unwrap();
        assert_eq!(String::from_utf8(shown(entry, args).join(&b' ')).unwrap(), expected);
    }
}
#[test]
fn a_command_that_takes_a_password_says_where() {
    for (name, spec) in table::named() {
        let takes_one = ["password", "secret", "token"].iter().any(|word| spec.usage.contains(word));
        // The token of a lease is no credential.
        assert!(!takes_one || spec.secrets.is_some() || spec.uses_cache_state.is_some(), "{name}");
    }
}
