//! SCAN over all nodes of a cluster.

use std::collections::VecDeque;

use bytes::Bytes;
use larder_protocol::SLOTS;

use super::ClusterClient;
use crate::backoff::Backoff;
use crate::{Address, Error, Value};

/// The COUNT argument of each SCAN call.
const COUNT: &[u8] = b"1000";

/// An iterator over all keys of a cluster, created by [`ClusterClient::scan`].
///
/// A key that exists throughout the scan is returned at least once, even if slots move or a node fails. In those cases
/// it may be returned more than once.
#[derive(Debug)]
pub struct ClusterScan<'a> {
    client: &'a mut ClusterClient,
    pattern: Option<Vec<u8>>,
    /// The slots whose keys have all been found.
    is_done: Vec<bool>,
    /// The node that is being scanned, the cursor, and the slots that it served when that began.
    walk: Option<(Address, Bytes, Vec<u16>)>,
    found: VecDeque<Bytes>,
}

impl ClusterClient {
    /// Iterates over all keys, or those that match `pattern`.
    ///
    /// ```no_run
    /// # async fn example(mut cluster: larder_client::ClusterClient) -> Result<(), larder_client::Error> {
    /// let mut keys = cluster.scan(Some("session:*"));
    /// while let Some(key) = keys.next().await? {
    ///     println!("{}", String::from_utf8_lossy(&key));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&mut self, pattern: Option<&str>) -> ClusterScan<'_> {
        ClusterScan {
            client: self,
            pattern: pattern.map(|pattern| pattern.as_bytes().to_vec()),
            is_done: vec![false; usize::from(SLOTS)],
            walk: None,
            found: VecDeque::new(),
        }
    }
}

impl ClusterScan<'_> {
    /// The next key; `None` after the last one.
    ///
    /// # Errors
    /// If a node refuses SCAN, or if slots have no node until the deadline. The next call resumes at the same position.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let mut backoff = None;
        loop {
            if let Some(key) = self.found.pop_front() {
                return Ok(Some(key));
            }
            let error = match self.step().await {
                Ok(true) => continue,
                Ok(false) => return Ok(None),
                Err(error) => error,
            };
            if !error.is_refusal() {
                return Err(error);
            }
            // Other nodes have the slots now, so these are scanned from their beginning.
            self.walk = None;
            self.client.refresh_wanted = true;
            if !backoff.get_or_insert_with(|| Backoff::new(&self.client.options)).wait().await {
                return Err(Error::Deadline(Box::new(error)));
            }
            self.client.refresh_if_wanted().await;
        }
    }

    /// Sends one SCAN to one node. Returns false if the scan is complete.
    async fn step(&mut self) -> Result<bool, Error> {
        if self.walk.is_none() {
            let Some(slot) = (0..SLOTS).find(|&slot| !self.is_done[usize::from(slot)]) else { return Ok(false) };
            let topology = &self.client.topology;
            let node = topology.leader(slot).ok_or_else(|| Error::Topology(format!("no node serves slot {slot}")))?;
            let slots = (0..SLOTS).filter(|&slot| topology.leader(slot) == Some(node)).collect();
            self.walk = Some((node.clone(), Bytes::from_static(b"0"), slots));
        }
        let Some((node, cursor, slots)) = &mut self.walk else { return Ok(false) };
        let mut command: Vec<&[u8]> = vec![b"SCAN", cursor, b"COUNT", COUNT];
        if let Some(pattern) = &self.pattern {
            command.extend([&b"MATCH"[..], pattern]);
        }
        let reply = match self.client.call_on(node, &command).await {
            Err(Error::Uncertain(reason)) => return Err(Error::Unsent(reason)),
            reply => reply?,
        };
        let (next, keys) = match reply.as_slice() {
            Some([next, keys]) => next.as_bytes().zip(keys.as_slice()),
            _ => None,
        }
        .ok_or_else(|| Error::Invalid("the reply to SCAN is not a cursor and a list of keys".into()))?;
        self.found.extend(keys.iter().filter_map(Value::as_bytes).cloned());
        if next == "0" {
            slots.iter().for_each(|&slot| self.is_done[usize::from(slot)] = true);
            self.walk = None;
        } else {
            *cursor = next.clone();
        }
        Ok(true)
    }
}
