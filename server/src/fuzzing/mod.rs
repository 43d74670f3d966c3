//! Hostile input for each decoder and handler, and the guarantees that must hold for any input.
//!
//! A [`Target`] is a function of bytes that panics if a guarantee is broken. The same targets run in two ways:
//!
//! - as tests, in every `cargo test`: the corpus in `server/fuzz/corpus` is replayed, then mutated a bounded number of
//!   times from a seed that a failure prints (`replay`);
//! - guided by coverage, for any length of time: `server/fuzz/run TARGET SECONDS` builds them with libFuzzer and
//!   instrumentation on the stable toolchain. That is what `--cfg fuzzing` is for.
//!
//! An input that revealed a bug goes into the corpus, and a test of that bug beside the code that was fixed.

mod commands;
mod frames;
mod json;
mod memcached;
mod modules;
mod payloads;
mod pieces;
#[cfg(test)]
mod replay;
mod reply;
mod requests;
mod rest;
mod scripts;
mod search;
mod settings;
mod shapes;
mod source;
mod strings;

/// A decoder or handler of untrusted bytes.
pub struct Target {
    /// Also the name of its folder in the corpus.
    pub name: &'static str,
    /// Feeds it one input; panics if a guarantee is broken.
    pub run: fn(&[u8]),
    /// How many mutated inputs a test feeds it, which takes a second or two.
    pub rounds: usize,
}

/// All targets.
pub static TARGETS: &[Target] = &[
    Target { name: "requests", run: requests::run, rounds: 20_000 },
    Target { name: "rest", run: rest::run, rounds: 20_000 },
    Target { name: "memcached", run: memcached::run, rounds: 5_000 },
    Target { name: "json", run: json::run, rounds: 3_000 },
    Target { name: "search", run: search::run, rounds: 5_000 },
    Target { name: "frames", run: frames::run, rounds: 20_000 },
    Target { name: "pieces", run: pieces::run, rounds: 3_000 },
    Target { name: "payloads", run: payloads::run, rounds: 3_000 },
    Target { name: "modules", run: modules::run, rounds: 10_000 },
    Target { name: "commands", run: commands::run, rounds: 400 },
    Target { name: "strings", run: strings::run, rounds: 2_000 },
    Target { name: "scripts", run: scripts::run, rounds: 1_000 },
    Target { name: "settings", run: settings::run, rounds: 3_000 },
    Target { name: "certificates", run: larder_follow::postgres::fuzzing::certificate, rounds: 10_000 },
    Target { name: "pgoutput", run: larder_follow::postgres::fuzzing::pgoutput, rounds: 50_000 },
];

/// The target called `name`.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
