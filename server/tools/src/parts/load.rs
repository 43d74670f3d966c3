//! Stores a large value in parts, for a restore or an import.

use super::{Parts, expiry};
use crate::indexes::Channel;
use crate::replies::{Command, Error, Result, command, is_unavailable};
use bytes::Bytes;
use larder_base::clock;
use larder_client::Value;
use std::hash::{BuildHasher, RandomState};

/// The settings that limit the length of an argument.
pub(crate) const ARGUMENT_LIMITS: [&str; 2] = ["proto-max-bulk-len", "client-query-buffer-limit"];
const BUSY: &str = "BUSYKEY Target key name already exists.";
const LOST: &str = "its first parts were evicted: raise maxmemory";

/// A key whose payload exceeds [`WHOLE_BYTES_MAX`](super::WHOLE_BYTES_MAX).
pub(crate) struct LargeValue<'a> {
    pub database: u16,
    pub key: &'a [u8],
    pub payload: &'a Bytes,
    pub expiry_ms: Option<u64>,
    pub is_blessed: bool,
    pub replaces: bool,
}

/// A result, or the reason why the server does not take the value.
type Verdict<T> = std::result::Result<T, String>;

impl LargeValue<'_> {
    /// Why a value cannot be stored at all.
    pub fn too_long(payload: &[u8], argument_bytes: usize) -> String {
        format!(
            "its value of {} bytes cannot be divided into parts of {argument_bytes}: raise proto-max-bulk-len \
             or client-query-buffer-limit",
            payload.len()
        )
    }

    /// Stores the value, and may be repeated after an error. `None` means that the parts have failed, and the caller
    /// must send RESTORE, which needs neither other commands nor the memory for two versions.
    pub async fn store(&self, server: &mut impl Channel) -> Result<Option<Verdict<()>>> {
        let mut questions = vec![command!["EXISTS", self.key]];
        questions.extend(ARGUMENT_LIMITS.map(|name| command!["CONFIG", "GET", name]));
        let replies = server.send(self.database, questions).await?;
        if !self.replaces && replies[0] == Ok(Value::Integer(1)) {
            return Ok(Some(Err(BUSY.to_owned())));
        }
        let limits = ARGUMENT_LIMITS.iter().zip(&replies[1..]);
        let limits = limits.filter_map(|(name, reply)| reply.as_ref().ok()?.get(name)?.as_str()?.parse().ok());
        let argument_bytes = limits.fold(larder_base::limits::BULK_BYTES_MAX, usize::min);
        let stored = match Parts::of(self.key, self.payload, clock::unix_ms()) {
            Ok(mut parts) => {
                // A delayed part of an earlier attempt must not reach this one.
                parts.name += &format!("{:016x}", RandomState::new().hash_one(self.key));
                let stored = self.build(server, &mut parts, argument_bytes).await;
                let _ = server.send(self.database, vec![command!["UNLINK", parts.name]]).await;
                stored?
            }
            Err(_) => Err(Self::too_long(self.payload, argument_bytes)),
        };
        Ok((stored.is_ok() || self.payload.len() > argument_bytes).then_some(stored))
    }

    async fn build(&self, server: &mut impl Channel, parts: &mut Parts, argument_bytes: usize) -> Result<Verdict<()>> {
        while !parts.is_done() {
            let is_begun = parts.is_begun;
            let Ok(part) = parts.next(argument_bytes) else {
                return Ok(Err(Self::too_long(self.payload, argument_bytes)));
            };
            match self.transact(server, part).await? {
                Ok(replies) if is_begun && replies[0] == Value::Integer(0) => return Ok(Err(LOST.to_owned())),
                replies => {
                    if let Err(reason) = replies.and_then(|replies| first_error(&replies)) {
                        return Ok(Err(reason));
                    }
                }
            }
        }
        let name = parts.name.as_bytes();
        let mut last = vec![parts.renewal()];
        last.extend(self.is_blessed.then(|| command!["BLESS", "SET", name, "NO-EVICT"]));
        last.extend([expiry(name, self.expiry_ms), command!["EXISTS", name]]);
        last.push(command![if self.replaces { "RENAME" } else { "RENAMENX" }, name, self.key]);
        Ok(self.transact(server, last).await?.and_then(|replies| match &replies[..] {
            [Value::Integer(0), ..] => Err(LOST.to_owned()),
            // The key has expired meanwhile.
            [.., Value::Integer(0), _] => Ok(()),
            [.., Value::Integer(0)] => Err(BUSY.to_owned()),
            replies => first_error(replies),
        }))
    }

    /// Runs commands in a transaction, so that the temporary key cannot vanish between them.
    async fn transact(&self, server: &mut impl Channel, mut commands: Vec<Command>) -> Result<Verdict<Vec<Value>>> {
        commands.insert(0, command!["MULTI"]);
        commands.push(command!["EXEC"]);
        let replies = server.send(self.database, commands).await?;
        match replies.into_iter().try_fold(Value::Null, |_, reply| reply) {
            Ok(Value::Array(replies)) if !replies.is_empty() => Ok(Ok(replies)),
            Ok(_) => Ok(Err("EXEC has failed".to_owned())),
            Err(error) if is_unavailable(&error) => Err(Error::Transient(error)),
            Err(error) => Ok(Err(error.trim_start_matches("EXECABORT Transaction discarded because of: ").to_owned())),
        }
    }
}

fn first_error(replies: &[Value]) -> Verdict<()> {
    replies.iter().try_for_each(|reply| match reply {
        Value::Error(text) => Err(String::from_utf8_lossy(text).into_owned()),
        _ => Ok(()),
    })
}
