//! Commands that are answered by push messages: SUBSCRIBE and similar commands in RESP3.

use std::collections::VecDeque;

use crate::Value;

/// Tracks the commands on a connection that await push messages instead of replies.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    awaited: VecDeque<PendingConfirmation>,
    /// The last message that confirmed a command, or the error that refused one.
    last: Option<Value>,
}

#[derive(Debug)]
struct PendingConfirmation {
    /// The command's name in lower case, which its messages begin with.
    name: Vec<u8>,
    /// Number of replies that precede it on the connection.
    replies_before: u64,
    /// Confirmations still expected, one per channel; `None` if the command names no channel and so applies to all.
    due: Option<usize>,
    /// Whether the caller waits for the outcome, and does not look for it among the push messages.
    is_called: bool,
}

impl Confirmations {
    pub fn expect<A: AsRef<[u8]>>(&mut self, command: &[A], replies_before: u64, is_called: bool) {
        let [name, channels @ ..] = command else { return };
        let due = (!channels.is_empty()).then_some(channels.len());
        let name = name.as_ref().to_ascii_lowercase();
        self.awaited.push_back(PendingConfirmation { name, replies_before, due, is_called });
    }

    /// Whether confirmations are outstanding that are certain to arrive.
    pub fn are_due(&self) -> bool {
        self.awaited.iter().any(|awaited| awaited.due.is_some())
    }

    pub fn take_last(&mut self) -> Option<Value> {
        self.last.take()
    }

    /// Records a push message.
    pub fn record_push(&mut self, push: &Value) {
        let Some(PendingConfirmation { name, due, .. }) = self.awaited.front_mut() else { return };
        let kind = push.as_slice().and_then(|parts| parts.first()?.as_bytes());
        if kind.is_none_or(|kind| kind != name) {
            return;
        }
        self.last = Some(push.clone());
        if let Some(due) = due {
            *due -= 1;
            if *due == 0 {
                self.awaited.pop_front();
            }
        }
    }

    /// Records the reply that follows `replies_before` others. Returns it if it answers another command; otherwise
    /// returns whether to deliver it among the push messages.
    pub fn record_reply(
        &mut self,
        reply: Value,
        replies_before: u64,
        others_wait: bool,
    ) -> Result<Value, Option<Value>> {
        while let Some(awaited) = self.awaited.front().filter(|awaited| awaited.replies_before <= replies_before) {
            let (is_called, is_done) = (awaited.is_called, awaited.due.is_none() && others_wait);
            self.awaited.pop_front();
            if !is_done {
                self.last = Some(reply.clone());
                return Err((!is_called).then_some(reply));
            }
        }
        Ok(reply)
    }
}
