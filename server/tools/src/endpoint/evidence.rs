//! What a server proves about itself. A refused command, or a missing field, proves nothing.

use super::info;
use crate::replies::{command, is_transient, text_of};
use larder_client::{Connection, Error, Value};

/// How many keys a server must serve to count as having all of them. A primary with 90% of the slots serves all 128
/// with a probability of one in 700,000.
const PROBES: usize = 128;

const CUT_OFF: &str = "it is a replica that is cut off from its primary. Give the primary";
const UNKNOWN_LINK: &str = "it is a replica, and does not say whether it is current. Permit INFO, or give the primary";
const UNKNOWN_ROLE: &str = "it does not say whether it is a replica. Permit INFO, ROLE or HELLO";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Standalone,
    Sentinel,
    Cluster,
}

impl Mode {
    fn named(name: &str) -> Option<Self> {
        let modes = [("standalone", Self::Standalone), ("sentinel", Self::Sentinel), ("cluster", Self::Cluster)];
        modes.into_iter().find(|(known, _)| *known == name).map(|(_, mode)| mode)
    }
}

/// The reply to a command, or its refusal. An error that may pass, or a demand for a password, is an `Error`.
async fn ask(connection: &mut Connection, words: &[&[u8]]) -> Result<Result<Value, String>, Error> {
    match connection.call(words).await {
        Err(Error::Reply(reason)) if !is_transient(&reason) && !reason.starts_with("NOAUTH") => Ok(Err(reason)),
        reply => reply.map(Ok),
    }
}

async fn section(connection: &mut Connection, name: &str) -> Result<String, Error> {
    Ok(ask(connection, &[b"INFO", name.as_bytes()]).await?.as_ref().map(text_of).unwrap_or_default())
}

/// A field of HELLO, which every user may run.
async fn hello(connection: &mut Connection, name: &str) -> Result<Option<String>, Error> {
    Ok(ask(connection, &[b"HELLO", b"2"]).await?.ok().and_then(|reply| reply.get(name).map(text_of)))
}

/// Finds a server's mode; `None` if nothing shows it. Any sign of a cluster outweighs a claim to be standalone.
pub(super) async fn mode(connection: &mut Connection) -> Result<Option<Mode>, Error> {
    let general = section(connection, "server").await?;
    let stated = info::field::<String>(&general, "redis_mode").or_else(|| info::field(&general, "server_mode"));
    let stated = stated.as_deref().and_then(Mode::named);
    // The client port of Larder has all keys, even if it shows slots.
    if stated.is_some_and(|mode| mode != Mode::Standalone) || general.contains("larder_version:") {
        return Ok(stated);
    }
    match ask(connection, &[b"CLUSTER", b"SLOTS"]).await? {
        Ok(slots) if slots.as_slice().is_some_and(|slots| !slots.is_empty()) => return Ok(Some(Mode::Cluster)),
        Err(reason) if reason.contains("cluster support disabled") => return Ok(Some(Mode::Standalone)),
        _ => {}
    }
    let is_enabled = info::field::<u8>(&section(connection, "cluster").await?, "cluster_enabled");
    if is_enabled == Some(1) {
        return Ok(Some(Mode::Cluster));
    }
    match probe(connection).await?.or(stated).or(is_enabled.map(|_| Mode::Standalone)) {
        None => Ok(hello(connection, "mode").await?.as_deref().and_then(Mode::named)),
        known => Ok(known),
    }
}

/// Asks for keys all over the slots. A node of a cluster redirects some.
async fn probe(connection: &mut Connection) -> Result<Option<Mode>, Error> {
    let is_redirection = |reason: &str| ["MOVED ", "ASK ", "CLUSTERDOWN"].iter().any(|it| reason.starts_with(it));
    let probes = Vec::from_iter((0..PROBES).map(|number| command!["EXISTS", format!("larder:probe:{number}")]));
    for reply in connection.pipeline(&probes).await {
        match reply {
            Ok(_) => {}
            Err(Error::Reply(reason)) if is_redirection(&reason) => return Ok(Some(Mode::Cluster)),
            Err(Error::Reply(reason)) if !is_transient(&reason) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    Ok(Some(Mode::Standalone))
}

/// Why a server with this replication section of INFO may lack writes of its primary.
pub(crate) fn staleness(replication: &str) -> Option<&'static str> {
    let link = info::field::<String>(replication, "master_link_status");
    match (info::field::<String>(replication, "role").as_deref(), link.as_deref()) {
        (Some("master"), _) | (_, Some("up")) => None,
        (_, Some(_)) => Some(CUT_OFF),
        (Some(_), None) => Some(UNKNOWN_LINK),
        (None, None) => Some(UNKNOWN_ROLE),
    }
}

/// Asks a server for its [`staleness`], by other commands if INFO does not tell.
pub(crate) async fn ask_staleness(connection: &mut Connection) -> Result<Option<&'static str>, Error> {
    let by_info = staleness(&section(connection, "replication").await?);
    if by_info.is_none_or(|reason| reason == CUT_OFF) {
        return Ok(by_info);
    }
    let role = ask(connection, &[b"ROLE"]).await?.unwrap_or(Value::Null);
    Ok(match Vec::from_iter(role.as_slice().unwrap_or_default().iter().map(Value::as_str))[..] {
        [Some("master"), ..] | [_, _, _, Some("connected"), ..] => None,
        [_, _, _, Some(_), ..] => Some(CUT_OFF),
        _ => match hello(connection, "role").await?.as_deref() {
            Some("master") => None,
            Some(_) => Some(UNKNOWN_LINK),
            None => by_info,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_field_is_no_sign_of_currency() {
        for (replication, expected) in [
            ("role:master", None),
            ("role:slave\r\nmaster_link_status:up", None),
            ("role:slave\r\nmaster_link_status:down", Some(CUT_OFF)),
            ("role:slave", Some(UNKNOWN_LINK)),
            ("", Some(UNKNOWN_ROLE)),
        ] {
            assert_eq!(staleness(replication), expected, "{replication}");
        }
    }
}
