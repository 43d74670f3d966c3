//! What a node has received of a peer's bus stream, and what witnesses say that it still lacks.

use super::message::Position;

/// The receiving end of a peer's [send queue](super::send_queue).
#[derive(Debug, Default)]
pub struct Inbound {
    /// The last batch of the peer's current process, and of the one before.
    received: [Option<Position>; 2],
    /// The first batch that a witness has announced and that has not arrived, and the latest such batch.
    announced: Option<[Position; 2]>,
    /// Rounds for which the first of them has been awaited.
    awaited_rounds: u32,
    /// Whether the peer has said goodbye.
    pub has_stopped: bool,
    /// Set when the peer has begun a new stream without a goodbye on the last one. Cleared by its reader.
    pub has_crashed: bool,
}

impl Inbound {
    /// Notes the arrival of a batch. False if it has arrived before.
    pub fn accept(&mut self, batch: Position) -> bool {
        if self.has(batch) {
            return false;
        }
        if let Some(last) = self.received[0].filter(|last| last.stream != batch.stream) {
            self.has_crashed |= !std::mem::take(&mut self.has_stopped);
            self.received[1] = Some(last);
        }
        self.received[0] = Some(batch);
        match self.announced {
            Some([first, latest]) if self.has(first) => {
                (self.announced, self.awaited_rounds) = ((!self.has(latest)).then_some([latest; 2]), 0);
            }
            _ => {}
        }
        true
    }

    fn has(&self, Position { stream, batch }: Position) -> bool {
        self.received.iter().flatten().any(|last| last.stream == stream && last.batch >= batch)
    }

    /// Notes a witness's report that the peer has acknowledged messages of this batch.
    pub fn announce(&mut self, batch: Position) {
        if !self.has(batch) {
            let [_, latest] = self.announced.get_or_insert([batch; 2]);
            if latest.stream != batch.stream || latest.batch < batch.batch {
                *latest = batch;
            }
        }
    }

    /// Counts a round of waiting. After `rounds_max` of them, gives up the announced batches and returns true.
    pub fn gives_up(&mut self, rounds_max: u32) -> bool {
        self.awaited_rounds += u32::from(self.announced.is_some());
        let is_overdue = self.awaited_rounds >= rounds_max;
        if is_overdue {
            (self.announced, self.awaited_rounds) = (None, 0);
        }
        is_overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(stream: u64, batch: u64) -> Position {
        Position { stream, batch }
    }

    #[test]
    fn a_batch_is_accepted_once_and_a_new_stream_without_a_goodbye_is_a_crash() {
        let mut inbound = Inbound::default();
        assert_eq!([1, 1, 3, 2].map(|batch| inbound.accept(at(7, batch))), [true, false, true, false]);
        inbound.has_stopped = true;
        assert!(inbound.accept(at(8, 1)) && !inbound.has_crashed && !inbound.has_stopped);
        assert!(inbound.accept(at(9, 1)) && inbound.has_crashed);
    }

    #[test]
    fn an_announced_batch_is_given_up_unless_it_arrives_in_time() {
        let mut inbound = Inbound::default();
        let mut rounds = |announced: &[Position], arrived: &[Position]| {
            announced.iter().for_each(|batch| inbound.announce(*batch));
            arrived.iter().for_each(|batch| _ = inbound.accept(*batch));
            [(); 3].map(|()| inbound.gives_up(2))
        };
        assert_eq!(rounds(&[at(7, 1), at(7, 2)], &[at(7, 1), at(7, 2)]), [false; 3]);
        assert_eq!(rounds(&[at(7, 3), at(7, 4)], &[at(7, 3)]), [false, true, false]);
        assert_eq!(rounds(&[at(7, 5)], &[at(8, 9)]), [false, true, false], "the peer has restarted");
        assert_eq!(rounds(&[at(7, 3)], &[]), [false; 3], "the report is late");
    }
}
