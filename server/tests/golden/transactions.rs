//! Random transactions and scripts on keys of several slots, one of which is too large to be fetched by a coordinator.

use crate::compare::{Mask, check};
use crate::generate::Generator;
use crate::redis::RedisServer;
use crate::shapes::{self, Family};
use crate::subject::Subject;
use crate::{Command, databases, reply, rounds, scripts, words};

/// A coordinator fetches values up to this size.
const FETCHED_BYTES_MAX: i64 = 8 * 1024;
const STEPS: usize = 60;

/// Both servers, and what they have been sent.
struct Pair<'a> {
    server: &'a mut RedisServer,
    subject: &'a mut Subject,
    seed: u64,
    history: Vec<Command>,
}

impl Pair<'_> {
    fn call(&mut self, command: &Command) -> (Vec<u8>, Vec<u8>) {
        self.history.push(command.clone());
        (self.server.call(command), self.subject.call(command))
    }

    fn compare(&mut self, command: &Command, mask: Mask) {
        let (theirs, ours) = self.call(command);
        check(command, mask, &theirs, &ours, self.seed, &self.history);
    }

    fn compare_transaction(&mut self, commands: &[Command], mask: impl Fn(&Command) -> Mask) {
        self.compare(&words("MULTI"), Mask::Exact);
        commands.iter().for_each(|command| self.compare(command, Mask::Exact));
        let (theirs, ours) = self.call(&words("EXEC"));
        let (all_theirs, all_ours) = (reply::elements(&theirs), reply::elements(&ours));
        if all_theirs.is_empty() || all_theirs.len() != all_ours.len() {
            return check(&words("EXEC"), Mask::Exact, &theirs, &ours, self.seed, &self.history);
        }
        for ((command, theirs), ours) in commands.iter().zip(all_theirs).zip(all_ours) {
            check(command, mask(command), theirs, ours, self.seed, &self.history);
        }
    }

    /// Compares a command, a script or a transaction.
    fn step(&mut self, generator: &mut Generator) {
        match generator.below(4) {
            0 => generator.next_commands().iter().for_each(|command| self.compare(command, generator.mask(command))),
            1 => self.compare(&scripts::next(generator), Mask::Errors),
            _ => {
                let commands: Vec<Command> =
                    (0..2 + generator.below(5)).flat_map(|_| generator.next_commands()).collect();
                self.compare_transaction(&commands, |command| generator.mask(command));
            }
        }
    }

    fn fill(&mut self, generator: &mut Generator, family: &'static Family) {
        self.compare(&words("DEL big"), Mask::Exact);
        let mut fill = generator.fill_with(family, 700, &"-".repeat(40));
        if family.fill.0 == "ZADD" {
            // One malformed score would fail the whole command.
            fill.iter_mut().skip(2).step_by(2).for_each(|score| *score = generator.below(9).to_string().into_bytes());
        }
        self.compare(&fill, Mask::Exact);
        let bytes = reply::integer(&self.subject.call(&words("MEMORY USAGE big SAMPLES 0")));
        assert!(bytes > Some(FETCHED_BYTES_MAX), "{bytes:?} bytes");
    }
}

pub fn compare() {
    rounds(0, |server, subject, seed| {
        let (mut pair, mut generator) = (Pair { server, subject, seed, history: Vec::new() }, Generator::new(seed));
        (0..STEPS).for_each(|_| pair.step(&mut generator));
    });
    for family in [&shapes::HASHES, &shapes::SETS, &shapes::LISTS, &shapes::SORTED_SETS] {
        rounds(0, |server, subject, seed| {
            let mut pair = Pair { server, subject, seed, history: Vec::new() };
            let mut generator = Generator::of(family, seed);
            for step in 0..STEPS {
                // Commands soon replace or delete it.
                if step % 10 == 0 {
                    pair.fill(&mut generator, family);
                }
                pair.step(&mut generator);
            }
        });
    }
    rounds(0, |server, subject, seed| {
        let (mut pair, mut generator) = (Pair { server, subject, seed, history: Vec::new() }, Generator::new(seed));
        pair.compare(&words("SELECT 0"), Mask::Exact);
        for _ in 0..STEPS {
            let commands: Vec<Command> = (0..5).map(|_| databases::command(&mut generator)).collect();
            pair.compare_transaction(&commands, databases::mask);
        }
        databases::queries().iter().for_each(|command| pair.compare(command, databases::mask(command)));
    });
}
