//! A feed's entry in Larder: its heartbeats, and the key of its progress.

use crate::cache::{Cache, push_list};
use crate::coverage::Lists;
use crate::postgres::Connection;
use crate::progress::Progress;
use crate::{Error, Settings};
use larder_client::Command;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use std::time::Duration;

/// The most names that a heartbeat can list.
const NAMES_MAX: usize = 16_384;
/// A source is printable ASCII without spaces.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Registration {
    name: String,
    /// `SYSTEMID/DATABASE`, which a primary shares with its replicas.
    pub source: String,
    lag_max: Duration,
}

impl Registration {
    pub async fn identify(queries: &mut Connection, settings: &Settings) -> Result<Self, Error> {
        let row = queries.row("SELECT system_identifier || '/' || current_database() FROM pg_control_system()").await?;
        let source = utf8_percent_encode(&row.get::<String>(0)?, ESCAPED).to_string();
        Ok(Self { name: settings.slot.clone(), source, lag_max: settings.lag_max })
    }

    pub fn key(&self) -> String {
        format!("larder:follow:{}:{}", self.name, self.source)
    }

    pub async fn progress(&self, cache: &mut Cache) -> Result<Option<Progress>, Error> {
        Ok(cache.call(("GET", self.key())).await?.as_str().and_then(|text| serde_json::from_str(text).ok()))
    }

    /// Reports that all changes of the covered names before `time_ms` are invalidated. With 0, the feed lags.
    pub async fn report(&self, cache: &mut Cache, time_ms: u64, lists: &Lists) -> Result<(), Error> {
        let Lists { covered, pending, uncovered, ignored } = lists;
        let lists = [("TABLES", covered), ("PENDING", pending), ("UNCOVERED", uncovered), ("IGNORED", ignored)];
        if lists.iter().map(|(_, names)| names.len()).sum::<usize>() > NAMES_MAX {
            return Err(Error::Refused(format!("a feed covers at most {NAMES_MAX} tables. Divide the publication")));
        }
        let mut command = Command::new(("CACHE.FEED", &self.name, "AT", time_ms, "MAXLAG", self.lag_max.as_millis()));
        command.arg(("SOURCE", &self.source));
        for (option, names) in lists.into_iter().filter(|(_, names)| !names.is_empty()) {
            push_list(&mut command, option, names);
        }
        cache.call(command).await.map(drop)
    }

    /// Removes the feed. Larder would then serve all that it has hidden, so all tagged keys are invalidated first.
    pub async fn remove(&self, cache: &mut Cache) -> Result<(), Error> {
        cache.call(("CACHE.INVALIDATE", "TAGGED")).await?;
        cache.call(("CACHE.FEED", &self.name, "OFF", "SOURCE", &self.source)).await?;
        cache.call(("DEL", self.key())).await.map(drop)
    }
}
