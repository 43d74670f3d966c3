//! Which of a node's ports other machines can reach.
//!
//! A node that is configured as a Redis listens on all addresses by default, as Redis does. Protected mode guards the
//! client ports. This module guards the two ports that Redis lacks: the peer port needs a cluster secret, and the HTTP
//! port follows protected mode.

use super::addresses::{self, AdvertisedAddresses, BoundSockets};
use larder_base::disk::replace_file;
use larder_cluster::disks::unloaded::DEFAULT_DIRECTORY;
use larder_commands::server::acl::user_lines;
use larder_config::{SettingName, Settings, setting};
use larder_tools::{Outcome, failed};
use std::net::TcpListener;
use std::path::Path;

/// Redis's default for `bind`.
const ALL_ADDRESSES: &str = "* -::*";
/// A file in the data directory of a node that was created with that default. No upgrade opens other nodes.
const MARKER: &str = "binds-all";

/// How far a node opens its ports.
pub(super) struct Exposure {
    /// Whether it listens on all addresses without being told to.
    is_default: bool,
    has_secret: bool,
    /// Whether protected mode refuses other machines, as far as the node's own configuration tells.
    is_protected: bool,
}

impl Exposure {
    /// Chooses the default of `bind`, before any port is bound.
    pub fn choose(settings: &Settings, has_secret: bool) -> Self {
        let directory = settings.text(setting!("data-dir"));
        let directory = directory.unwrap_or_else(|| format!("{DEFAULT_DIRECTORY}{}", settings.get(setting!("port"))));
        let has = |name| Path::new(&directory).join(name).exists();
        let mut is_default =
            settings.has_redis_defaults() && !settings.is_given(setting!("bind")) && !settings.is_socket_only();
        if is_default && has("identity") && !has(MARKER) {
            is_default = false;
            tracing::warn!(
                "bind is not set, and this existing node listens on loopback addresses only, where Redis would listen \
                 on all. Set `bind {ALL_ADDRESSES}` to serve other machines, or `bind 127.0.0.1 -::1` to end this warning"
            );
        }
        if is_default {
            settings.record_actual(setting!("bind"), ALL_ADDRESSES);
        }
        let has_login = settings.live().has_password() || user_lines::require_login(settings);
        Self { is_default, has_secret, is_protected: settings.live().protected_mode() && !has_login }
    }

    /// Closes the ports that must stay closed, before anything is accepted on them.
    ///
    /// Under the default of `bind`, the peer port stays open on loopback, so that the nodes of one machine still form a
    /// cluster without a secret.
    pub fn restrict(
        &self,
        settings: &Settings,
        bound: &mut BoundSockets,
        advertised: &mut AdvertisedAddresses,
    ) -> Outcome {
        // The HTTP port has the addresses of `bind` also if it is the only TCP port, beside a Unix socket.
        let is_local = |listener: &TcpListener| listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
        if bound.http.iter().all(is_local) || self.has_secret && !self.is_default {
            return Ok(());
        }
        if self.is_protected && settings.text(setting!("http-token")).is_none() {
            keep_on_loopback(settings, setting!("http-port"), &mut bound.http)?;
            tracing::warn!(
                "protected mode: this node is configured without a password, so other machines cannot use its HTTP \
                 port, nor its client ports while the cluster has none. Set requirepass, or protected-mode no if every \
                 host that reaches the ports may use the data"
            );
        }
        if self.has_secret || settings.is_socket_only() {
            return Ok(());
        }
        if self.is_default {
            keep_on_loopback(settings, setting!("peer-port"), &mut bound.peer)?;
            // Protected mode would refuse a local client that follows MOVED to the machine's own address.
            let local = [
                (setting!("advertise-peer"), &mut advertised.peer, true),
                (setting!("advertise-client"), &mut advertised.client, self.is_protected),
                (setting!("advertise-cluster"), &mut advertised.cluster, self.is_protected),
            ];
            for (_, address, _) in
                local.into_iter().filter(|(name, _, is_local)| *is_local && settings.text(*name).is_none())
            {
                "127.0.0.1".clone_into(&mut address.host);
            }
        } else if settings.text(setting!("join")).is_some() {
            return Err(failed(
                "join: the peer port would be open to other machines without a cluster secret. Set \
                 LARDER_CLUSTER_SECRET or --cluster-secret-file, the same on all nodes, or bind loopback addresses only",
            ));
        } else {
            bound.peer.clear();
            advertised.peer.port = 0;
            settings.record_actual(setting!("peer-port"), "0");
        }
        tracing::info!(
            "the peer port is closed to other machines: to form a cluster with them, restart this node with \
             LARDER_CLUSTER_SECRET or cluster-secret-file"
        );
        Ok(())
    }

    /// Records the default of `bind` in the data directory, for later starts.
    pub fn remember(&self, directory: &Path) -> Outcome {
        let path = directory.join(MARKER);
        if !self.is_default || path.exists() {
            return Ok(());
        }
        replace_file(&path, b"").map_err(|error| failed(format!("{}: {error}", path.display())))
    }
}

/// Replaces the listeners of a port by ones on loopback addresses.
fn keep_on_loopback(settings: &Settings, port: SettingName, listeners: &mut Vec<TcpListener>) -> Outcome {
    listeners.clear();
    let loopback = addresses::resolve(&["127.0.0.1".to_owned(), "-::1".to_owned()]).map_err(failed)?;
    *listeners = addresses::bind_port(&loopback, port, settings.number(port) as u16).map_err(failed)?.1;
    Ok(())
}
