//! A byte queue that spills from memory to temporary files.

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use tokio::sync::Notify;

/// Maximum bytes queued in memory; the rest spills to files.
const MEMORY_BYTES: usize = 16 << 20;
/// File size at which a new file starts, so that consumed data frees its disk space.
const FILE_BYTES: u64 = 256 << 20;
/// How much is read from a file at once.
const PIECE_BYTES: u64 = 1 << 20;

/// A queue of bytes between one task that appends and one that takes.
pub(super) struct Spool {
    /// Directory of the unnamed temporary files.
    directory: PathBuf,
    memory_bytes: usize,
    state: Mutex<State>,
    arrived: Notify,
}

#[derive(Default)]
struct State {
    parts: VecDeque<Part>,
    in_memory: usize,
    /// The reason why the stream ended, if it has.
    end: Option<String>,
}

enum Part {
    Memory(Bytes),
    File { file: File, read: u64, length: u64 },
}

impl Spool {
    pub fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            memory_bytes: MEMORY_BYTES,
            state: Mutex::default(),
            arrived: Notify::new(),
        }
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// If there is no room for them on the disk.
    pub fn push(&self, bytes: BytesMut) -> io::Result<()> {
        let mut state = self.state.lock();
        let State { parts, in_memory, .. } = &mut *state;
        let added = bytes.len() as u64;
        match parts.back_mut() {
            // Once spilling has started, append to the file to keep the order.
            Some(Part::File { file, length, .. }) if *length < FILE_BYTES => {
                file.write_all_at(&bytes, *length)?;
                *length += added;
            }
            _ if *in_memory + bytes.len() > self.memory_bytes => {
                let file = tempfile::tempfile_in(&self.directory)?;
                file.write_all_at(&bytes, 0)?;
                parts.push_back(Part::File { file, read: 0, length: added });
            }
            _ => {
                *in_memory += bytes.len();
                parts.push_back(Part::Memory(bytes.freeze()));
            }
        }
        drop(state);
        self.arrived.notify_one();
        Ok(())
    }

    /// Ends the stream with a reason.
    pub fn end(&self, reason: String) {
        self.state.lock().end.get_or_insert(reason);
        self.arrived.notify_one();
    }

    /// Waits for the next bytes. Cancel safe.
    ///
    /// # Errors
    /// If there will be no more, or if they cannot be read again.
    pub async fn next(&self) -> Result<Bytes, String> {
        loop {
            {
                let mut state = self.state.lock();
                if let Some(bytes) = state.take().map_err(|error| error.to_string())? {
                    return Ok(bytes);
                }
                if let Some(reason) = &state.end {
                    return Err(reason.clone());
                }
            }
            self.arrived.notified().await;
        }
    }
}

impl State {
    fn take(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            match self.parts.pop_front() {
                None => return Ok(None),
                Some(Part::Memory(bytes)) => {
                    self.in_memory -= bytes.len();
                    return Ok(Some(bytes));
                }
                Some(Part::File { read, length, .. }) if read == length => {}
                Some(Part::File { file, read, length }) => {
                    let mut piece = vec![0; PIECE_BYTES.min(length - read) as usize];
                    file.read_exact_at(&mut piece, read)?;
                    self.parts.push_front(Part::File { file, read: read + piece.len() as u64, length });
                    return Ok(Some(piece.into()));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use proptest::prelude::*;

    proptest! {
        /// Whatever is appended and taken in turns comes out in order, from memory or from files.
        #[test]
        fn bytes_come_out_as_they_went_in(
            steps in prop::collection::vec(prop::option::weighted(0.6, 1usize..40), 1..200),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let spool = Spool { memory_bytes: 50, ..Spool::new(dir.path()) };
            let (mut model, mut count) = (VecDeque::new(), 0u8);
            let take = |model: &mut VecDeque<u8>| {
                let taken = spool.next().now_or_never();
                let expected: Vec<u8> = model.drain(..taken.as_ref().map_or(0, |bytes| bytes.as_ref().unwrap().len())).collect();
                prop_assert_eq!(taken.map(|bytes| bytes.unwrap().to_vec()).unwrap_or_default(), expected);
                Ok(())
            };
            for step in steps {
                match step {
                    Some(length) => {
                        let bytes: Vec<u8> = (0..length).map(|_| { count = count.wrapping_add(1); count }).collect();
                        model.extend(&bytes);
                        spool.push(BytesMut::from(&bytes[..])).unwrap();
                    }
                    None => take(&mut model)?,
                }
            }
            spool.end("over".into());
            while !model.is_empty() {
                take(&mut model)?;
            }
            prop_assert_eq!(spool.next().now_or_never(), Some(Err("over".into())));
        }
    }
}
