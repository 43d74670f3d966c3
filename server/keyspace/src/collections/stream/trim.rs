//! Trimming: removing the oldest entries.

use super::LargeStream;
use super::id::StreamId;
use crate::collections::inverse::Recorder;

/// The trimming threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrimTo {
    /// At most this many entries.
    Length(u64),
    /// No entry with a lower id.
    Id(StreamId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trim {
    pub to: TrimTo,
    /// Whether only whole blocks are removed, so that more entries may remain.
    pub whole_blocks: bool,
    /// The most entries to remove; 0: no limit.
    pub limit: u64,
}

impl LargeStream {
    /// Removes whole blocks from the front, and then marks entries of the next one as deleted. Follows Redis's
    /// `streamTrim`, so that MAXLEN with `~` leaves the same entries.
    pub(super) fn trim(&mut self, trim: &Trim, recorder: &mut Recorder<'_>) -> usize {
        let before = self.length;
        while let Some(place) = self.blocks.first_place() {
            let block = self.blocks.at(place);
            let (live, length) = (block.live() as u64, self.length as u64);
            if matches!(trim.to, TrimTo::Length(most) if length <= most) {
                break;
            }
            if trim.limit > 0 && (before - self.length) as u64 + live > trim.limit {
                break;
            }
            let whole = match trim.to {
                TrimTo::Length(most) => length - live >= most,
                TrimTo::Id(id) => block.last_id() < id,
            };
            if whole {
                self.remove_block(place, recorder);
                self.length -= live as usize;
                continue;
            }
            if !trim.whole_blocks {
                let mut left = length;
                self.length -= self.change_block(place, recorder, |block| {
                    block.delete_while(|entry| match trim.to {
                        TrimTo::Id(id) => entry.id < id,
                        TrimTo::Length(most) => {
                            let goes = left > most;
                            left -= u64::from(goes && !entry.deleted);
                            goes
                        }
                    })
                });
            }
            break;
        }
        let trimmed = before - self.length;
        if trimmed > 0 {
            self.find_first_id();
        }
        trimmed
    }
}
