//! Tests of [`larder_engine::exec::encoded_batch`].

use crate::string;
use bytes::BytesMut;
use larder_base::ids::DatabaseNo;
use larder_base::limits::DATABASES_DEFAULT;
use larder_engine::exec::encoded_batch::*;
use larder_keyspace::Scope;
use larder_protocol::{Args, ProtocolVersion};

#[test]
fn an_encoded_batch_round_trips() {
    let buffer = b"SETkeyvalue";
    let ranges = [(0, 3), (3, 6), (6, 11)];
    let mut out = BytesMut::new();
    let options = CommandOptions { version: ProtocolVersion::Resp3, no_touch: true, ..CommandOptions::default() };
    encode(&mut out, &string::set::SET, options, Args::new(buffer, &ranges));
    for cut in 1..out.len() {
        assert_eq!(BatchReader::new(&out[..cut]).next_command().err(), Some(BatchError::Malformed));
    }
    let mut reader = BatchReader::new(&out);
    let command = reader.next_command().unwrap().unwrap();
    assert_eq!((command.spec.name, command.options), ("set", options));
    assert_eq!(command.args.iter().collect::<Vec<_>>(), [&b""[..], b"key", b"value"]);
    assert!(reader.next_command().unwrap().is_none());
}

#[test]
fn a_scope_travels_and_may_be_changed() {
    let mut out = BytesMut::new();
    for database in [0, 3] {
        let options = CommandOptions { database: DatabaseNo(database), ..CommandOptions::default() };
        encode(&mut out, &string::set::SET, options, Args::new(b"SETkv", &[(0, 3), (3, 4), (4, 5)]));
    }
    let before = out.freeze();
    assert_eq!(scope(&before), Scope::Own);
    for wanted in [Scope::All, Scope::OwnOnly, Scope::Nothing] {
        let changed = with_scope(&before, wanted).unwrap();
        let mut reader = BatchReader::new(&changed);
        while let Some(command) = reader.next_command().unwrap() {
            assert_eq!((command.options.scope, &command.args[1]), (wanted, &b"k"[..]));
        }
        assert_eq!((scope(&changed), with_scope(&changed, Scope::Own).unwrap()), (wanted, before.clone()));
    }
}

#[test]
fn databases_travel_where_they_matter() {
    let args = Args::new(b"COPYab", &[(0, 4), (4, 5), (5, 6)]);
    let length = |spec, database, databases| {
        let mut out = BytesMut::new();
        let options = CommandOptions { database: DatabaseNo(database), databases, ..CommandOptions::default() };
        encode(&mut out, spec, options, args);
        for cut in 1..out.len() {
            assert_eq!(BatchReader::new(&out[..cut]).next_command().err(), Some(BatchError::Malformed));
        }
        let read = BatchReader::new(&out).next_command().unwrap().unwrap().options;
        let databases = if spec.names_databases() { databases } else { DATABASES_DEFAULT };
        assert_eq!(read, CommandOptions { databases, ..options });
        out.len()
    };
    let (copy, set) = (&crate::generic::copy::COPY, &string::set::SET);
    let least = length(set, 0, 16);
    assert_eq!((length(set, 0, 9), length(set, 3, 16), length(set, 3, 9)), (least, least + 1, least + 1));
    assert_eq!((length(copy, 0, 9), length(copy, 1, 400)), (least + 1, least + 3));
}
