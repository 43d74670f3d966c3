//! Who may read the dashboard's data. Without `http-token`, it is for the users who could send LARDER STATUS.

use super::http_client::decode;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::DatabaseNo;
use larder_base::users::DEFAULT;
use larder_engine::acl::Call;
use larder_engine::acl::denials::{Denial, Origin, Reason};
use larder_engine::node::NodePort;
use larder_engine::services::access;
use larder_engine::spec::lookup::Lookup;
use larder_frontend::net;
use larder_frontend::resp::encode_command;
use larder_telemetry::{Refusal, Transport, Viewer};

pub(super) fn admit(node: &dyn NodePort, viewer: &Viewer) -> Result<(), Refusal> {
    if node.settings().awaits_level(FeatureLevel::GUARDED_PORTS) {
        return Ok(());
    }
    if net::is_tls_only(node) && viewer.transport != Transport::Tls {
        return Err(Refusal::new(403, "this node requires TLS (port 0): use https://"));
    }
    if viewer.has_token || !access::wants_login(node) && may_read_status(node, DEFAULT) {
        return Ok(());
    }
    if net::requires_tls(node) && viewer.transport == Transport::Plain {
        return Err(Refusal::new(403, "this node requires TLS for a login (tls-required): use https://"));
    }
    let Some((name, password)) = &viewer.login else {
        return Err(Refusal::new(401, "this page requires the name and password of a user"));
    };
    let name = if name.is_empty() { DEFAULT } else { name };
    if access::authenticate(node, name, password).is_none() {
        let denial =
            Denial { reason: Reason::Auth, origin: Origin::TopLevel, object: b"AUTH".into(), user: name.into() };
        access::note(node, denial, None);
        return Err(Refusal::new(401, "the name or the password is wrong, or the user is disabled"));
    }
    match may_read_status(node, name) {
        true => Ok(()),
        false => Err(Refusal::new(401, "the user lacks the permission +larder|status")),
    }
}

fn may_read_status(node: &dyn NodePort, name: &[u8]) -> bool {
    let input = encode_command(&[b"LARDER", b"STATUS"]);
    let is_permitted = || {
        let batch = decode(&input).ok()?;
        let args = batch.iter(&input).next()?;
        let call = Call { entry: Lookup::global().find(args).ok()?, args, database: DatabaseNo::default() };
        access::named(node, name)?.check(&call).ok()
    };
    is_permitted().is_some()
}
