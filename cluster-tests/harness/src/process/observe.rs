//! What a test asks a node: replies, status, metrics and its log.
//!
//! Status, metrics and logs lag behind the commands that change them. So a test asserts them with [`Node::wait_for`],
//! and not after a single look.

use super::node::Node;
use super::resp::Value;
use super::wait::wait_until;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value as Json;
use std::io;
use std::str::FromStr;
use std::time::Duration;

/// Only a test that fails waits this long.
const LIMIT: Duration = Duration::from_secs(60);

/// A text that a node shows.
#[derive(Clone, Copy, Debug)]
pub enum View<'a> {
    /// The table of LARDER STATUS.
    Status,
    /// The page `/metrics`.
    Metrics,
    /// The log of all its starts.
    Log,
    /// The [text of the reply](Value::shown) to a command.
    Reply(&'a str),
}

impl Node {
    /// Sends a command on a new connection.
    ///
    /// # Panics
    /// If no reply comes.
    #[track_caller]
    pub fn ask(&self, command: &str) -> Value {
        self.connect().expect("a connection").ask(command)
    }

    /// [`Node::ask`], with the reply [as text](Value::shown).
    #[track_caller]
    pub fn say(&self, command: &str) -> String {
        self.ask(command).shown()
    }

    /// The status of the cluster as this node sees it, for `default` with this password.
    pub(super) fn status_by_http(&self, password: &str) -> io::Result<Json> {
        let login = BASE64_STANDARD.encode(format!("default:{password}"));
        let (code, body) = self.http_with("/status.json", &format!("Authorization: Basic {login}\r\n"))?;
        let page = serde_json::from_str::<Json>(&body).map_err(|_| io::Error::other(format!("{code} {body}")));
        Ok(page?["cluster"].take())
    }

    /// The reply to LARDER STATUS JSON.
    ///
    /// # Panics
    /// If that is an error.
    pub fn status(&self) -> Json {
        let reply = self.say("LARDER STATUS JSON");
        serde_json::from_str(&reply).unwrap_or_else(|_| panic!("{} has no status: {reply}", self.name()))
    }

    /// The value of a metric. `series` is its full name, with its labels.
    ///
    /// # Panics
    /// If the node does not show it.
    pub fn metric<T: FromStr>(&self, series: &str) -> T {
        let page = self.view(View::Metrics).expect("the metrics");
        let value = page.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
        value.unwrap_or_else(|| panic!("{} has no metric {series}", self.name()))
    }

    fn view(&self, view: View<'_>) -> io::Result<String> {
        match view {
            View::Status => self.view(View::Reply("LARDER STATUS")),
            View::Metrics => Ok(self.http("/metrics")?.1),
            View::Log => Ok(self.log()),
            View::Reply(command) => Ok(self.connect()?.words(command)?.shown()),
        }
    }

    /// Waits until a view contains `part`, and returns its text.
    #[track_caller]
    pub fn wait_for(&self, view: View<'_>, part: &str) -> String {
        self.wait_view(view, part, |text| text.contains(part))
    }

    /// Waits until the whole [text of the reply](Value::shown) to a command is `reply`.
    #[track_caller]
    pub fn wait_reply(&self, command: &str, reply: &str) {
        self.wait_view(View::Reply(command), reply, |text| text == reply);
    }

    /// Waits until `holds` is true of a view, and returns its text. The node need not listen yet.
    ///
    /// # Panics
    /// If that does not happen, with `what` and the last text.
    #[track_caller]
    pub fn wait_view(&self, view: View<'_>, what: &str, holds: impl Fn(&str) -> bool) -> String {
        let look = || match self.view(view) {
            Ok(text) if holds(&text) => Ok(text),
            // A failed test shows the logs of its nodes anyway.
            Ok(_) if matches!(view, View::Log) => Err("not logged".to_owned()),
            Ok(text) => Err(text),
            Err(error) => Err(error.to_string()),
        };
        wait_until(&format!("{what:?} in {view:?} of {}", self.name()), LIMIT, look).0
    }
}
