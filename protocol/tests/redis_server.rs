//! Protocol errors, compared with those of a real `redis-server`. Passes with a notice if none is installed.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use larder_protocol::{CommandBatch, ProtocolVersion, ReplyBuffer, RequestDecoder};

/// A private redis-server, killed on drop. It listens on a Unix socket, since two tests might pick the same free port.
struct Redis {
    process: Child,
    socket: PathBuf,
}

impl Redis {
    /// Starts one, or returns `None` if it is not installed.
    fn start(options: &[&str]) -> Option<Self> {
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let socket = std::env::temp_dir().join(format!("larder-protocol-{}-{number}.sock", std::process::id()));
        let spawned = Command::new("redis-server")
            .args(["--port", "0", "--save", "", "--unixsocket"])
            .arg(&socket)
            .args(options)
            .current_dir(std::env::temp_dir())
            .stdout(Stdio::null())
            .spawn();
        let process = match spawned {
            Ok(process) => process,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                assert!(std::env::var("LARDER_COMPAT").as_deref() != Ok("required"), "redis-server is not installed");
                eprintln!("skipped: redis-server is not installed");
                return None;
            }
            Err(error) => panic!("redis-server: {error}"),
        };
        let server = Self { process, socket };
        let deadline = Instant::now() + Duration::from_secs(20);
        while UnixStream::connect(&server.socket).is_err() {
            assert!(Instant::now() < deadline, "redis-server does not listen");
            std::thread::sleep(Duration::from_millis(5));
        }
        Some(server)
    }

    /// Sends `wire` and returns all output until the server closes the connection.
    fn answer(&self, wire: &[u8]) -> Vec<u8> {
        let mut stream = UnixStream::connect(&self.socket).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        // It may close before it has read everything.
        stream
            .write_all(wire)
            .or_else(|error| if error.kind() == ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
            .unwrap();
        let mut answer = Vec::new();
        // Then the connection is reset after its answer.
        match stream.read_to_end(&mut answer) {
            Err(error) if error.kind() != ErrorKind::ConnectionReset => panic!("redis-server does not close: {error}"),
            _ => answer,
        }
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = std::fs::remove_file(&self.socket);
    }
}

/// Larder's output for `wire`, with every command answered as a PING.
fn ours(wire: &[u8], authenticated: bool) -> Vec<u8> {
    let mut decoder = RequestDecoder::default();
    decoder.set_authenticated(authenticated);
    let mut batch = CommandBatch::default();
    let mut reply = ReplyBuffer::new(ProtocolVersion::Resp2);
    let mut at = 0;
    loop {
        match decoder.decode(&wire[at..], &mut batch, 100) {
            Ok(consumed) => {
                assert!(!batch.is_empty(), "no error in {}", wire[..wire.len().min(60)].escape_ascii());
                at += consumed;
                batch.iter(&wire[at - consumed..]).for_each(|_| reply.simple("PONG"));
            }
            Err(error) => {
                error.reply(&mut reply);
                return reply.take().to_vec();
            }
        }
    }
}

#[test]
fn errors_are_those_of_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let digits = vec![b'1'; 70_000];
    let cases: &[&[u8]] = &[
        b"*3000000000\r\n",
        b"*20000000000000000000\r\n",
        b"*x\r\n",
        b"*\r\n",
        b"*01\r\n",
        b"*+1\r\n",
        b"*-0\r\n",
        b"*-9223372036854775809\r\n",
        b"*1\r\nfoo\r\n",
        b"*1\r\nf12\r\n",
        b"*1\r\n\xff\r\n",
        b"*1\r\n\r\n",
        b"*1\r\n*1\r\n",
        b"*1\r\n$x\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$\r\n",
        b"*1\r\n$04\r\nPING\r\n",
        b"*1\r\n$536870913\r\n",
        b"*1\r\n$2000000000\r\n",
        b"get \"k\r\n",
        b"get 'k\r\n",
        b"get 'k'k\r\n",
        b"get \"k\"k\r\n",
        b"get \"k\\\"\r\n",
        b"ping\r\n*1\r\n$4\r\nPING\r\n*x\r\n",
        b"*0\r\n*-1\r\n*-5\r\n\r\n\n \r\n\"ping\"\r\n\"p\\x69ng\"\r\n\x0bping\t\r\n*x\r\n",
        &digits,
        &[b"*", &digits[..]].concat(),
        // Redis 8.8 does not refuse an endless bulk length, so that case is only in the decoder's own tests.
    ];
    for case in cases {
        let (theirs, ours) = (redis.answer(case), ours(case, true));
        // With long input, the connection is sometimes reset during the send, before the reply can be read.
        if theirs.is_empty() && case.len() > 1000 {
            continue;
        }
        assert_eq!(
            theirs.escape_ascii().to_string(),
            ours.escape_ascii().to_string(),
            "for {}",
            case[..case.len().min(60)].escape_ascii()
        );
    }
}

#[test]
fn errors_before_authentication_are_those_of_redis() {
    let Some(redis) = Redis::start(&["--requirepass", "secret"]) else { return };
    for case in [&b"*11\r\n"[..], b"*1\r\n$16385\r\n", b"*3000000000\r\n", b"*1\r\n$2000000000\r\n"] {
        assert_eq!(redis.answer(case).escape_ascii().to_string(), ours(case, false).escape_ascii().to_string());
    }
}
