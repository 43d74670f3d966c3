//! Client-side caches (CLIENT TRACKING) have bounded staleness: each value that a client uses was the server's value at
//! some time in the last [`STALE_MAX`](crate::simulation::caches::STALE_MAX).

use super::{Command, Evidence, Invariant, by_key};
use crate::linearizability::{Outcome, StringInput, StringOutput};
use crate::simulation::caches::CacheHit;
use crate::simulation::client::KeyKind;

pub struct CacheStaleness;

impl Invariant for CacheStaleness {
    fn name(&self) -> &'static str {
        "client-side caches are fresh"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        let commands = by_key(evidence);
        for hit in evidence.uses {
            let Some(commands) = commands.get(hit.key.as_str()) else { continue };
            check(hit, commands)?;
        }
        Ok(())
    }
}

fn check(hit: &CacheHit, commands: &[&Command]) -> Result<(), String> {
    let proof = match &hit.value {
        Some(value) => replaced(hit, value, commands),
        None => created(hit, commands),
    };
    let Some(proof) = proof else { return Ok(()) };
    let late_ms = (hit.since_ns - proof.returned_ns) / 1_000_000;
    Err(format!("{late_ms} ms too long: {hit}, after {proof}"))
}

/// A command that proves that a value was replaced before the time in which it must have been current. Each value is
/// written only once, so it never comes back.
fn replaced<'a>(hit: &CacheHit, value: &[u8], commands: &[&'a Command]) -> Option<&'a Command> {
    let wrote = |command: &&&Command| matches!(&command.input, StringInput::Set(written) if written == value);
    let written_ns = match commands.iter().find(wrote) {
        Some(Command { outcome: Outcome::Ok(_), returned_ns, .. }) => hit.read_ns.min(*returned_ns),
        _ => hit.read_ns,
    };
    let later = commands.iter().filter(|command| command.invoked_ns > written_ns && command.returned_ns < hit.since_ns);
    later.copied().find(|command| match (&command.input, &command.outcome) {
        (StringInput::Get, Outcome::Ok(StringOutput::Value(found))) => found.as_deref() != Some(value),
        (_, Outcome::Ok(_)) => true,
        _ => false,
    })
}

/// Finds a command that proves that a key existed, and was not removed since, although a client still caches a miss.
fn created<'a>(hit: &CacheHit, commands: &[&'a Command]) -> Option<&'a Command> {
    if !KeyKind::of(&hit.key).is_kept() {
        return None;
    }
    let writes = commands.iter().filter(|command| matches!(command.input, StringInput::Set(_)));
    let later = writes.filter(|command| command.invoked_ns > hit.read_ns && command.returned_ns < hit.since_ns);
    later.copied().filter(|command| matches!(command.outcome, Outcome::Ok(_))).find(|write| {
        let may_follow = |other: &&Command| match other.outcome {
            Outcome::Ok(_) => other.returned_ns >= write.invoked_ns && other.invoked_ns <= hit.at_ns,
            Outcome::Unknown => other.invoked_ns <= hit.at_ns,
            Outcome::Failed => false,
        };
        !commands.iter().filter(|other| other.input == StringInput::Delete).any(may_follow)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use StringInput::{Delete, Get, Set};
    use StringOutput::{Done, Integer, Value};
    use bytes::Bytes;

    fn command((invoked_ns, returned_ns): (u64, u64), input: StringInput, outcome: Outcome<StringOutput>) -> Command {
        Command { connection: 1, number: 0, key: "reg1".into(), input, ttl_ms: None, outcome, invoked_ns, returned_ns }
    }

    /// A value that came at 30 and is used at 100, and must have been current at 80 or later.
    fn hit(value: Option<&'static str>) -> CacheHit {
        let value = value.map(Bytes::from);
        CacheHit { connection: 2, key: "reg1".into(), value, read_ns: 30, at_ns: 100, since_ns: 80 }
    }

    fn fits(value: Option<&'static str>, history: &[Command]) -> bool {
        check(&hit(value), &history.iter().collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn a_cached_value_goes_stale_after_it_is_replaced() {
        let write = |times, value| command(times, Set(Bytes::from_static(value)), Outcome::Ok(Done));
        let first = || write((10, 20), b"a");
        assert!(fits(Some("a"), &[first()]));
        assert!(!fits(Some("a"), &[first(), write((40, 50), b"b")]));
        assert!(fits(Some("a"), &[first(), write((40, 90), b"b")]), "it may have been replaced just now");
        assert!(fits(Some("a"), &[first(), write((15, 50), b"b")]), "it may have been written last");
        let unknown = command((40, 50), Set(Bytes::from_static(b"b")), Outcome::Unknown);
        assert!(fits(Some("a"), &[first(), unknown.clone()]), "perhaps nothing was written");
        let seen = command((60, 70), Get, Outcome::Ok(Value(Some(Bytes::from_static(b"b")))));
        assert!(!fits(Some("a"), &[first(), unknown, seen]), "a client has read what was written");
        let gone = command((60, 70), Get, Outcome::Ok(Value(None)));
        assert!(!fits(Some("a"), &[first(), gone]), "it has expired, or was evicted");
    }

    #[test]
    fn a_cached_miss_goes_stale_after_a_write() {
        let write = command((40, 50), Set(Bytes::from_static(b"a")), Outcome::Ok(Done));
        let delete = |times, outcome| command(times, Delete, outcome);
        assert!(fits(None, &[delete((10, 20), Outcome::Ok(Integer(1)))]));
        assert!(!fits(None, &[delete((10, 20), Outcome::Ok(Integer(1))), write.clone()]));
        assert!(fits(None, &[write.clone(), delete((60, 70), Outcome::Ok(Integer(1)))]));
        assert!(fits(None, &[delete((10, 20), Outcome::Unknown), write]), "it may have been deleted late");
    }
}
