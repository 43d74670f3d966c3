//! redis-rs with its default settings: `redis::Client` and `redis::cluster::ClusterClient`, RESP2 and RESP3.

use redis::cluster::{ClusterClient, cluster_pipe};
use redis::{
    Client, Commands, ConnectionInfo, ConnectionLike, IntoConnectionInfo, ProtocolVersion, RedisResult, TlsCertificates,
};
use std::collections::HashMap;

/// Both protocols, by their names in redis-rs addresses and its API.
const PROTOCOLS: [(&str, ProtocolVersion); 2] = [("resp2", ProtocolVersion::RESP2), ("resp3", ProtocolVersion::RESP3)];

/// Number of commands in a pipeline.
const PIPE: usize = 20;
/// How often a pipeline is sent again.
const TRIES_MAX: usize = 10;

fn info(port: u16, protocol: &str, tls: Option<&TlsCertificates>) -> RedisResult<ConnectionInfo> {
    let scheme = if tls.is_some() { "rediss" } else { "redis" };
    format!("{scheme}://127.0.0.1:{port}/?protocol={protocol}").into_connection_info()
}

/// Commands that work on any connection.
fn keys(connection: &mut impl ConnectionLike, prefix: &str) -> RedisResult<()> {
    for number in 0..100i64 {
        let key = format!("{prefix}:{number}");
        let () = redis::cmd("SET").arg(&key).arg(number).query(connection)?;
        let stored: i64 = redis::cmd("GET").arg(&key).query(connection)?;
        assert_eq!(stored, number);
        let hash = format!("{key}:hash");
        let () = redis::cmd("HSET").arg(&hash).arg("field").arg(number).query(connection)?;
        let all: HashMap<String, i64> = redis::cmd("HGETALL").arg(&hash).query(connection)?;
        assert_eq!(all["field"], number);
    }
    Ok(())
}

/// A plain connection to `port`, over TLS if there are certificates.
///
/// # Errors
/// What redis-rs reports.
pub fn plain(port: u16, tls: Option<&TlsCertificates>) -> RedisResult<()> {
    for (protocol, _) in PROTOCOLS {
        let info = info(port, protocol, tls)?;
        let client = match tls {
            Some(tls) => Client::build_with_tls(info, tls.clone())?,
            None => Client::open(info)?,
        };
        let mut connection = client.get_connection()?;
        let prefix = format!("redis-rs:plain:{port}:{protocol}");
        keys(&mut connection, &prefix)?;
        let counter = format!("{{{prefix}}}:counter");
        let (one, two): (i64, i64) =
            redis::pipe().atomic().incr(&counter, 1).incr(&counter, 2).query(&mut connection)?;
        assert_eq!(two - one, 2);
        let scanned = connection.scan_match::<_, String>(format!("{prefix}:*"))?.collect::<RedisResult<Vec<_>>>()?;
        assert!(scanned.len() >= 200, "{} keys", scanned.len());
    }
    Ok(())
}

/// A cluster client whose only seed is `port`.
///
/// # Errors
/// What redis-rs reports.
pub fn cluster(port: u16, tls: Option<&TlsCertificates>) -> RedisResult<()> {
    for (name, protocol) in PROTOCOLS {
        let mut builder = ClusterClient::builder(vec![info(port, name, tls)?]).use_protocol(protocol);
        if let Some(tls) = tls {
            builder = builder.certs(tls.clone());
        }
        let client = builder.build()?;
        let mut connection = client.get_connection()?;
        let prefix = format!("redis-rs:cluster:{port}:{name}");
        keys(&mut connection, &prefix)?;
        let key = |number: usize| format!("{prefix}:pipe:{number}");
        let mut pipe = cluster_pipe();
        for number in 0..PIPE {
            pipe.cmd("SET").arg(key(number)).arg(number);
        }
        // redis-rs returns a MOVED in the middle of a pipeline to its caller, whatever the server, and does not update
        // its slot map; after a MOVED to a single command it does. In a young cluster leaderships are still being
        // evened out.
        let mut stored: RedisResult<Vec<String>> = pipe.query(&mut connection);
        for _ in 0..TRIES_MAX {
            if stored.is_ok() {
                break;
            }
            for number in 0..PIPE {
                let () = redis::cmd("SET").arg(key(number)).arg(number).query(&mut connection)?;
            }
            stored = pipe.query(&mut connection);
        }
        assert_eq!(stored?, ["OK"; PIPE]);
    }
    Ok(())
}
