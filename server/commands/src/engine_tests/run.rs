//! Tests of [`larder_engine::exec::run`].

use crate::string::mget::MGET;
use larder_engine::exec::run::*;
use larder_engine::{CommandError, Context};
use larder_keyspace::{Deadline, HashSeed, Keyspace};
use larder_protocol::{Args, ReplyBuffer};

#[test]
fn a_reply_is_limited_to_its_budget() {
    let mut keyspace = Keyspace::new(HashSeed::default());
    keyspace.set_string(b"k", &[b'x'; 60], Deadline::Clear, None);
    let ranges = [(0, 4), (4, 5), (4, 5), (4, 5)];
    let mut out = ReplyBuffer::default();
    let mut mget = |out: &mut ReplyBuffer, reply_bytes_max, writes| {
        let context = Context { seed: 1, ..Context::new(&mut keyspace, 1) };
        let (run, _) = MGET.handler.data().unwrap();
        run_one(&MGET, (run, writes), context, Args::new(b"MGETk", &ranges), out, reply_bytes_max)
    };
    assert_eq!(mget(&mut out, 100, false), RunOutcome { failed: true, cut: true, hits: 3, ..RunOutcome::default() });
    assert_eq!(
        out.as_slice(),
        b"-ERR the reply is longer than 1 GiB, or than maxmemory and maxmemory-clients allow\r\n"
    );
    assert!(!mget(&mut out, 300, false).failed);
    assert!(out.as_slice().ends_with(b"x\r\n"));
    // A command that changes data says that it did.
    assert!(mget(&mut out, 100, true).failed);
    assert!(out.as_slice().ends_with(format!("-{}\r\n", CommandError::DoneReplyTooLong).as_bytes()));
}
