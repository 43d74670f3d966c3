//! Waits for the messages that confirm a subscription.

use super::Connection;
use crate::{Error, Value};

impl Connection {
    /// Sends SUBSCRIBE or similar commands, and waits until it is confirmed.
    pub(super) async fn subscribe(&mut self, command: &[&[u8]]) -> Result<Value, Error> {
        self.encode_as(command, true)?;
        self.confirmations.take_last();
        if command.len() == 1 {
            // The number of confirmations is unknown, but the reply to this PING follows the last one.
            self.encode(&["PING"])?;
            self.receive().await?;
        }
        let timeout = self.options.reply_timeout;
        let confirmed = async {
            self.flush().await;
            while !self.decode_confirmations() && self.failure.is_none() {
                self.read_more().await;
            }
        };
        let is_in_time = match timeout {
            Some(timeout) => tokio::time::timeout(timeout, confirmed).await.is_ok(),
            None => {
                confirmed.await;
                true
            }
        };
        if !is_in_time {
            self.fail("the subscription was not confirmed in time".into());
        }
        match (self.confirmations.take_last(), &self.failure) {
            (_, Some(failure)) => Err(Error::Unsent(failure.clone())),
            (confirmation, None) => confirmation.unwrap_or(Value::Null).into_result(),
        }
    }

    /// Decodes what has arrived. Returns whether all subscriptions are confirmed.
    pub(super) fn decode_confirmations(&mut self) -> bool {
        self.decode();
        !self.confirmations.are_due()
    }
}
