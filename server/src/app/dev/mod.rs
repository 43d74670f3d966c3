//! `larder dev`: a cluster of child processes on this machine.

mod layout;

pub(super) use self::layout::command;

use super::serve;
use clap::ArgMatches;
use larder_base::random::secure_hex;
use larder_commands::server::acl::user_lines::limit_default;
use larder_config::setting;
use larder_tools::{ExitError, Outcome, failed, misconfigured, say};
use layout::{Layout, Ports};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal as Signals, SignalKind, signal};

/// How long all nodes together may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long all nodes may take to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval of the readiness poll.
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// How long a request to restart nodes waits for one to end, since it may have only just been killed.
const RESTART_PATIENCE: Duration = Duration::from_secs(5);

struct Member {
    ports: Ports,
    /// Those of `larder serve`.
    flags: Vec<String>,
    /// A cluster secret that was made up, since no password can admit the node.
    secret: Option<String>,
    log: PathBuf,
    /// `None` while the node does not run.
    child: Option<Child>,
}

/// The nodes, and where they are.
struct Cluster {
    members: Vec<Member>,
    host: IpAddr,
    directory: PathBuf,
    has_password: bool,
}

/// Runs a cluster until Ctrl-C.
pub(super) fn run(matches: &ArgMatches) -> Outcome {
    let layout = Layout::new(matches).map_err(misconfigured)?;
    let host = layout.check_free().map_err(failed)?;
    let kept = layout.settings.text(setting!("data-dir")).map(PathBuf::from);
    let directory =
        kept.clone().unwrap_or_else(|| std::env::temp_dir().join(format!("larder-dev-{}", std::process::id())));
    std::fs::create_dir_all(&directory).map_err(|error| failed(format!("{}: {error}", directory.display())))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    serve::ignore_hangup(&runtime).map_err(failed)?;
    let needs_secret = limit_default(&layout.settings) && std::env::var_os("LARDER_CLUSTER_SECRET").is_none();
    let secret = needs_secret.then(|| secure_hex(64)).transpose().map_err(failed)?;
    let members = (0..layout.nodes).map(|index| {
        let ports = layout.ports(index);
        let log = directory.join(format!("node-{}.log", ports.client));
        Member { ports, flags: layout.flags(index, host, &directory), secret: secret.clone(), log, child: None }
    });
    let has_password = layout.settings.live().has_password();
    let mut cluster = Cluster { members: members.collect(), host, directory: directory.clone(), has_password };
    let outcome = runtime.block_on(cluster.run());
    if kept.is_none() && outcome.is_ok() {
        let _ = std::fs::remove_dir_all(&directory);
    }
    outcome
}

impl Cluster {
    async fn run(&mut self) -> Outcome {
        let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        let restart = signal(SignalKind::user_defined1()).map_err(failed)?;
        let outcome = tokio::select! {
            started = self.start_and_watch(restart) => started,
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
        };
        say("\nstopping");
        let mut children: Vec<Child> = self.members.iter_mut().filter_map(|member| member.child.take()).collect();
        for pid in children.iter().filter_map(|child| Pid::from_raw(child.id()? as i32)) {
            let _ = kill_process(pid, Signal::TERM);
        }
        let stopped = async {
            for child in &mut children {
                let _ = child.wait().await;
            }
        };
        tokio::select! {
            _ = tokio::time::timeout(STOP_TIMEOUT, stopped) => {}
            _ = interrupt.recv() => {}
        }
        for child in &mut children {
            // Kills the nodes that still run, and does nothing to the others.
            let _ = child.start_kill();
            let _ = child.wait().await;
        }
        outcome
    }

    /// Starts all nodes, waits until they are ready and prints their addresses. Then reports nodes that end, restarts
    /// them on request, and returns when none is left.
    async fn start_and_watch(&mut self, mut restart: Signals) -> Outcome {
        for member in &mut self.members {
            let _ = std::fs::remove_file(&member.log);
            member.start()?;
        }
        self.wait_until_ready().await?;
        self.introduce();
        let mut asked: Option<Instant> = None;
        loop {
            if tokio::time::timeout(Duration::from_millis(200), restart.recv()).await.is_ok() {
                asked = Some(Instant::now());
            }
            self.members.iter_mut().for_each(Member::report_end);
            let Some(since) = asked else {
                if self.members.iter().all(|member| member.child.is_none()) {
                    return Err(failed("all nodes have ended"));
                }
                continue;
            };
            for member in self.members.iter_mut().filter(|member| member.child.is_none()) {
                asked = None;
                let pid = member.start()?;
                say(format_args!("the node at port {} starts again, with PID {pid}", member.ports.client));
            }
            if asked.take_if(|_| since.elapsed() > RESTART_PATIENCE).is_some() {
                say("all nodes are running: there is none to restart");
            }
        }
    }

    async fn wait_until_ready(&mut self) -> Outcome {
        let deadline = Instant::now() + READY_TIMEOUT;
        for member in &mut self.members {
            let port = member.ports.client;
            loop {
                if let Some(status) = member.ended() {
                    return Err(failed(format!("the node at port {port} ended ({status}):\n{}", tail(&member.log))));
                }
                let Err(why) = ready(SocketAddr::new(self.host, member.ports.http)) else { break };
                if Instant::now() >= deadline {
                    return Err(failed(format!("the node at port {port} is not ready: {why}\n{}", tail(&member.log))));
                }
                tokio::time::sleep(POLL_PERIOD).await;
            }
        }
        Ok(())
    }

    fn introduce(&self) {
        let at = |port: u16| SocketAddr::new(self.host, port).to_string();
        for (index, member) in self.members.iter().enumerate() {
            let Ports { client, cluster, http, peer, memcached } = member.ports;
            let columns = [("CLIENT", client), ("CLUSTER", cluster), ("PEER", peer), ("HTTP", http)]
                .into_iter()
                .chain(memcached.map(|port| ("MEMCACHED", port)));
            let (heading, row): (String, String) =
                columns.map(|(name, port)| (format!("{name:<17} "), format!("{:<17} ", at(port)))).unzip();
            if index == 0 {
                say(format_args!("{heading}{:>8}", "PID"));
            }
            say(format_args!("{row}{:>8}", member.pid()));
        }
        let (Some(first), Some(last)) = (self.members.first(), self.members.last()) else { return };
        let host = if self.host == IpAddr::from([127, 0, 0, 1]) { String::new() } else { format!("-h {} ", self.host) };
        let [one, other] = [first, last].map(|member| format!("{host}-p {}", member.ports.client));
        let login = if self.has_password { "  export REDISCLI_AUTH=PASSWORD\n" } else { "" };
        let http = at(first.ports.http);
        // A program that cargo runs is not in PATH.
        let program = std::env::args_os().next().unwrap_or_else(|| "larder".into());
        let program = program.display();
        say(format_args!(
            "\nReady. In another terminal:\n{login}  redis-cli {one} SET greeting hello\n  \
             redis-cli {other} GET greeting\n  {program} status {one}\n  curl http://{http}/metrics"
        ));
        if self.members.len() > 1 {
            say(format_args!(
                "Kill the node at port {}, and revive it:\n  kill -KILL {}\n  kill -USR1 {}",
                last.ports.client,
                last.pid(),
                std::process::id()
            ));
        }
        if cfg!(debug_assertions) {
            say(format_args!("This is a development build. To measure Larder, use:\n  cargo run --release -- dev"));
        }
        let logs = self.directory.join("node-*.log");
        say(format_args!("Dashboard: http://{http}/\nLogs: {}\nCtrl-C stops all nodes.", logs.display()));
    }
}

impl Member {
    /// Starts the node, and returns its process id.
    fn start(&mut self) -> Result<u32, ExitError> {
        let file = std::fs::File::options().create(true).append(true).open(&self.log);
        let file = file.map_err(|error| failed(format!("{}: {error}", self.log.display())))?;
        let errors = file.try_clone().map_err(failed)?;
        let line = Vec::from_iter(["serve"].into_iter().chain(self.flags.iter().map(String::as_str)).map(Into::into));
        let mut command = Command::from(super::arguments::own_command(&line).map_err(failed)?);
        command.envs(self.secret.iter().map(|secret| ("LARDER_CLUSTER_SECRET", secret)));
        command.stdin(Stdio::null()).stdout(file).stderr(errors).kill_on_drop(true);
        // A process group of its own, so that Ctrl-C reaches the nodes only once, through this process.
        command.process_group(0).env(serve::STOP_WITH_PARENT, "1");
        self.child = Some(command.spawn().map_err(failed)?);
        Ok(self.pid())
    }

    fn pid(&self) -> u32 {
        self.child.as_ref().and_then(Child::id).unwrap_or_default()
    }

    /// How the node has ended, if it has since the last call.
    fn ended(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(status)
    }

    fn report_end(&mut self) {
        if let Some(status) = self.ended() {
            say(format_args!(
                "the node at port {} has ended ({status}). Its log: {}\n  kill -USR1 {} revives it",
                self.ports.client,
                self.log.display(),
                std::process::id()
            ));
        }
    }
}

/// Asks `/readyz`. The error says why the node is not ready.
fn ready(http: SocketAddr) -> Result<(), String> {
    let ask = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect_timeout(&http, Duration::from_secs(1))?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.take(16 * 1024).read_to_string(&mut answer)?;
        Ok(answer)
    };
    let answer = ask().map_err(|error| error.to_string())?;
    if answer.starts_with("HTTP/1.1 200 ") {
        return Ok(());
    }
    Err(answer.rsplit("\r\n\r\n").next().unwrap_or_default().trim().to_string())
}

fn tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}
