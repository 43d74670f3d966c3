//! The BUSY error, which other clients get while a script runs too long.

use crate::Dispatcher;
use crate::serve::every_reply;
use larder_config::setting;
use larder_replication::partition::{Partition, Replies};
use std::time::Duration;
use tokio::sync::SemaphorePermit;

/// How often waiting commands check the script's running time.
const CHECK_PERIOD: Duration = Duration::from_millis(100);

/// A script has been running for longer than `busy-reply-threshold`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScriptBusy;

impl Dispatcher {
    /// [`Partition::turn`], but fails once a script has exceeded `busy-reply-threshold`.
    pub async fn turn<'a>(&self, partition: &'a Partition) -> Result<Option<SemaphorePermit<'a>>, ScriptBusy> {
        let mut turn = Box::pin(partition.turn());
        loop {
            let next_check = (self.env.sleep)(CHECK_PERIOD);
            match futures::future::select(&mut turn, next_check).await {
                futures::future::Either::Left((permit, _)) => return Ok(permit),
                futures::future::Either::Right(_) if self.is_busy(partition) => return Err(ScriptBusy),
                futures::future::Either::Right(_) => {}
            }
        }
    }

    fn is_busy(&self, partition: &Partition) -> bool {
        let threshold = Duration::from_millis(self.node.settings().number(setting!("busy-reply-threshold")));
        let running = partition.worker().and_then(|thread| self.node.clients().scripts.running.on(thread));
        !threshold.is_zero() && running.is_some_and(|time| time > threshold)
    }
}

/// The error for commands that stop waiting for a script.
pub const BUSY: &str =
    "BUSY a script has been running for long on these keys. SCRIPT KILL stops it if it has changed nothing";

pub fn busy(count: u32) -> Replies {
    every_reply(count, &format!("-{BUSY}\r\n"))
}

/// Whether a reply is the BUSY error.
pub fn is_busy_reply(reply: &[u8]) -> bool {
    reply.strip_prefix(b"-").and_then(|error| error.strip_suffix(b"\r\n")) == Some(BUSY.as_bytes())
}

/// Whether all replies are the BUSY error, in which case nothing was executed.
pub fn is_busy(replies: &Replies) -> bool {
    replies.bytes.starts_with(b"-BUSY ") && replies.bytes == busy(replies.len() as u32).bytes
}
