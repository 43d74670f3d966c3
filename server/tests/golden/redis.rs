//! A redis-server for the tests.

use crate::connection::{Connection, TIMEOUT};
use std::ops::{Deref, DerefMut};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The server process, which is killed when this is dropped. It listens on a Unix socket in a directory of its own, so
/// ports cannot collide.
pub struct RedisServer {
    process: Child,
    connection: Connection,
    directory: tempfile::TempDir,
}

impl RedisServer {
    /// Starts a server; `None` if the reference version is not installed.
    pub fn start() -> Option<Self> {
        crate::redis_version::check()?;
        let directory = tempfile::tempdir().expect("a temporary directory");
        let socket = directory.path().join("redis.sock");
        let mut process = Command::new("redis-server")
            .args(["--port", "0", "--save", "", "--appendonly", "no", "--unixsocket"])
            .arg(&socket)
            .arg("--dir")
            .arg(directory.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .ok()?;
        let stream = loop {
            if let Ok(stream) = UnixStream::connect(&socket) {
                break stream;
            }
            let exited = process.try_wait().expect("the state of redis-server");
            assert!(exited.is_none(), "redis-server does not start: {exited:?}");
            std::thread::sleep(Duration::from_millis(5));
        };
        Some(Self { process, connection: Connection::new(stream), directory })
    }

    /// Opens one more connection.
    pub fn connect(&self) -> Connection {
        let stream = UnixStream::connect(self.directory.path().join("redis.sock")).expect("a connection");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        Connection::new(stream)
    }
}

impl Deref for RedisServer {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl DerefMut for RedisServer {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.connection
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
