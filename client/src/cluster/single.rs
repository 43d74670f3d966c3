//! Transactions and other stateful commands, if the cluster is a single server.

use super::ClusterClient;
use super::round::Pending;
use crate::kind::Kind;
use crate::topology::Redirect;
use crate::{Client, Error, Value};

impl ClusterClient {
    /// Whether these commands need one stateful connection, and the cluster is a single server.
    pub(super) fn needs_single<C, A>(&self, commands: &[C]) -> bool
    where
        C: AsRef<[A]>,
        A: AsRef<[u8]>,
    {
        let has_state = || {
            let mut kinds = commands.iter().map(|command| Kind::of(command.as_ref()));
            kinds.any(|kind| matches!(kind, Kind::Begin | Kind::End | Kind::State))
        };
        self.topology.nodes().len() == 1
            && (self.single.as_ref().is_some_and(|single| !single.is_fresh()) || has_state())
    }

    /// Sends commands to the only node, over the stateful connection.
    pub(super) async fn pipeline_single<C, A>(&mut self, commands: &[C]) -> Vec<Result<Value, Error>>
    where
        C: AsRef<[A]>,
        A: AsRef<[u8]>,
    {
        let node = self.topology.nodes()[0].clone();
        self.single.take_if(|single| *single.address() != node);
        let single = self.single.get_or_insert_with(|| {
            let client = Client::new(node.clone(), self.options.clone());
            Box::new(match &self.tls {
                Some(tls) => client.with_tls(tls.clone()),
                None => client,
            })
        });
        let results = single.pipeline(commands).await;
        // There are more nodes now.
        let is_moved = |result: &Result<Value, Error>| match result {
            Err(Error::Reply(text)) => Redirect::parse(text, &node).is_some(),
            _ => false,
        };
        if !results.iter().any(is_moved) {
            return results;
        }
        self.single = None;
        self.refresh_wanted = true;
        let again = |index: &usize| is_moved(&results[*index]) && Kind::of(commands[*index].as_ref()) == Kind::Plain;
        let pending = (0..commands.len()).filter(again).map(|index| Pending { index, redirect: None, refusal: None });
        let pending = pending.collect();
        let mut results: Vec<_> = results.into_iter().map(Some).collect();
        self.send_all(commands, pending, &mut results).await;
        results.into_iter().flatten().collect()
    }
}
