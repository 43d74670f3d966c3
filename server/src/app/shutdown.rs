//! Node shutdown: waits for a stop request, transfers leaderships, closes connections and writes a checkpoint.

use super::node::Node;
use super::serve::{PORTS, REJOIN};
use super::signals::StopSignals;
use super::stop::{self, Stage};
use super::{arguments, client_handoff, cluster_clients, private_files, sentinel, system};
use futures::FutureExt;
use larder_base::topology::HostPort;
use larder_cluster::disks::CheckpointUrgency;
use larder_config::setting;
use larder_engine::node::{ExternalReplication, NodeStats, ShutdownMode};
use larder_frontend::net::{Cores, Server};
use larder_tools::{Outcome, failed};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// How long connections may take to finish their current batch.
pub(super) const CONNECTIONS_GRACE: Duration = Duration::from_secs(5);
/// The grace period when all nodes stop. Commands that wait for another node then wait in vain, and delay the
/// checkpoint.
const CONNECTIONS_GRACE_OF_ALL: Duration = Duration::from_millis(500);
/// How long replicas may take to stop if no checkpoint follows. One that is being reconfigured may wait for a script
/// that never ends.
const REPLICAS_GRACE: Duration = Duration::from_secs(10);

/// Returns when the process is to end. `rejoined` names a member of another cluster if the node is to restart and join
/// that.
pub(super) async fn run(
    node: &Arc<Node>,
    server: &Server,
    cores: &Cores,
    mut signals: StopSignals,
    mut rejoined: watch::Receiver<Option<HostPort>>,
) -> Outcome {
    let stop = &node.stop;
    let mut stage = stop.subscribe();
    let mut releasing: Option<JoinHandle<()>> = None;
    let (mode, all_stop) = loop {
        let mode = tokio::select! {
            mode = signals.stop(&node.settings) => {
                stop.ask(mode);
                mode
            }
            mode = stop::asked(&mut stage) => mode,
            other = other_cluster(&mut rejoined) => {
                server.stop(CONNECTIONS_GRACE).await;
                end_cluster(cores, node).await;
                return Err(failed(restart_process(node, &other)));
            }
        };
        if let Some(releasing) = releasing.take() {
            releasing.abort();
        }
        system::notify_status("handing over what this node leads");
        let prepared = tokio::select! {
            () = signals.repeated_interrupt() => return at_once(),
            prepared = prepare(cores, node, mode) => prepared,
        };
        if let Some(all_stop) = prepared {
            tokio::select! {
                () = signals.repeated_interrupt() => return at_once(),
                may_end = may_end(node, mode, all_stop) => if !may_end {
                    stop.cancel();
                }
            }
            if stop.close(mode) {
                break (mode, all_stop);
            }
        }
        // The next attempt starts from scratch, since SHUTDOWN may have been sent again with other options.
        node.cluster.cancel_shutdown();
        if !stop.is_under_way() {
            tracing::info!("the shutdown was cancelled");
            system::notify_status("serving");
            releasing = Some(cores.handle(0).spawn(Arc::clone(&node.cluster).release_stop_permit().boxed()));
            stop.resume();
        }
    };
    finish(node, server, cores, &mut signals, mode, all_stop).await
}

/// Closes the connections, stops the replicas and persists the data. The shutdown can no longer be cancelled.
async fn finish(
    node: &Arc<Node>,
    server: &Server,
    cores: &Cores,
    signals: &mut StopSignals,
    mode: ShutdownMode,
    all_stop: bool,
) -> Outcome {
    system::notify_stopping();
    if checkpoints_at_end(node, mode) || has_complete_wal(node) {
        node.cluster.member().announce_restart().await;
    }
    // End REPLICAOF first: it would take the closed connections as a reason for a full resync.
    let _ = node.follow(None, b"", "");
    tokio::select! {
        () = signals.repeated_interrupt() => return at_once(),
        _ = server.stop(if all_stop { CONNECTIONS_GRACE_OF_ALL } else { CONNECTIONS_GRACE }) => {}
    }
    if checkpoints_at_end(node, mode) {
        end_cluster(cores, node).await;
        match node.checkpointer.save_now(CheckpointUrgency::Last).await {
            Err(error) if has_complete_wal(node) => {
                tracing::warn!(error, "the final checkpoint failed; the data is in the write-ahead log")
            }
            saved => saved.map_err(failed)?,
        }
    } else if tokio::time::timeout(REPLICAS_GRACE, end_cluster(cores, node)).await.is_err() {
        // The write-ahead log stays open, as after a crash: replicas that still run may acknowledge records.
        tracing::warn!("exiting although some replicas have not stopped");
        return Ok(());
    }
    if let Some(log) = node.cluster.replicas().wal().cloned() {
        let _ = tokio::task::spawn_blocking(move || log.finish()).await;
    }
    super::untouched::keep(node);
    tracing::info!("bye");
    Ok(())
}

/// Whether the shutdown may proceed. If the checkpoint cannot be written, the node keeps running, as Redis does, unless
/// other nodes keep the data.
async fn may_end(node: &Node, mode: ShutdownMode, all_stop: bool) -> bool {
    if mode.force || !checkpoints_at_end(node, mode) || !(all_stop || node.cluster.is_alone()) || has_complete_wal(node)
    {
        return true;
    }
    // Items take less on the disk than in memory, but are not compressed there.
    let memory = node.memory();
    match node.checkpointer.can_save(memory.dataset / 2 + memory.compression.saved_bytes).await {
        Ok(()) => true,
        Err(error) => {
            tracing::error!(%error, "shutdown aborted, since the items cannot be saved; SHUTDOWN NOSAVE exits without a checkpoint");
            false
        }
    }
}

/// Whether the write-ahead log holds all changes since the last checkpoint.
fn has_complete_wal(node: &Node) -> bool {
    node.cluster.replicas().wal().is_some_and(|log| !log.has_gaps())
}

/// Whether the node writes a checkpoint at shutdown.
fn checkpoints_at_end(node: &Node, mode: ShutdownMode) -> bool {
    mode.save.unwrap_or_else(|| node.checkpointer.is_on())
}

fn at_once() -> Outcome {
    Err(failed("interrupted once more: stopping at once, without saving"))
}

async fn other_cluster(rejoined: &mut watch::Receiver<Option<HostPort>>) -> HostPort {
    loop {
        if let Some(other) = rejoined.borrow_and_update().clone() {
            return other;
        }
        if rejoined.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Waits for the stop permit, hands leaderships over, and gives clients and load balancers time to notice. FORCE skips
/// all of this; NOW skips the waits. Returns whether all other nodes stop, too, or `None` as soon as the stop is
/// cancelled or replaced.
async fn prepare(cores: &Cores, node: &Arc<Node>, mode: ShutdownMode) -> Option<bool> {
    let how = match (mode.force, mode.now) {
        (true, _) => "at once, even if partitions become unavailable",
        (false, true) => "without waiting for the others",
        (false, false) => "once the others can do without this node",
    };
    tracing::info!(how, "stopping");
    if mode.force {
        return Some(false);
    }
    let live = node.settings.live();
    // SHUTDOWN NOSAVE is what ends a script that cannot be killed. No leadership is handed over while that runs.
    let busy = Duration::from_millis(node.settings.number(setting!("busy-reply-threshold")));
    let ends_script = mode.save == Some(false) && node.clients.scripts.running.any_exceeds(busy);
    let (grace, delay) =
        if mode.now || ends_script { (0, 0) } else { (live.shutdown_grace_seconds(), live.shutdown_delay_seconds()) };
    let (delay, deadline) = (Duration::from_secs(delay), tokio::time::Instant::now() + Duration::from_secs(grace));
    let noticed = async {
        if !mode.now {
            tokio::join!(
                client_handoff::redirect_clients(node, delay),
                sentinel::hand_off(node),
                tokio::time::sleep(delay)
            );
        }
    };
    let stopping = Arc::clone(node);
    let checkpoints = checkpoints_at_end(node, mode);
    let mut stage = node.stop.subscribe();
    let preparing = cores.handle(0).spawn(
        {
            let mut stage = stage.clone();
            let prepared = async move {
                cluster_clients::await_handback(&stopping, deadline).await;
                stopping.cluster.prepare_stop(deadline.duration_since(tokio::time::Instant::now()), checkpoints).await
            };
            async move {
                tokio::select! {
                    all_stop = prepared => Some(all_stop),
                    () = until_withdrawn(&mut stage, mode) => None,
                }
            }
        }
        .boxed(),
    );
    let noticed = async {
        tokio::select! {
            () = noticed => Some(()),
            () = until_withdrawn(&mut stage, mode) => None,
        }
    };
    // Both futures end by themselves, so no task of this attempt outlives it.
    let (all_stop, noticed) = tokio::join!(preparing, noticed);
    let all_stop = noticed.and(all_stop.unwrap_or(Some(false)))?;
    tokio::select! {
        () = cluster_clients::hand_off(node, deadline), if !all_stop => Some(false),
        () = until_withdrawn(&mut stage, mode), if !all_stop => None,
        else => Some(true),
    }
}

/// Resolves when the stop with this `mode` is cancelled, or replaced by one with other options.
async fn until_withdrawn(stage: &mut watch::Receiver<Stage>, mode: ShutdownMode) {
    let _ = stage.wait_for(|stage| *stage != Stage::Asked(mode)).await;
}

async fn end_cluster(cores: &Cores, node: &Node) {
    let cluster = Arc::clone(&node.cluster);
    let _ = cores.handle(0).spawn(async move { cluster.stop().await }).await;
}

/// Replaces this process by a new start of the program, which joins the cluster at `other`. Returns only if that fails.
fn restart_process(node: &Node, other: &HostPort) -> String {
    use std::os::unix::process::CommandExt;
    tracing::info!(%other, "restarting to join another cluster");
    let (settings, mut line) = (&node.settings, arguments::line());
    // Keeps the ports that the system picked, and so the data directory that is named after one of them.
    for name in PORTS.into_iter().filter(|name| settings.was_picked(*name)) {
        line.push(format!("--{name}={}", settings.get(name)).into());
    }
    let mut command = match arguments::own_command(&line[1..]) {
        Ok(command) => command,
        Err(error) => return format!("cannot restart: {error}"),
    };
    command.env(REJOIN, other.to_string());
    private_files::restore_umask();
    match super::start_settings::input_again(settings) {
        Ok(Some(input)) => _ = command.stdin(input),
        Ok(None) => {}
        Err(error) => return format!("cannot restart: {error}"),
    }
    format!("cannot restart: {}", command.exec())
}
