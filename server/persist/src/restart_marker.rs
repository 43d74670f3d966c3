//! The restart marker `restart.json`. It records how the node's last run ended, and thus whether its disk has
//! everything that its replicas acknowledged.
//!
//! ```text
//! start:           add this start's token -> register -> clear the clean-shutdown flag -> replicas vote
//! clean shutdown:  replicas stop -> checkpoint -> set the flag
//! ```
//! The metadata group keeps the ids of the node's replicas only if the token of the last registered start is listed
//! here. So neither a backup of the data directory, nor one that version 0.2 has used since, is mistaken for the latest
//! state.

use crate::checkpoint::CheckpointError;
use larder_base::disk::replace_file;
use larder_base::ids::Incarnation;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::{fs, io};

const NAME: &str = "restart.json";
/// Upper bound of the tokens, for a node that is restarted again and again while it cannot register.
const TOKENS_MAX: usize = 64;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Marker {
    /// The last start whose replicas ran, and the starts since.
    pub tokens: Vec<u64>,
    /// Whether that start had a write-ahead log.
    pub has_logged: bool,
    /// The checksum of the checkpoint when this was written.
    pub checkpoint: Option<u64>,
    /// Whether the replicas had stopped before that checkpoint, and have not run since.
    pub is_clean_shutdown: bool,
    /// The last number allocated from the incarnation sequence, if 0.3 has written this while a downgrade to 0.2
    /// was possible. That version ignores this file but allocates a number, which reveals that it ran.
    pub last_number: Option<Incarnation>,
}

impl Marker {
    /// Reads the marker; `None` if there is none, as after version 0.2. A damaged marker reads as empty.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, CheckpointError> {
        match fs::read(data_dir.join(NAME)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes).unwrap_or_default())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(CheckpointError::Io { path: data_dir.join(NAME), source }),
        }
    }

    /// Replaces the file, and syncs it.
    pub fn write(&self, data_dir: &Path) -> Result<(), CheckpointError> {
        let written = serde_json::to_vec(self)
            .map_err(io::Error::other)
            .and_then(|json| replace_file(&data_dir.join(NAME), &json));
        written.map_err(|source| CheckpointError::Io { path: data_dir.join(NAME), source })
    }

    pub fn add_token(&mut self, token: u64) {
        if self.tokens.len() >= TOKENS_MAX {
            self.tokens.remove(1);
        }
        self.tokens.push(token);
    }
}
