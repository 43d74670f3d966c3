//! The corpus, and a bounded number of mutations of it, as tests.

use super::{Target, target};
use larder_base::random::SplitMix;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// Mutated inputs are cut off at this length.
const INPUT_BYTES_MAX: usize = 4096;

fn corpus(name: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(name);
    let mut files: Vec<_> = std::fs::read_dir(&folder).expect("a corpus").map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files.iter().map(|file| std::fs::read(file).unwrap()).collect()
}

fn mutate(rng: &mut SplitMix, corpus: &[Vec<u8>]) -> Vec<u8> {
    const WORDS: &[&[u8]] = &[
        b"\0\0\0\0",
        b"\xff\xff\xff\xff",
        b"\xff\xff\xff\x7f",
        b"\0\0\0\x80",
        b"-1",
        b"9223372036854775807",
        b"\r\n",
        b"*",
        b"$",
        b"\x80",
        b"\xff",
    ];
    let mut input = corpus[rng.below(corpus.len())].clone();
    for _ in 0..1 + rng.below(6) {
        let at = rng.below(input.len() + 1);
        match rng.below(7) {
            0 | 1 if at < input.len() => input[at] = rng.next_u64() as u8,
            2 if at < input.len() => input[at] ^= 1 << rng.below(8),
            3 => input.insert(at, rng.next_u64() as u8),
            4 if !input.is_empty() => {
                let end = (at + 1 + rng.below(8)).min(input.len());
                input.drain(at.min(end)..end);
            }
            5 => drop(input.splice(at..at, WORDS[rng.below(WORDS.len())].iter().copied())),
            _ => {
                let other = &corpus[rng.below(corpus.len())];
                let start = rng.below(other.len() + 1);
                let end = (start + rng.below(64)).min(other.len());
                input.splice(at..at, other[start..end].iter().copied());
            }
        }
    }
    input.truncate(INPUT_BYTES_MAX);
    input
}

fn feed(target: &Target, input: &[u8], whence: &str) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| (target.run)(input))) {
        eprintln!("target {}, {whence}, input: {}", target.name, input.escape_ascii());
        std::panic::resume_unwind(panic);
    }
}

/// Feeds the corpus, then mutations. `LARDER_FUZZ_SEED=N` repeats the mutations of a seed.
fn replay(name: &str) {
    let target = target(name).expect("a target");
    let corpus = corpus(name);
    assert!(!corpus.is_empty(), "no corpus for {name}");
    for (number, input) in corpus.iter().enumerate() {
        feed(target, input, &format!("file {number} of the corpus"));
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| age.as_nanos() as u64);
    let seed = std::env::var("LARDER_FUZZ_SEED").map_or(now, |seed| seed.parse().expect("a seed is a number"));
    let mut rng = SplitMix::new(seed);
    for _ in 0..target.rounds {
        feed(target, &mutate(&mut rng, &corpus), &format!("LARDER_FUZZ_SEED={seed}"));
    }
}

#[test]
fn requests_do_no_harm() {
    replay("requests");
}

#[test]
fn rest_requests_do_no_harm() {
    replay("rest");
}

#[test]
fn memcached_requests_do_no_harm() {
    replay("memcached");
}

#[test]
fn documents_and_paths_do_no_harm() {
    replay("json");
}

#[test]
fn schemas_and_queries_do_no_harm() {
    replay("search");
}

#[test]
fn frames_do_no_harm() {
    replay("frames");
}

#[test]
fn snapshot_parts_do_no_harm() {
    replay("pieces");
}

#[test]
fn payloads_do_no_harm() {
    replay("payloads");
}

#[test]
fn data_of_modules_does_no_harm() {
    replay("modules");
}

#[test]
fn commands_do_no_harm() {
    replay("commands");
}

#[test]
fn strings_are_what_the_model_says() {
    replay("strings");
}

// The target `scripts` runs only under libFuzzer. Test builds have Lua's API checks, which abort the process when
// mlua's `pcall` returns twenty results.

#[test]
fn settings_do_no_harm() {
    replay("settings");
}

#[test]
fn certificates_do_no_harm() {
    replay("certificates");
}

#[test]
fn changes_from_postgres_do_no_harm() {
    replay("pgoutput");
}
