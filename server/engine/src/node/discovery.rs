//! Decides whether the client port answers the commands by which clients find a cluster or a Sentinel.
//!
//! Some libraries probe the address that they were given, and become cluster clients if it shows slots. They then
//! refuse commands that the client port would serve. So by default only the cluster and replica ports show slots.

use super::ConnectionContext;
use crate::client::PortKind;
use crate::{CommandError, CommandSpec, Family};
use larder_config::setting;
use larder_protocol::Args;
use std::sync::atomic::Ordering;

/// What a standalone Redis answers to the commands of Redis Cluster.
pub const NO_CLUSTER: CommandError = CommandError::text(DISABLED);
const DISABLED: &str = "ERR This instance has cluster support disabled";
/// The subcommands of CLUSTER by which clients learn that a server is part of a cluster.
const PROBES: [&str; 4] = ["slots", "shards", "nodes", "info"];

/// Fails as a standalone Redis does, as far as `cluster-discovery` lets the client port pass for one.
#[cold]
pub(super) fn check(spec: &CommandSpec, context: &ConnectionContext<'_>, args: Args<'_>) -> Result<(), CommandError> {
    let is_probe = spec.family == Family::Cluster && PROBES.contains(&spec.name);
    let is_refused = context.session.port == PortKind::Client
        && match context.node.settings().get(setting!("cluster-discovery")).as_str() {
            "yes" => false,
            "no" => true,
            _ => is_probe,
        };
    if !is_refused {
        context.node.clients().has_shown_slots.fetch_or(is_probe, Ordering::Relaxed);
        return Ok(());
    }
    Err(match spec.family {
        Family::Cluster if is_probe => naming_cluster_port(context),
        Family::Cluster => NO_CLUSTER,
        _ => CommandError::repeating(&[
            b"ERR unknown command '",
            &args[0],
            b"', with args beginning with: '",
            &args[1],
            b"' ",
        ]),
    })
}

/// Redis's refusal, with the remedies. `larder-client` reads the address behind "cluster port".
fn naming_cluster_port(context: &ConnectionContext<'_>) -> CommandError {
    let topology = context.node.topology();
    // A node that serves only its Unix socket has no cluster port.
    let Some(me) = topology.node(topology.me).filter(|me| me.cluster.port != 0) else { return NO_CLUSTER };
    let remedy = format!("give cluster clients the cluster port {} or set cluster-discovery yes", me.cluster);
    CommandError::Other(format!("{DISABLED}: {remedy}").into())
}
