//! Read-only checks of whether a server can be a mirror's target, and can hold all data.

use super::fence::{is_sharded, other_writers};
use crate::endpoint::link::{command, text_of};
use crate::endpoint::model::{Error, Result, Scope, Store};
use crate::endpoint::{Cursor, Endpoint, info};
use crate::import::survey;
use larder_engine::node::plan::size;

/// Assumed compression ratio: how many times as much data Larder holds as Redis with the same `maxmemory`.
const COMPRESSION_FACTOR: u64 = 3;

/// Why a server cannot be a target at all, judging by its INFO.
pub(super) fn refusal(server: &Endpoint) -> Option<String> {
    if server.instance().is_replica() {
        return Some(format!("{server} is a replica. Give its primary, or send it REPLICAOF NO ONE"));
    }
    let is_too_old = server.instance().major_version("redis_version").is_some_and(|major| major < 6);
    is_too_old.then(|| format!("{server} is too old: a target needs Redis 6.2 or later"))
}

/// Describes everything that would limit a mirror from the Larder cluster `source` to `server`.
pub async fn obstacles(source: &mut Endpoint, server: &mut Endpoint, scope: &Scope) -> Result<Vec<String>> {
    let mut found = Vec::from_iter(refusal(server));
    if is_sharded(server).await? {
        // Use separate connections: the check names them like a mirror's, so a running mirror would kill them.
        let mut trial = server.another();
        trial.open().await?;
        match other_writers(&mut trial).await {
            Err(Error::Fatal(reason)) => found.push(reason),
            tried => drop(tried?),
        }
    }
    let lacking = lacking_types(server).await?;
    found.extend((!lacking.is_empty()).then(|| format!("{server} cannot hold {}", lacking.join(", "))));
    found.extend(memory_warnings(source, server, scope).await?);
    Ok(found)
}

async fn lacking_types(server: &mut Endpoint) -> Result<Vec<&'static str>> {
    if server.is_larder() {
        return Ok(Vec::new());
    }
    let text =
        server.send_to(0, vec![command!["INFO", "modules"]]).await?.iter().flatten().map(text_of).collect::<String>();
    let has_module = |names: &[&str]| survey::modules(&text).any(|module| names.contains(&module));
    let has_databases = server.has_database(1).await?;
    let instance = server.instance();
    let version = instance.field::<String>("redis_version").unwrap_or_default();
    let version = Vec::from_iter(version.split('.').map_while(|part| part.parse::<u32>().ok()));
    let valkey = instance.major_version("valkey_version");
    let abilities = [
        (has_databases, "databases other than 0"),
        (!instance.is_before_redis_7(), "functions"),
        (version >= vec![7, 4] || valkey >= Some(9), "TTLs of hash fields"),
        (has_module(&["ReJSON", "json"]), "JSON documents"),
        (has_module(&["bf"]) && valkey.is_none(), "Bloom filters"),
        (has_module(&["search"]), "search indexes"),
    ];
    Ok(abilities.into_iter().filter(|(has, _)| !has).map(|(_, name)| name).collect())
}

/// Warns if the target evicts keys, or if the keys of the Larder `source` may not fit.
pub async fn memory_warnings(source: &mut Endpoint, target: &mut Endpoint, scope: &Scope) -> Result<Vec<String>> {
    let (limit, policy) = memory_limit(target).await?;
    let mut warnings = Vec::new();
    if limit == 0 {
        return Ok(warnings);
    }
    if let Some(policy) = policy.filter(|policy| policy != "noeviction") {
        warnings.push(format!("{target} evicts keys when it is full ({policy}), and then differs from the source"));
    }
    if target.is_larder() || !source.is_larder() || source.view.omits_unprotected {
        return Ok(warnings);
    }
    let (needed, capacity) = (plain_bytes(source, scope).await?, memory_limit(source).await?.0 * COMPRESSION_FACTOR);
    let finding = if needed > limit {
        format!("is too small for the keys of {source}")
    } else if capacity > limit || needed > limit / 2 {
        format!("may not suffice once {source} has filled")
    } else {
        return Ok(warnings);
    };
    warnings.push(format!(
        "the maxmemory of {target}, {}, {finding}. Without compression its keys take about {}. Protected keys go first, \
         and --protected-only copies them alone",
        size(limit),
        size(needed)
    ));
    Ok(warnings)
}

/// The sum of the primaries' `maxmemory`, and a policy.
async fn memory_limit(server: &mut Endpoint) -> Result<(u64, Option<String>)> {
    server.open().await?;
    let texts = Vec::from_iter(server.everywhere(command!["INFO", "memory"]).await?.iter().flatten().map(text_of));
    let limit = texts.iter().filter_map(|text| info::field::<u64>(text, "maxmemory")).sum();
    Ok((limit, texts.iter().find_map(|text| info::field(text, "maxmemory_policy"))))
}

/// The memory of the keys without compression, estimated from a page of each database.
async fn plain_bytes(source: &mut Endpoint, scope: &Scope) -> Result<u64> {
    let mut bytes = 0;
    for database in source.databases().await?.iter().filter(|it| scope.database.is_none_or(|only| only == it.number)) {
        let whole = Scope { database: Some(database.number), ..Scope::default() };
        let (mut cursor, mut keys, mut has_more) = (Cursor::default(), Vec::new(), true);
        while keys.is_empty() && has_more {
            (keys, has_more) = source.scan(&whole, &mut cursor).await?;
        }
        let selected = keys.iter().filter(|key| scope.contains(key));
        let sizes = Vec::from_iter(selected.map(|key| (key.clone(), command!["MEMORY", "USAGE", key.name])));
        let sum: i64 = source.pipeline(&sizes).await?.iter().flatten().filter_map(|size| size.as_i64()).sum();
        bytes += sum.unsigned_abs().saturating_mul(database.keys) / keys.len().max(1) as u64;
    }
    Ok(bytes)
}
