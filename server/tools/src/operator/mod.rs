//! `larder status`, `top`, `health`, `plan`, `drain`, `keys`, `remove`, `upgrade` and `acknowledge`: they call
//! subcommands of LARDER and show progress. Each of the other commands has a module of its own; `promote` is in
//! `standby`, `compare` in `comparison`, and `follow` in `postgres`.

pub mod address;
mod affinity;
mod backup;
mod check;
mod comparison;
mod cordon;
mod events;
mod export;
mod follow;
mod follow_keys;
mod import;
mod mirror;
mod mirror_progress;
mod output;
pub mod postgres;
mod replace;
mod restore;
mod screen;
mod signals;
mod standby;
mod tls;
pub mod url;

pub use import::load_files;

use crate::endpoint::server::Server;
use crate::{ExitError, Failure, Outcome, failed, misconfigured, say, unreachable};
use clap::ArgMatches;
use larder_client::{Address, Connection, Error, Options, Tls};
use larder_commands::cluster::larder::{NodeStatus, Status};
use larder_engine::node::plan::{Plan, replicas, size, when};
use screen::{Progress, Screen};
use serde_json::json;
use std::io::{ErrorKind, Write};
use std::time::{Duration, Instant};

/// How often progress is polled.
const PERIOD: Duration = Duration::from_millis(300);
/// How often `status --watch` shows the status.
const WATCH_PERIOD: Duration = Duration::from_secs(1);
/// Consecutive failed polls before the command gives up.
const FAILURES_MAX: u32 = 20;
/// Retries of `status`, and the pause between them, if all nodes answer but the cluster looks unhealthy.
const HANDOVER_RETRIES: u32 = 4;
const HANDOVER_PAUSE: Duration = Duration::from_millis(50);
/// How long `remove` waits for partitions to be served again.
const SERVED_WAIT: Duration = Duration::from_secs(5);
/// Consecutive polls that show the node `up` before the drain counts as cancelled.
const CANCELLED_POLLS_MIN: u32 = 4;

/// How long a drain waits for a node whose checkpoints fail. It tries again every five seconds.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(8);

const UNLOCK: &str = "If no password is known: larder unlock";

/// Runs the command called `name`.
pub fn run(name: &str, matches: &ArgMatches) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    runtime.block_on(async {
        let mut remote = Remote::new(matches)?;
        match name {
            "status" if matches.get_flag("watch") => watch(&mut remote, matches.get_flag("verbose")).await,
            "status" => status(&mut remote, matches.get_flag("verbose")).await,
            "events" if matches.get_flag("follow") => events::follow(&mut remote).await,
            "events" => events::print(&mut remote).await,
            "affinity" => affinity::run(&mut remote, matches).await,
            "check" => check::run(&mut remote, matches.get_flag("repair")).await,
            "acknowledge" => acknowledge(&mut remote).await,
            "top" => top(&mut remote).await,
            "health" => health(&remote).await,
            "drain" if matches.get_flag("cancel") => cancel_drain(&mut remote, &node_of(matches)).await,
            "drain" => drain(&mut remote, &node_of(matches)).await,
            "cordon" => cordon::begin(&mut remote, &node_of(matches)).await,
            "uncordon" => cordon::end(&mut remote, &node_of(matches)).await,
            "plan" => plan(&mut remote, matches).await,
            "keys" => keys(&mut remote, matches.get_one::<String>("PLACE").map_or("", String::as_str)).await,
            "import" => import::run(&remote, matches).await,
            "follow" => postgres::run(&remote, matches).await,
            "export" => export::run(&mut remote, matches).await,
            "compare" => comparison::run(&mut remote, matches).await,
            "promote" => standby::run(&mut remote, matches).await,
            "backup" => backup::run(&mut remote, matches).await,
            "restore" => restore::run(&mut remote, matches).await,
            "upgrade" => upgrade(&mut remote, matches.get_flag("finish")).await,
            _ => remove(&mut remote, &node_of(matches), matches.get_flag("force-quorum")).await,
        }
    })
}

fn node_of(matches: &ArgMatches) -> String {
    matches.get_one::<String>("NODE").cloned().unwrap_or_default()
}

const STATUS: [&str; 3] = ["LARDER", "STATUS", "JSON"];

/// The node to which all requests go.
struct Remote {
    address: Address,
    options: Options,
    tls: Option<Tls>,
    connection: Option<Connection>,
    json: bool,
}

impl Remote {
    fn new(matches: &ArgMatches) -> Result<Self, ExitError> {
        let url = address::read(matches, |name| std::env::var(name).ok()).map_err(misconfigured)?;
        let host = address::names_host(matches).then_some(&url.address.host[..]);
        let tls = (url.is_secure || tls::is_wanted(matches)).then(|| tls::from_files(matches, host));
        let tls = tls.transpose().map_err(misconfigured)?;
        Ok(Self { address: url.address, options: url.options, tls, connection: None, json: matches.get_flag("json") })
    }

    /// The node's address and credentials.
    fn server(&self) -> Server {
        Server::new(self.address.clone(), self.options.clone(), self.tls.clone())
    }

    fn anonymous(&self) -> Server {
        Server { options: Options { user: None, password: None, ..self.options.clone() }, ..self.server() }
    }

    async fn connect(&self) -> Result<Connection, Error> {
        self.server().connect().await
    }

    async fn call(&mut self, words: &[&str]) -> Result<String, ExitError> {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await.map_err(|error| self.explain(error))?,
        };
        let reply = connection.call(&words).await.map_err(|error| self.explain(error))?;
        self.connection = Some(connection);
        Ok(reply.as_str().unwrap_or_default().to_string())
    }

    /// Succeeds if the node answers anything, even that it wants a password or takes no more clients.
    async fn ping(&self) -> Result<(), ExitError> {
        // Without a login, no password is sent to a node that would have wanted TLS.
        let anonymous = self.anonymous();
        let ping = async { anonymous.connect().await?.call(&[b"PING"]).await };
        match ping.await {
            Ok(_) | Err(Error::Reply(_)) => Ok(()),
            Err(error) => Err(self.explain(error)),
        }
    }

    fn explain(&self, error: Error) -> ExitError {
        match error {
            Error::Reply(text) if text.starts_with("ERR unknown command 'LARDER'") => {
                failed(format!("{} is no Larder node", self.address))
            }
            Error::Reply(text) if text.starts_with("NOPERM") => failed(format!(
                "{}: {}; give --user and --password of another user. {UNLOCK}",
                self.address,
                text.strip_prefix("NOPERM ").unwrap_or(&text)
            )),
            Error::Reply(text) if text.starts_with("NOAUTH") => failed(format!(
                "{} wants a password: give --password (-a), LARDER_PASSWORD or REDISCLI_AUTH. {UNLOCK}",
                self.address
            )),
            Error::Reply(text) if text.starts_with("WRONGPASS") => failed(format!("{}: {text} {UNLOCK}", self.address)),
            Error::Reply(text) if text.starts_with("DENIED") && text.contains("TLS") => {
                failed(format!("{} wants TLS: give --tls, and its CA certificate in --cacert", self.address))
            }
            Error::Reply(text) => failed(text.strip_prefix("ERR ").unwrap_or(&text)),
            Error::Connect { ref source, .. }
                if self.tls.is_none() && source.kind() != ErrorKind::ConnectionRefused =>
            {
                let error = error.to_string();
                let hint = "Give the node's client port, and --tls or --cacert if it wants TLS";
                unreachable(format!("{}. {hint}", error.split("; does the port").next().unwrap_or_default()))
            }
            error if error.to_string().contains("CertificateRequired") => {
                unreachable(format!("{} wants a client certificate: give --cert and --key", self.address))
            }
            Error::Connect { .. } => unreachable(error),
            error => unreachable(format!("{}: {error}", self.address)),
        }
    }

    async fn status(&mut self) -> Result<Status, ExitError> {
        let asked = self.call(&STATUS).await;
        let text = match asked {
            Err(refused) if self.connection.is_none() && self.options.password.is_some() => {
                return self.status_of_newcomer().await.ok_or(refused);
            }
            asked => asked?,
        };
        serde_json::from_str(&text).map_err(|error| failed(format!("{}: {error}", self.address)))
    }

    /// The status of a node that has not joined yet, and so knows none of the cluster's users.
    async fn status_of_newcomer(&self) -> Option<Status> {
        let mut connection = self.anonymous().connect().await.ok()?;
        let text = connection.call(&STATUS.map(str::as_bytes)).await.ok()?;
        let status: Status = serde_json::from_str(text.as_str()?).ok()?;
        status.nodes.iter().any(|node| node.id == status.me && node.state == "joining").then_some(status)
    }
}

/// A node's status, and the standby state that is read from a mirror's marker key.
#[derive(serde::Serialize)]
struct ShownStatus<'a> {
    #[serde(flatten)]
    status: &'a Status,
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<standby::Standby>,
}

impl<'a> ShownStatus<'a> {
    async fn of(remote: &mut Remote, status: &'a Status) -> Self {
        Self { status, standby: standby::Standby::find(remote).await }
    }

    fn to_text(&self, verbose: bool) -> String {
        let standby = self.standby.as_ref().map(|standby| format!("\n{}", standby.describe()));
        format!("{}{}", self.status.to_text(verbose).trim_end(), standby.unwrap_or_default())
    }
}

async fn status(remote: &mut Remote, verbose: bool) -> Outcome {
    let mut status = remote.status().await?;
    for _ in 0..HANDOVER_RETRIES {
        // While a leadership is handed over, a partition has no leader for some milliseconds. That is no reason for an
        // alarm.
        let is_leaderless = status.partitions.iter().any(|partition| !partition.served);
        if !is_leaderless && status.ready || status.nodes.iter().any(|node| !node.connected) {
            break;
        }
        tokio::time::sleep(HANDOVER_PAUSE).await;
        status = remote.status().await?;
    }
    let shown = ShownStatus::of(remote, &status).await;
    say(if remote.json { serde_json::to_string_pretty(&shown).map_err(failed)? } else { shown.to_text(verbose) });
    if status.is_healthy() { Ok(()) } else { Err(Failure::Unhealthy.because("")) }
}

/// Refreshes the status each second. An unreachable node is retried.
async fn watch(remote: &mut Remote, verbose: bool) -> Outcome {
    let screen = Screen::new(remote.json);
    loop {
        let text = match remote.status().await {
            Ok(status) if remote.json => {
                serde_json::to_string(&ShownStatus::of(remote, &status).await).map_err(failed)?
            }
            Ok(status) => ShownStatus::of(remote, &status).await.to_text(verbose),
            Err(ExitError { failure: Failure::Unreachable, reason }) if remote.json => {
                json!({ "unreachable": reason }).to_string()
            }
            Err(ExitError { failure: Failure::Unreachable, reason }) => reason,
            refused => return refused.map(drop),
        };
        if screen.show(text.trim_end()).is_err() {
            // Standard output is closed.
            return Ok(());
        }
        tokio::time::sleep(WATCH_PERIOD).await;
    }
}

/// Shows hot keys, big keys and memory by prefix.
async fn top(remote: &mut Remote) -> Outcome {
    let words: &[&str] = if remote.json { &["LARDER", "TOP", "JSON"] } else { &["LARDER", "TOP"] };
    say(remote.call(words).await?.trim_end());
    Ok(())
}

/// Checks that the node answers. Other nodes do not count: a supervisor that restarts nodes on failure must not take
/// down a healthy one.
async fn health(remote: &Remote) -> Outcome {
    remote.ping().await?;
    match remote.json {
        true => say(json!({ "alive": true })),
        false => say("alive"),
    }
    Ok(())
}

/// Sets single-partition, sharded or automatic mode. Only the first waits until the keys have moved.
async fn keys(remote: &mut Remote, place: &str) -> Outcome {
    const FOLLOW_PROGRESS: &str = "larder status shows whether keys still migrate";
    remote.call(&["LARDER", "KEYS", place]).await?;
    if place == "together" {
        until_single_partition(remote).await?;
    }
    let text = match place {
        "together" => "keys are together in one partition, on as many nodes as there are replicas".to_owned(),
        "spread" => {
            let cost = remote.status().await.map(|status| format!(": {}", status.cost_of_spreading()));
            format!("keys are to stay spread over all nodes{}\n{FOLLOW_PROGRESS}", cost.unwrap_or_default())
        }
        _ => format!("keys are to be in as few partitions as the nodes and the load need\n{FOLLOW_PROGRESS}"),
    };
    match remote.json {
        true => say(json!({ "keys": place })),
        false => say(text),
    }
    Ok(())
}

/// Waits for single-partition mode. With more nodes than replicas, the partitions are co-located first.
async fn until_single_partition(remote: &mut Remote) -> Outcome {
    let (progress, mut idle_polls) = (Progress::new(remote.json), 0);
    loop {
        let status = remote.status().await?;
        if status.merged {
            progress.end();
            return Ok(());
        }
        // The switch to single-partition mode may be reported a moment after the last move.
        idle_polls = if status.colocating { 0 } else { idle_polls + 1 };
        if idle_polls > FAILURES_MAX {
            return Err(failed("keys stay spread: another request has cancelled the merge"));
        }
        progress.show(&match status.moving {
            Some(moving) if moving.replicas > 0 => format!(
                "moving all keys to the same nodes: {} replicas to come, {}, {}",
                moving.replicas,
                size(moving.bytes_left),
                when(moving.seconds_left)
            ),
            _ if let Some(percent) = status.migration_percent => {
                format!("moving all keys to one partition: {percent} %")
            }
            _ => "moving all keys to the same nodes".to_owned(),
        });
        tokio::time::sleep(PERIOD).await;
    }
}

/// Shows the progress of an upgrade; with `finish`, ends it.
async fn upgrade(remote: &mut Remote, finish: bool) -> Outcome {
    if finish {
        remote.call(&["LARDER", "UPGRADE", "FINISH"]).await?;
    }
    let status = remote.status().await?;
    if status.level == 0 {
        return Err(failed(format!("{} has not joined a cluster yet: ask another node", remote.address)));
    }
    let text = status.upgrade().unwrap_or_else(|| "no upgrade is under way".to_owned());
    match remote.json {
        true => say(json!({ "level": status.level, "finished": status.upgrade().is_none(), "status": text })),
        false => say(format_args!("level {}: {text}", status.level)),
    }
    Ok(())
}

/// Acknowledges the possible losses of writes so far.
async fn acknowledge(remote: &mut Remote) -> Outcome {
    let losses = remote.status().await?.losses;
    remote.call(&["LARDER", "ACKNOWLEDGE"]).await?;
    match remote.json {
        true => say(json!({ "acknowledged": losses })),
        false => say(format_args!("possible losses acknowledged: {losses}")),
    }
    Ok(())
}

/// Previews the rebalancing for a join or drain. The exit code reports whether the data would fit.
async fn plan(remote: &mut Remote, matches: &ArgMatches) -> Outcome {
    let given = |name: &str| matches.get_one::<String>(name).cloned();
    let mut words = vec!["LARDER".to_owned(), "PLAN".to_owned()];
    match given("CHANGE").as_deref() {
        Some("join") if !node_of(matches).is_empty() => {
            return Err(misconfigured("a node that joins is described by --maxmemory and --zone, not named"));
        }
        Some("drain") => words.extend(["DRAIN".to_owned(), find(remote, &node_of(matches)).await?.id]),
        _ => {
            words.push("JOIN".to_owned());
            words.extend(given("maxmemory").into_iter().flat_map(|bytes| ["MAXMEMORY".to_owned(), bytes]));
            words.extend(given("zone").into_iter().flat_map(|zone| ["ZONE".to_owned(), zone]));
        }
    }
    words.push("JSON".to_owned());
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let text = remote.call(&words).await?;
    let plan: Plan = serde_json::from_str(&text).map_err(|error| failed(format!("{}: {error}", remote.address)))?;
    match remote.json {
        true => say(serde_json::to_string_pretty(&plan).map_err(failed)?),
        false => say(plan.to_string().trim_end()),
    }
    if plan.has_memory { Ok(()) } else { Err(Failure::Unhealthy.because("")) }
}

async fn drain(remote: &mut Remote, name: &str) -> Outcome {
    let node = find(remote, name).await?;
    if node.state == "left" {
        return Err(failed(format!("{} is drained already and may be stopped", short(&node))));
    }
    // The plan only gives notes. If the drain is impossible, its refusal says why.
    let planned = remote.call(&["LARDER", "PLAN", "DRAIN", &node.id, "JSON"]).await;
    let planned = planned.ok().and_then(|text| serde_json::from_str::<Plan>(&text).ok()).unwrap_or_default();
    planned.notes.iter().for_each(|note| drop(writeln!(std::io::stderr(), "note: {note}")));
    remote.call(&["LARDER", "DRAIN", &node.id]).await?;
    let progress = Progress::new(remote.json);
    let (mut failures, mut kept, mut unblocked) = (0, 0, Instant::now());
    loop {
        match remote.status().await {
            Ok(status) => {
                failures = 0;
                // The node that is asked may learn of the drain a little later.
                let is_kept = status.nodes.iter().any(|other| other.id == node.id && other.state == "up");
                kept = if is_kept { kept + 1 } else { 0 };
                if kept >= CANCELLED_POLLS_MIN {
                    progress.end();
                    return Err(failed(format!("{} stays: its drain was cancelled", short(&node))));
                }
                // A node that has left is listed only by itself.
                let now = status.nodes.iter().find(|other| other.id == node.id);
                let left = now.is_none_or(|node| node.state == "left");
                if left {
                    progress.end();
                    return done(remote.json, "drained", &node, "holds nothing any more and may be stopped");
                }
                if let Some(reason) = status.reason.as_ref().filter(|_| status.is_forgotten()) {
                    progress.end();
                    return Err(failed(format!("the node that was asked cannot report on the drain: {reason}")));
                }
                let now = now.unwrap_or(&node);
                match checkpoint_failure(&status).filter(|_| now.replicas == 0) {
                    Some(reason) if unblocked.elapsed() > CHECKPOINT_WAIT => {
                        progress.end();
                        return Err(failed(format!("{} must keep running for its saved keys: {reason}", short(&node))));
                    }
                    Some(_) => {}
                    None => unblocked = Instant::now(),
                }
                let rest = status.moving.filter(|moving| moving.bytes_left > 0).map_or_else(String::new, |moving| {
                    format!(", {} to move {}", size(moving.bytes_left), when(moving.seconds_left))
                });
                progress.show(&match now.replicas {
                    0 => "waiting for the checkpoints of the other nodes".to_owned(),
                    count => format!("{} left, {} led{rest}", replicas(count), now.leads),
                });
            }
            Err(error) => {
                failures += 1;
                if failures >= FAILURES_MAX {
                    return Err(error);
                }
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Why a node that stays cannot take over the saved keys of a drained one.
fn checkpoint_failure(status: &Status) -> Option<String> {
    status.nodes.iter().filter(|node| node.state == "up").find_map(|node| {
        let reason = node.load.as_ref()?.report.checkpoint_failure.as_ref()?;
        Some(format!("{} cannot write a checkpoint ({reason}). The drain ends when it can", short(node)))
    })
}

async fn cancel_drain(remote: &mut Remote, name: &str) -> Outcome {
    let node = find(remote, name).await?;
    remote.call(&["LARDER", "DRAIN", &node.id, "CANCEL"]).await?;
    done(remote.json, "kept", &node, "stays, and data is rebalanced back to it")
}

async fn remove(remote: &mut Remote, name: &str, force_quorum: bool) -> Outcome {
    let node = find(remote, name).await?;
    if !remote.json {
        let _ = writeln!(
            std::io::stderr(),
            "{} must be stopped and stay stopped: what it alone holds is given up.",
            short(&node)
        );
        if force_quorum {
            let _ = writeln!(
                std::io::stderr(),
                "WARNING: if the metadata group has lost its majority, {} starts a new generation of it from its own \
                 state. State that only the lost nodes had is gone, and none of them may ever come back with its \
                 data directory.",
                remote.address
            );
        }
    }
    let mut words = vec!["LARDER", "REMOVE", &node.id];
    words.extend(force_quorum.then_some("FORCE-QUORUM"));
    remote.call(&words).await?;
    // Waits until the node that was asked reports the removal, too, and for a moment until partitions that waited are
    // served.
    let (mut failures, begun) = (0, Instant::now());
    while failures < FAILURES_MAX {
        match remote.status().await {
            Ok(status) => {
                let now = status.nodes.iter().find(|other| other.id == node.id);
                let is_removed = now.is_none_or(|now| matches!(now.state.as_str(), "down" | "left"));
                // Partitions may wait for a further node, which is removed next.
                let is_back = status.partitions.iter().all(|partition| partition.served)
                    || status.nodes.iter().any(|other| !other.connected && other.state == "up");
                if is_removed && (is_back || begun.elapsed() > SERVED_WAIT) {
                    break;
                }
                tokio::time::sleep(PERIOD / 6).await;
            }
            Err(_) => {
                failures += 1;
                tokio::time::sleep(PERIOD).await;
            }
        }
    }
    done(remote.json, "removed", &node, "is removed; its replicas are rebuilt on other nodes")
}

async fn find(remote: &mut Remote, name: &str) -> Result<NodeStatus, ExitError> {
    let status = remote.status().await?;
    status.find(name).cloned().map_err(failed)
}

fn short(node: &NodeStatus) -> String {
    format!("node {} ({})", node.id.get(..8).unwrap_or(&node.id), node.client)
}

fn done(json: bool, what: &str, node: &NodeStatus, text: &str) -> Outcome {
    match json {
        true => say(json!({ "result": what, "node": node.id, "client": node.client })),
        false => say(format_args!("{} {text}", short(node))),
    }
    Ok(())
}
