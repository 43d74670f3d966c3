//! Whether a cluster holds nothing but the files of Redis that it loaded at its first start.

use crate::endpoint::server::Server;
use futures::future::join_all;
use larder_commands::cluster::larder::Status;
use larder_engine::node::Untouched;

/// Whether every node confirms it. That data is still in Redis's files, so a tool may replace it unasked.
pub async fn holds_only_first_load(server: &Server) -> bool {
    let Some(asked) = status(server.clone()).await.filter(|status| status.untouched.is_some()) else { return false };
    let others = asked.nodes.iter().filter(|node| node.id != asked.me).map(async |node| {
        status(server.at(node.client.parse().ok()?)).await.filter(|status| status.me == node.id)?.untouched
    });
    let mut all = join_all(others).await;
    all.push(asked.untouched);
    all.iter().all(Option::is_some) && all.contains(&Some(Untouched::Loaded))
}

async fn status(server: Server) -> Option<Status> {
    let reply = server.connect().await.ok()?.call(&[b"LARDER", b"STATUS", b"JSON"]).await.ok()?;
    serde_json::from_str(reply.as_str()?).ok()
}
