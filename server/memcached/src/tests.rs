use crate::{Counts, Limits, Progress, Translator};
use bytes::BytesMut;
use larder_protocol::CommandBatch;

const LIMITS: Limits = Limits { is_authenticated: true, item_bytes_max: 10 };

/// Feeds the input in reads of `step` bytes. Returns the commands, and the output for the replies of `answer`.
fn run(input: &[u8], step: usize, limits: Limits, answer: impl Fn(&str) -> &'static str) -> (Vec<String>, String) {
    let (mut translator, mut batch, mut out) = (Translator::default(), CommandBatch::default(), BytesMut::new());
    let (mut commands, mut buffer, mut counts) = (Vec::new(), Vec::new(), Counts::default());
    'reads: for read in input.chunks(step) {
        buffer.extend_from_slice(read);
        while !buffer.is_empty() {
            let decoded = translator.decode(&buffer, limits, &mut batch);
            let words =
                batch.iter(&[]).map(|args| args.iter().map(String::from_utf8_lossy).collect::<Vec<_>>().join(" "));
            let first = commands.len();
            commands.extend(words);
            let replies: String = commands[first..].iter().map(|command| answer(command)).collect();
            match translator.encode(&buffer, replies.replace('|', "\r\n").as_bytes(), &mut counts, &mut out) {
                Progress::Done(_) if decoded == 0 => break,
                Progress::Done(answered) => drop(buffer.drain(..answered)),
                Progress::Close => break 'reads,
                Progress::Pending => panic!("every command has a reply"),
            }
        }
    }
    (commands, String::from_utf8_lossy(&out).replace("\r\n", "|"))
}

#[test]
fn a_retrieval_of_any_length_has_one_end_and_at_most_one_error() {
    let keys: Vec<_> = (0..5000).map(|at| format!("key{at}")).collect();
    let input = format!("get {}\r\ngets key7 denied key7 denied\nget key7\r\n", keys.join(" "));
    let answer = |command: &str| match command.split(' ').nth(1) {
        Some("key7" | "key4999") => "*3|:5|:9|$1|v|",
        Some("denied") => "-NOPERM no|",
        _ => "$-1|",
    };
    let expected =
        "VALUE key7 5 1|v|VALUE key4999 5 1|v|END|VALUE key7 5 1 9|v|CLIENT_ERROR NOPERM no|VALUE key7 5 1|v|END|";
    for step in [7, 1000, 100_000] {
        let (commands, output) = run(input.as_bytes(), step, LIMITS, answer);
        assert_eq!((commands.len(), &output[..]), (5005, expected));
    }
}

#[test]
fn a_value_that_is_too_large_is_skipped_and_deletes_the_old_one() {
    for step in [1, 100] {
        let (commands, output) = run(b"set k 0 0 11\r\nflush_all\r\n\r\nmn\r\n", step, LIMITS, |_| "+OK|");
        assert_eq!(
            (&commands[..], &output[..]),
            (&["MC.DEL k".to_owned()][..], "SERVER_ERROR object too large for cache|MN|")
        );
    }
}

#[test]
fn a_lookup_that_needs_a_lease_is_repeated_before_later_writes() {
    let (commands, output) = run(b"mg a\r\nmg b N30\r\nget c\r\nmd b\r\n", 100, LIMITS, |command| match command {
        "MC.LOOKUP_RO b LEASE 30 NOVALUE" => "+CLAIM|",
        "MC.LOOKUP b LEASE 30 NOVALUE" => "*7|:0|:1|$0||:30|:0|:0|$1|W|",
        "MC.DEL b" => "+OK|",
        _ => "$-1|",
    });
    let names: Vec<_> =
        commands.iter().map(|command| command.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(names, ["MC.LOOKUP_RO a", "MC.LOOKUP_RO b", "MC.GET c", "MC.LOOKUP b", "MC.GET c", "MC.DEL b"]);
    assert_eq!(output, "EN|HD W|END|HD|");
}

#[test]
fn only_a_login_is_executed_before_authentication() {
    let limits = Limits { is_authenticated: false, ..LIMITS };
    let input = b"get k\r\nmg k v\r\nflush_all\r\nset x 0 0 11\r\napp se same\r\n";
    let (commands, output) = run(input, 100, limits, |_| "-WRONGPASS no|");
    assert_eq!(commands, ["AUTH app se same"]);
    assert_eq!(output, "CLIENT_ERROR unauthenticated|".repeat(3) + "CLIENT_ERROR authentication failure|");
}

#[test]
fn http_and_endless_lines_close_the_connection() {
    for input in ["POST / HTTP/1.1\r\n".to_owned(), format!("POST /{} HTTP/1.1\r\n", "x".repeat(9000))] {
        assert_eq!(run((input + "\r\nflush_all\r\n").as_bytes(), 100, LIMITS, |_| "+OK|"), (Vec::new(), String::new()));
    }
}

#[test]
fn a_repeated_lookup_is_one_read() {
    let (_, output) = run(b"mg a h l\r\nget b\r\nmg c h l\r\nstats\r\n", 100, LIMITS, |command| match command {
        "MC.LOOKUP_RO a WITHFETCHED NOVALUE" => "*8|:0|:0|$0||:0|:0|:7|$5|CLAIM|:0|",
        "MC.LOOKUP_RO c WITHFETCHED NOVALUE" => "*8|:0|:0|$0||:9|:1|:8|$0||:0|",
        "MC.LOOKUP a WITHFETCHED NOVALUE" => "*8|:0|:0|$0||:9|:1|:0|$2|XW|:1|",
        "MC.LOOKUP c WITHFETCHED NOVALUE" => "*8|:0|:0|$0||:9|:1|:0|$0||:1|",
        "INFO" => "$0||",
        _ => "$-1|",
    });
    assert!(
        output.starts_with("HD h0 l7 X W|END|HD h0 l8|") && output.contains("get_hits 2|STAT get_misses 1|"),
        "{output}"
    );
}

#[test]
fn meta_commands_report_tokens_of_32_bits() {
    let answer = |command: &str| if command.starts_with("MC.SET") { ":4294967303|" } else { "*3|:0|:4294967303|$1|v|" };
    let (_, output) = run(b"ms k 1 c\r\nv\r\nmg k c\r\ngets k\r\n", 100, LIMITS, answer);
    assert_eq!(output, "HD c7|HD c7|VALUE k 0 1 4294967303|v|END|");
}
