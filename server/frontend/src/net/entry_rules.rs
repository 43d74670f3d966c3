//! The conditions for a new client, which the client ports and the dashboard's console both check.

use larder_base::feature_level::FeatureLevel;
use larder_config::setting;
use larder_engine::node::NodePort;
use larder_engine::services::access;

/// Whether the node has `maxclients` clients.
pub fn is_full(node: &dyn NodePort) -> bool {
    node.clients().len() as u64 >= node.settings().live().maxclients()
}

/// Whether protected mode refuses clients on other machines.
pub fn is_protected(node: &dyn NodePort) -> bool {
    node.settings().live().protected_mode() && !access::wants_login(node)
}

/// Whether clients on other machines must use TLS.
pub fn requires_tls(node: &dyn NodePort) -> bool {
    node.settings().get(setting!("tls-required")) == "yes"
}

/// Whether clients on this machine must, too.
pub fn is_tls_only(node: &dyn NodePort) -> bool {
    node.settings().is_tls_only() && !node.settings().awaits_level(FeatureLevel::GUARDED_PORTS)
}
