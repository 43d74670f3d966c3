//! Sends commands to their nodes, and decides which of them to retry.

use larder_protocol::slot_of;

use super::ClusterClient;
use crate::topology::Redirect;
use crate::{Address, Connection, Error, Topology, Value};

/// A command that has no result yet.
pub(super) struct Pending {
    /// Its index among the commands.
    pub index: usize,
    /// The node that the last reply redirected it to, and whether ASKING has to precede it.
    pub redirect: Option<(Address, bool)>,
    /// The last error with which it was refused.
    pub refusal: Option<Error>,
}

/// The commands that go to one node in one round.
pub(super) struct Group {
    address: Address,
    members: Vec<Pending>,
}

impl ClusterClient {
    /// Sends each pending command to its node once. Returns those that have to be retried, in order.
    pub(super) async fn round<C, A>(
        &mut self,
        commands: &[C],
        pending: Vec<Pending>,
        results: &mut [Option<Result<Value, Error>>],
    ) -> Vec<Pending>
    where
        C: AsRef<[A]>,
        A: AsRef<[u8]>,
    {
        let (groups, mut again) = self.group_by_node(commands, pending);
        // Everything is sent before the first reply is awaited, so that the nodes work at the same time. Meanwhile the
        // connections are not in the map: if this future is dropped half-way, they are closed.
        let mut sent = Vec::new();
        let mut successor = None;
        for group in groups {
            let connection = match self.take(&group.address) {
                Some(connection) => Ok(connection),
                None => tokio::select! {
                    biased;
                    opened = Connection::open(&group.address, &self.options, self.tls.as_ref()) => opened,
                    topology = self.successor(&group.address) => {
                        successor = Some(topology);
                        Err(Error::Unsent(format!("{} has been replaced", group.address)))
                    }
                },
            };
            sent.push((group, connection));
        }
        for (group, connection) in &mut sent {
            let Ok(connection) = connection else { continue };
            successor = self.send_group(connection, group, commands).await.or(successor);
        }
        for (group, connection) in sent {
            match connection {
                Ok(mut connection) => {
                    let (replies, replaced_by) = self.replies(&mut connection, &group).await;
                    successor = replaced_by.or(successor);
                    for (member, result) in group.members.into_iter().zip(replies) {
                        let command = commands[member.index].as_ref();
                        again.extend(self.record_result(member, command, &group.address, result, results));
                    }
                    if connection.has_failed() {
                        self.refresh_wanted = true;
                    } else {
                        self.connections.insert(group.address, connection);
                    }
                }
                Err(error) => {
                    self.refresh_wanted = true;
                    for member in group.members {
                        let command = commands[member.index].as_ref();
                        again.extend(self.record_result(member, command, &group.address, Err(error.clone()), results));
                    }
                }
            }
        }
        if let Some(topology) = successor {
            self.learn_topology(topology);
        }
        again.sort_by_key(|command| command.index);
        again
    }

    /// Groups the pending commands by their node. Returns those that have no known node separately.
    fn group_by_node<C, A>(&mut self, commands: &[C], pending: Vec<Pending>) -> (Vec<Group>, Vec<Pending>)
    where
        C: AsRef<[A]>,
        A: AsRef<[u8]>,
    {
        let mut unrouted = Vec::new();
        let mut groups: Vec<Group> = Vec::new();
        for mut command in pending {
            match self.target(commands[command.index].as_ref(), command.redirect.as_ref()) {
                Ok(address) => match groups.iter_mut().find(|group| group.address == address) {
                    Some(group) => group.members.push(command),
                    None => groups.push(Group { address, members: vec![command] }),
                },
                Err(error) => {
                    self.refresh_wanted = true;
                    command.refusal = Some(error);
                    unrouted.push(command);
                }
            }
        }
        (groups, unrouted)
    }

    /// Sends a group's commands. If another node takes over meanwhile, closes the connection and returns the new
    /// topology.
    async fn send_group<C, A>(&self, connection: &mut Connection, group: &Group, commands: &[C]) -> Option<Topology>
    where
        C: AsRef<[A]>,
        A: AsRef<[u8]>,
    {
        for member in &group.members {
            if matches!(member.redirect, Some((_, true))) {
                // Encoding only fails for commands without a name, and there are none here.
                let _ = connection.encode(&["ASKING"]);
            }
            let _ = connection.encode(commands[member.index].as_ref());
        }
        tokio::select! {
            biased;
            () = connection.flush() => None,
            topology = self.successor(&group.address) => {
                connection.give_up("another node has replaced this one");
                Some(topology)
            }
        }
    }

    /// Receives the replies to a group. If another node takes over meanwhile, the connection is closed, and the new
    /// topology returned.
    pub(super) async fn replies(
        &self,
        connection: &mut Connection,
        group: &Group,
    ) -> (Vec<Result<Value, Error>>, Option<Topology>) {
        let mut replies = Vec::with_capacity(group.members.len());
        let mut successor = None;
        let replaced = self.successor(&group.address);
        tokio::pin!(replaced);
        for member in &group.members {
            // If ASKING fails, the command fails, too.
            let replies_due = if matches!(member.redirect, Some((_, true))) { 2 } else { 1 };
            let mut last = None;
            for _ in 0..replies_due {
                last = tokio::select! {
                    biased;
                    reply = connection.receive() => Some(reply),
                    topology = &mut replaced, if successor.is_none() => {
                        connection.give_up("another node has replaced this one");
                        successor = Some(topology);
                        Some(connection.receive().await)
                    }
                };
            }
            replies.extend(last.map(|reply| reply.and_then(Value::into_result)));
        }
        (replies, successor)
    }

    /// Stores the result of a command, or returns the command if it has to be retried.
    pub(super) fn record_result<A: AsRef<[u8]>>(
        &mut self,
        member: Pending,
        command: &[A],
        asked: &Address,
        result: Result<Value, Error>,
        results: &mut [Option<Result<Value, Error>>],
    ) -> Option<Pending> {
        let again = |redirect, refusal| Some(Pending { index: member.index, redirect, refusal });
        match result {
            Err(Error::Reply(text)) => match Redirect::parse(&text, asked) {
                Some(Redirect::Moved(slot, node)) => {
                    tracing::debug!(slot, %node, "moved");
                    self.topology.set_leader(slot, &node);
                    self.refresh_wanted = true;
                    again(Some((node, false)), None)
                }
                Some(Redirect::Ask(node)) => again(Some((node, true)), None),
                None => {
                    let error = Error::Reply(text);
                    if error.is_refusal() {
                        self.refresh_wanted = true;
                        return again(None, Some(error));
                    }
                    results[member.index] = Some(Err(error));
                    None
                }
            },
            Err(error) if error.is_refusal() => again(None, Some(error)),
            Err(Error::Uncertain(reason)) if self.table.is_readonly(command) => {
                again(None, Some(Error::Unsent(reason)))
            }
            result => {
                results[member.index] = Some(result);
                None
            }
        }
    }

    /// The node that a command goes to.
    pub(super) fn target<A: AsRef<[u8]>>(
        &mut self,
        command: &[A],
        redirect: Option<&(Address, bool)>,
    ) -> Result<Address, Error> {
        if let Some((node, _)) = redirect {
            return Ok(node.clone());
        }
        if let Some(key) = self.table.first_key(command) {
            let slot = slot_of(key);
            return self
                .topology
                .leader(slot)
                .cloned()
                .ok_or_else(|| Error::Topology(format!("no node is known to serve slot {slot}")));
        }
        self.turn = self.turn.wrapping_add(1);
        let nodes = self.topology.nodes();
        nodes
            .get(self.turn % nodes.len().max(1))
            .or(self.seeds.first())
            .cloned()
            .ok_or_else(|| Error::Topology("no node is known".into()))
    }
}
