//! Asks a running source what it has beside keys, functions and search indexes, since an import takes none of that.

use crate::endpoint::info;
use crate::endpoint::server::Server;
use larder_client::{Connection, Error, Value};
use larder_rdb::module_aux::{GEARS_LIBRARIES, ModuleData};

/// Modules whose data is in keys or search indexes, or is listed by [`module_data`].
pub const KNOWN_MODULES: [&str; 9] =
    ["ReJSON", "json", "bf", "timeseries", "vectorset", "search", "redisgears_2", "RedisCompat", "lua"];

/// The names in a command's reply; empty if the server lacks the command.
async fn names(connection: &mut Connection, command: &[&[u8]]) -> Result<Vec<Vec<u8>>, Error> {
    let list = match connection.call(command).await {
        Err(Error::Reply(reason)) if reason.starts_with("ERR unknown command") => Value::Null,
        list => list?,
    };
    let name = |entry: &Value| Some(entry.get("name").unwrap_or(entry).as_bytes()?.to_vec());
    Ok(list.as_slice().unwrap_or_default().iter().filter_map(name).collect())
}

/// The modules in the text of INFO.
pub fn modules(info: &str) -> impl Iterator<Item = &str> {
    info.lines().filter_map(|line| line.strip_prefix("module:name=")?.split(',').next())
}

/// The module data outside keys, as far as commands list it. `warn` is called for data that may exist unlisted.
///
/// # Errors
/// If the connection fails.
pub async fn module_data(source: &Server, warn: fn(String)) -> Result<Option<ModuleData>, Error> {
    let mut connection = source.connect_plainly().await?;
    let info = info::section(&mut connection, "modules").await.unwrap_or_default();
    let unseen = |what: &str, why: &str| warn(format!("if {} has {what}, they are left out: {why}", source.address));
    for module in modules(&info).filter(|module| !KNOWN_MODULES.contains(module)) {
        unseen(&format!("data of the module {module} outside keys"), "only a file or PSYNC shows them");
    }
    let names = match names(&mut connection, &[b"TFUNCTION", b"LIST"]).await {
        Err(Error::Reply(reason)) => {
            unseen(GEARS_LIBRARIES, &reason);
            return Ok(None);
        }
        listed => listed?,
    };
    Ok((!names.is_empty()).then(|| ModuleData::new(GEARS_LIBRARIES, names.len() as u64, names)))
}

/// Warns of users that only the source has. They are configuration, so the import succeeds without them, and without
/// the permission to list them.
pub async fn warn_of_users(source: &Server, target: &Server, warn: fn(String)) {
    let users = async |server: &Server| names(&mut server.connect_plainly().await?, &[b"ACL", b"USERS"]).await;
    let (Ok(theirs), Ok(ours)) = (users(source).await, users(target).await) else { return };
    let missing = theirs.iter().filter(|user| *user != b"default" && !ours.contains(user));
    let missing: Vec<_> = missing.map(|user| user.escape_ascii().to_string()).collect();
    if !missing.is_empty() {
        warn(format!("users of the source that are not imported: {}. ACL SETUSER creates them", missing.join(", ")));
    }
}
