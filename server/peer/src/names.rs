//! Resolves the host names of peers, apart from the timeouts of connections and requests.
//!
//! A resolver whose first name server is down takes seconds for each answer. So one lookup of a name runs at a time,
//! and it finishes even if its caller gives up. While it takes long, callers get the previous answer.

use larder_base::topology::HostPort;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::mem::replace;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;
use tokio::sync::watch;

/// How long a caller waits for a new answer if there is a previous one.
const REFRESH_WAIT: Duration = Duration::from_millis(200);

type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;

#[derive(Default)]
struct Name {
    answer: Option<Result<Vec<SocketAddr>, String>>,
    is_pending: bool,
}

/// The addresses of a host, in the resolver's order. Only the first call for a name waits as long as the resolver does.
///
/// # Errors
/// If the name has no address.
pub async fn resolve(address: &HostPort) -> io::Result<Vec<SocketAddr>> {
    resolve_with(address, |host| Ok((host, 0).to_socket_addrs()?.collect())).await
}

async fn resolve_with(address: &HostPort, lookup: Lookup) -> io::Result<Vec<SocketAddr>> {
    static NAMES: Mutex<BTreeMap<String, watch::Sender<Name>>> = Mutex::new(BTreeMap::new());
    if let Ok(ip) = address.host.parse() {
        return Ok(vec![SocketAddr::new(ip, address.port)]);
    }
    let name = NAMES.lock().entry(address.host.clone()).or_default().clone();
    let mut updates = name.subscribe();
    if name.send_if_modified(|name| !replace(&mut name.is_pending, true)) {
        let host = address.host.clone();
        tokio::task::spawn_blocking(move || {
            let answer = lookup(&host).map_err(|error| error.to_string());
            name.send_replace(Name { answer: Some(answer), is_pending: false });
        });
    }
    let _ = tokio::time::timeout(REFRESH_WAIT, updates.wait_for(|name| !name.is_pending)).await;
    let answer = updates.wait_for(|name| name.answer.is_some()).await.map_err(io::Error::other)?.answer.clone();
    let mut found = answer.transpose().map_err(io::Error::other)?.unwrap_or_default();
    found.iter_mut().for_each(|found| found.set_port(address.port));
    if found.is_empty() { Err(io::Error::other("the name has no address")) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    #[tokio::test]
    async fn the_previous_answer_serves_while_a_lookup_hangs() {
        static RESOLVER: Barrier = Barrier::new(2);
        let name = HostPort { host: "slow.test".into(), port: 7 };
        let resolved = async |lookup| resolve_with(&name, lookup).await.unwrap()[0].to_string();
        assert_eq!(resolved(|_| Ok(vec![([127, 0, 0, 1], 0).into()])).await, "127.0.0.1:7");
        let hanging: Lookup = |_| {
            RESOLVER.wait();
            Ok(vec![([127, 0, 0, 2], 0).into()])
        };
        let meanwhile = [resolved(hanging).await, resolved(|_| unreachable!("a lookup is pending")).await];
        RESOLVER.wait();
        assert_eq!(meanwhile, ["127.0.0.1:7"; 2]);
        while resolved(|_| Ok(vec![([127, 0, 0, 2], 0).into()])).await != "127.0.0.2:7" {}
    }
}
