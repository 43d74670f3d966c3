//! Divides a sub-batch into *requests*: transactions, and the commands outside of them. Nothing may come between the
//! commands of a request, and a limit undoes all of them or none.

use crate::exec::encoded_batch::{BatchReader, Confinement};
use crate::internal::request_id::REQUEST_ID;
use std::ops::Range;

/// The offsets of the requests, without the request ids between them.
pub fn requests(batch: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let (is_one, mut reader, mut offset) = (is_one_transaction(batch), BatchReader::new(batch), 0);
    let commands = std::iter::from_fn(move || {
        loop {
            let command = reader.next_command().ok()??;
            offset += command.bytes;
            if command.spec.id != REQUEST_ID.id {
                return Some((offset - command.bytes..offset, command.continues || is_one));
            }
        }
    });
    let mut commands = commands.peekable();
    std::iter::from_fn(move || {
        let (mut request, _) = commands.next()?;
        while let Some((next, _)) = commands.next_if(|(_, continues)| *continues) {
            request.end = next.end;
        }
        Some(request)
    })
}

/// A script does not say whether it continues a transaction. But a transaction with scripts has a sub-batch of its own,
/// in which all other commands say so. Scripts alone count as one, unless they are tentative or pipelined.
fn is_one_transaction(batch: &[u8]) -> bool {
    let mut reader = BatchReader::new(batch);
    while let Ok(Some(command)) = reader.next_command() {
        if command.options.confinement == Confinement::Tentative || command.options.is_pipelined {
            return false;
        } else if !command.spec.runs_scripts && command.spec.id != REQUEST_ID.id {
            return command.continues;
        }
    }
    true
}
