//! Connects, negotiates the protocol, and authenticates.

use std::collections::VecDeque;
use std::io;

use bytes::BytesMut;
use larder_protocol::ProtocolVersion;

use super::Connection;
use super::confirmations::Confirmations;
use crate::decode::Decoder;
use crate::tls::Socket;
use crate::{Address, Error, Options, Tls};

impl Connection {
    pub(crate) async fn open(address: &Address, options: &Options, tls: Option<&Tls>) -> Result<Self, Error> {
        let failed = |source| Error::Connect { address: address.to_string(), source };
        let connecting = Socket::connect(address, tls);
        let socket = match tokio::time::timeout(options.connect_timeout, connecting).await {
            Ok(connected) => connected.map_err(failed)?,
            Err(_) if tls.is_some() => {
                let reason = "it does not answer in time, and may speak no TLS";
                return Err(failed(io::Error::new(io::ErrorKind::TimedOut, reason)));
            }
            Err(_) => return Err(failed(io::ErrorKind::TimedOut.into())),
        };
        let mut connection = Self {
            socket,
            options: options.clone(),
            version: ProtocolVersion::Resp2,
            output: BytesMut::new(),
            input: BytesMut::new(),
            decoder: Decoder::default(),
            ends: VecDeque::new(),
            encoded: 0,
            written: 0,
            replies: VecDeque::new(),
            pushes: VecDeque::new(),
            push_sender: None,
            confirmations: Confirmations::default(),
            requested: 0,
            answered: 0,
            is_monitor: false,
            failure: None,
            is_incompatible: false,
        };
        match tokio::time::timeout(options.connect_timeout, connection.greet()).await {
            Ok(Ok(())) => Ok(connection),
            Ok(Err(Error::Uncertain(reason) | Error::Unsent(reason))) if connection.is_incompatible => {
                Err(failed(io::Error::new(io::ErrorKind::InvalidData, reason)))
            }
            // HELLO and AUTH change no data, so it does not matter whether they took effect.
            Ok(Err(Error::Uncertain(reason) | Error::Unsent(reason))) => Err(failed(io::Error::other(reason))),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(failed(io::ErrorKind::TimedOut.into())),
        }
    }

    /// Sends HELLO and AUTH.
    pub(super) async fn greet(&mut self) -> Result<(), Error> {
        let options = self.options.clone();
        let user = options.user.as_deref().unwrap_or("default").as_bytes();
        // Some users need no password.
        let password = options.password.as_deref().or(options.user.as_deref().map(|_| "")).map(str::as_bytes);
        if options.protocol == ProtocolVersion::Resp3 {
            // The reply to HELLO 3 is already in RESP3; an error looks the same in both versions.
            self.version = ProtocolVersion::Resp3;
            let hello = match password {
                Some(password) => self.call(&[b"HELLO", b"3", b"AUTH", user, password]).await,
                None => self.call(&[b"HELLO", b"3"]).await,
            };
            match hello {
                Ok(_) => return Ok(()),
                Err(Error::Reply(text)) if text.starts_with("NOPROTO") || text.starts_with("ERR unknown command") => {
                    self.version = ProtocolVersion::Resp2;
                }
                Err(error) => return Err(error),
            }
        }
        match (password, &options.user) {
            (None, _) => Ok(()),
            // Before Redis 6 there are no users.
            (Some(password), None) => self.call(&[b"AUTH", password]).await.map(drop),
            (Some(password), Some(_)) => self.call(&[b"AUTH", user, password]).await.map(drop),
        }
    }
}
