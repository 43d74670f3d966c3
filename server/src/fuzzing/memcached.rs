//! memcached's protocols: any input becomes commands that their handlers accept, each reply is used, and output and
//! counters are the same however the input is divided into reads. The first byte chooses their size, and the limits.

use bytes::BytesMut;
use larder_commands::testing::Bench;
use larder_engine::spec::table;
use larder_memcached::{Counts, Limits, Progress, Translator};
use larder_protocol::{Args, CommandBatch};

pub(super) fn run(input: &[u8]) {
    let Some((&choice, input)) = input.split_first() else { return };
    let limits = Limits { is_authenticated: choice < 224, item_bytes_max: 64 };
    assert_eq!(serve(input, 1 + usize::from(choice % 32), limits), serve(input, usize::MAX, limits));
}

fn execute(bench: &mut Bench, args: Args<'_>) -> Vec<u8> {
    let words: Vec<_> = args.iter().collect();
    match table::all().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(words[0])).expect("a known command") {
        spec if spec.name.starts_with("mc.") => {
            let reply = bench.raw(spec, &words);
            assert!(!reply.starts_with(b"-"), "{args:?}: {}", reply.escape_ascii());
            reply
        }
        spec if spec.name == "info" => b"$12\r\nprocess_id:1\r\n".to_vec(),
        _ => b"+OK\r\n".to_vec(),
    }
}

fn serve(input: &[u8], read_bytes: usize, limits: Limits) -> (BytesMut, Counts) {
    let (mut translator, mut batch, mut bench) = (Translator::default(), CommandBatch::default(), Bench::new());
    let (mut buffer, mut out, mut counts) = (Vec::new(), BytesMut::new(), Counts::default());
    for read in input.chunks(read_bytes) {
        buffer.extend_from_slice(read);
        while !buffer.is_empty() {
            let decoded = translator.decode(&buffer, limits, &mut batch);
            assert!(translator.missing_bytes() <= 8192, "a value beyond the limits is kept");
            assert!(limits.is_authenticated || batch.iter(&[]).all(|args| &args[0] == b"AUTH"));
            let is_flush = |args: Args<'_>| &args[0] == b"FLUSHDB";
            assert_eq!(translator.take_flush().is_some(), batch.iter(&[]).any(is_flush));
            let mut replies = batch.iter(&[]).map(|args| execute(&mut bench, args));
            let mut progress = translator.encode(&buffer, &[], &mut counts, &mut out);
            while progress == Progress::Pending {
                // Like the executor, this may stop within a batch.
                let some: Vec<u8> = replies.by_ref().take(1 + decoded % 8).flatten().collect();
                assert!(!some.is_empty(), "an answer has no reply");
                progress = translator.encode(&buffer, &some, &mut counts, &mut out);
            }
            let Progress::Done(answered) = progress else { return (out, counts) };
            assert!(answered < decoded || replies.next().is_none(), "a reply is left");
            buffer.drain(..answered);
            if decoded == 0 {
                break;
            }
        }
    }
    (out, counts)
}
