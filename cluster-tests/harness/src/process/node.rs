//! One node: a process, its data directory and its log.

use super::binary::larder_binary;
use super::permit::Permit;
use super::ports::Ports;
use super::resp::Client;
use super::{wait_until, watchdog};
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Lines of a node's log that a failed test shows.
const LOG_LINES_SHOWN: usize = 200;
/// The longest wait for a reply on a test's own connections.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// See [`Node::measure_without_checkpoints`].
static HAS_NO_SAVE_POINTS: AtomicBool = AtomicBool::new(false);

/// How a node is started, besides its ports and directory.
#[derive(Clone, Debug, Default)]
pub struct NodeOptions {
    /// Peer addresses of nodes to join.
    pub join: Vec<SocketAddr>,
    /// Further flags of `larder serve`.
    pub flags: Vec<String>,
    /// Where and as what it runs.
    pub place: NodeSite,
}

/// Where a node runs, and with which program. The default is the program under test on loopback.
#[derive(Clone, Debug)]
pub struct NodeSite {
    /// The address that it listens on.
    pub host: Ipv4Addr,
    /// Words before the program's name: a launcher that then becomes the node, as `ip netns exec` does.
    pub launcher: Vec<String>,
    /// Its data directory; the default is beside its log.
    pub data: Option<PathBuf>,
    /// The program; the default is the one under test.
    pub program: Option<PathBuf>,
    /// Its ports; the default is free ones.
    pub ports: Option<Ports>,
    /// Its replica port, unless its flags name one; `None` leaves that to the node. The default is 0, for none: the
    /// node's own choice may be a port that another test has reserved.
    pub replica_port: Option<u16>,
    /// The commands that panic, as rules of `larder-under-test`. Without any, a panic fails the test.
    pub panics: &'static str,
}

impl Default for NodeSite {
    fn default() -> Self {
        Self {
            host: Ipv4Addr::LOCALHOST,
            launcher: Vec::new(),
            data: None,
            program: None,
            ports: None,
            replica_port: Some(0),
            panics: "",
        }
    }
}

impl NodeSite {
    /// The part of the node's command line that depends on its place.
    fn command(&self) -> Command {
        let mut words: Vec<OsString> = self.launcher.iter().map(OsString::from).collect();
        words.push(self.program.as_deref().unwrap_or_else(|| larder_binary()).into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).args(["serve", "--bind", &self.host.to_string()]);
        command.env("LARDER_PANIC", self.panics);
        if !self.host.is_loopback() {
            // Clients and other nodes connect from other addresses.
            command.args(["--protected-mode", "no"]).env("LARDER_CLUSTER_SECRET", "correct horse");
        }
        command
    }
}

/// A node that runs or can be started again.
pub struct Node {
    name: String,
    ports: Ports,
    directory: PathBuf,
    options: NodeOptions,
    child: Option<Child>,
    _permit: Permit,
}

impl Node {
    /// For benchmarks: the nodes that this process starts have no save points unless their flags give some, since a
    /// checkpoint would disturb whichever measurement it falls into.
    pub fn measure_without_checkpoints() {
        HAS_NO_SAVE_POINTS.store(true, Relaxed);
    }

    /// Starts a node called `name`, with a directory of its own in `directory` and free ports unless its place has
    /// some.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start(name: &str, directory: &Path, options: NodeOptions) -> Self {
        Self::start_with(Permit::acquire_one(), name, directory, options)
    }

    pub(super) fn start_with(permit: Permit, name: &str, directory: &Path, options: NodeOptions) -> Self {
        let directory = directory.join(name);
        fs::create_dir_all(&directory).expect("a directory for the node");
        let ports = options.place.ports.unwrap_or_else(Ports::pick);
        let mut node = Self { name: name.into(), ports, directory, options, child: None, _permit: permit };
        node.start_again();
        node
    }

    /// Starts the node again, with the ports and the data directory that it had.
    ///
    /// # Panics
    /// If it still runs or cannot be started.
    pub fn start_again(&mut self) {
        assert!(self.child.is_none(), "{} runs", self.name);
        let log = || -> io::Result<File> { OpenOptions::new().create(true).append(true).open(self.log_path()) };
        let mut command = self.options.place.command();
        command.args(["--log-format", "text"]);
        if !self.options.flags.iter().any(|flag| flag == "--loglevel") {
            command.args(["--loglevel", "verbose"]);
        }
        if HAS_NO_SAVE_POINTS.load(Relaxed) && !self.options.flags.iter().any(|flag| flag == "--save") {
            command.args(["--save", ""]);
        }
        let ports = self.ports;
        for (flag, port) in [
            ("--port", ports.client),
            ("--cluster-port", ports.cluster),
            ("--peer-port", ports.peer),
            ("--http-port", ports.http),
        ] {
            command.args([flag, &port.to_string()]);
        }
        if !self.options.flags.iter().any(|flag| flag == "--replica-port") {
            command.args(self.options.place.replica_port.map(|port| format!("--replica-port={port}")));
        }
        for peer in &self.options.join {
            command.args(["--join", &peer.to_string()]);
        }
        command.arg("--data-dir").arg(self.data_dir()).args(&self.options.flags);
        command.current_dir(&self.directory).stdin(Stdio::null());
        command.stdout(log().expect("a log file")).stderr(log().expect("a log file"));
        let child = command.spawn().unwrap_or_else(|error| panic!("cannot start {}: {error}", self.name));
        watchdog::guard(child.id());
        self.child = Some(child);
    }

    /// Sets the peer addresses through which it joins at its next start.
    pub fn join(&mut self, peers: Vec<SocketAddr>) {
        self.options.join = peers;
    }

    /// Sets its additional flags from the next start on.
    pub fn set_flags(&mut self, flags: &[&str]) {
        self.options.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    }

    pub fn data_dir(&self) -> PathBuf {
        self.options.place.data.clone().unwrap_or_else(|| self.directory.join("data"))
    }

    /// Deletes its data directory, like a container without a volume. The node must not be running.
    ///
    /// # Panics
    /// If that fails.
    pub fn lose_data(&self) {
        assert!(self.child.is_none(), "{} runs", self.name);
        fs::remove_dir_all(self.data_dir()).expect("a data directory");
    }

    /// Gives it other ports from the next start on.
    pub fn move_away(&mut self) {
        self.ports = Ports::pick();
    }

    /// Sets the program that it runs from the next start on; `None` is the one under test.
    pub fn set_program(&mut self, program: Option<PathBuf>) {
        self.options.place.program = program;
    }

    /// Its name within the test.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn ports(&self) -> Ports {
        self.ports
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// The address for clients.
    pub fn address(&self) -> SocketAddr {
        (self.options.place.host, self.ports.client).into()
    }

    /// The address for other nodes.
    pub fn peer_address(&self) -> SocketAddr {
        (self.options.place.host, self.ports.peer).into()
    }

    /// A connection to its client port.
    pub fn connect(&self) -> io::Result<Client> {
        Client::connect(self.address(), REPLY_TIMEOUT)
    }

    /// A connection to its cluster port.
    pub fn connect_to_cluster_port(&self) -> io::Result<Client> {
        Client::connect((self.options.place.host, self.ports.cluster).into(), REPLY_TIMEOUT)
    }

    /// Requests a path from its HTTP port; returns the status and the body.
    pub fn http(&self, path: &str) -> io::Result<(u16, String)> {
        self.http_with(path, "")
    }

    /// The same with further header lines.
    pub(super) fn http_with(&self, path: &str, headers: &str) -> io::Result<(u16, String)> {
        let address = SocketAddr::from((self.options.place.host, self.ports.http));
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}Connection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let status = answer.split_whitespace().nth(1).and_then(|status| status.parse().ok());
        let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body).to_owned();
        status.map(|status| (status, body)).ok_or_else(|| io::Error::other("not an HTTP answer"))
    }

    /// Waits until `/readyz` reports a full member, and returns how long that took.
    ///
    /// # Panics
    /// If it exits, or is not ready within `limit`.
    pub fn wait_ready(&mut self, limit: Duration) -> Duration {
        let name = self.name.clone();
        wait_until(&format!("{name} is ready"), limit, || {
            if let Some(status) = self.try_wait() {
                panic!("{name} exited: {status}");
            }
            match self.http("/readyz") {
                Ok((200, _)) => Ok(()),
                Ok((status, body)) => Err(format!("{status} {}", body.trim())),
                Err(error) => Err(error.to_string()),
            }
        })
        .1
    }

    /// Sends a signal: SIGTERM, SIGSTOP, SIGCONT. After SIGSTOP it returns only once all threads have stopped.
    ///
    /// # Panics
    /// If the node does not run.
    pub fn signal(&self, signal: Signal) {
        let child = self.child.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name));
        let pid = Pid::from_raw(child.id() as i32).expect("a pid");
        kill_process(pid, signal).unwrap_or_else(|error| panic!("cannot signal {}: {error}", self.name));
        if signal == Signal::STOP {
            // On a busy machine, threads run on for a while: the signal takes effect only when one of them is
            // scheduled.
            wait_until("all threads stop", Duration::from_secs(30), || {
                if is_stopped(child.id()) { Ok(()) } else { Err("some run") }
            });
        }
    }

    /// Kills it with SIGKILL and waits until it has ended.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
            watchdog::forget(child.id());
        }
    }

    /// Its exit status, if it has ended.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        if let Some(child) = self.child.take() {
            watchdog::forget(child.id());
        }
        Some(status)
    }

    /// Sends SIGTERM, waits for a clean exit, and returns how long that took.
    ///
    /// # Panics
    /// If it does not end within `limit`, or not with success.
    pub fn stop(&mut self, limit: Duration) -> Duration {
        self.signal(Signal::TERM);
        self.wait_exit(limit)
    }

    /// Waits for a clean exit and returns how long that took.
    ///
    /// # Panics
    /// If it does not end within `limit`, or not with success.
    pub fn wait_exit(&mut self, limit: Duration) -> Duration {
        let name = self.name.clone();
        let (status, took) = wait_until(&format!("{name} ends"), limit, || self.try_wait().ok_or("it runs"));
        assert!(status.success(), "{name}: {status}");
        took
    }

    fn log_path(&self) -> PathBuf {
        self.directory.join("node.out")
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        let log = self.log();
        let is_panic = |line: &&str| ["a panic ends", "a panic was contained"].iter().any(|text| line.contains(text));
        let panic = log.lines().find(is_panic).filter(|_| self.options.place.panics.is_empty());
        if std::thread::panicking() || panic.is_some() {
            let lines: Vec<&str> = log.lines().collect();
            let shown = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
            eprintln!("\n--- log of {}, last {} of {} lines", self.name, shown.len(), lines.len());
            shown.iter().for_each(|line| eprintln!("{line}"));
        }
        assert!(panic.is_none() || std::thread::panicking(), "{} has panicked: {panic:?}", self.name);
    }
}

/// Whether all threads of a process are stopped.
fn is_stopped(pid: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    // The state is the first letter after the name, which is in parentheses and may hold any byte.
    threads.flatten().all(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('T'))
    })
}

/// Runs an operator's command, `larder ARGS`, and waits for it.
pub fn run_larder(args: &[&str]) -> io::Result<Output> {
    Command::new(larder_binary()).args(args).stdin(Stdio::null()).output()
}
