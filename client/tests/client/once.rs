//! No write takes effect twice, and no result is wrong, whatever servers do.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use crate::common::{Answer, Mock, options, reply};
use larder_client::{Batch, Client, Error, Larder, Settings};

/// A seeded RNG.
struct Rng(u64);

impl Rng {
    fn below(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % sides
    }
}

/// How often each write has taken effect.
type Effects = Arc<Mutex<HashMap<String, u32>>>;

/// A server that answers most commands, and refuses or loses some.
async fn unreliable(seed: u64, effects: &Effects) -> Mock {
    let (mock, effects, mut rng) = (Mock::start().await, Arc::clone(effects), Rng(seed));
    mock.answer(move |words| {
        let ["SET", id, _] = words else { return reply("+OK\r\n") };
        let take_effect = || *effects.lock().unwrap().entry((*id).to_owned()).or_default() += 1;
        match rng.below(40) {
            0 => Answer::Close,
            1 => {
                take_effect();
                Answer::Close
            }
            2 => {
                take_effect();
                reply("-UNCERTAIN no answer from the leader\r\n")
            }
            3..6 => reply("-TRYAGAIN soon\r\n"),
            6 => reply("-CLUSTERDOWN no majority\r\n"),
            _ => {
                take_effect();
                reply(format!("+{id}\r\n"))
            }
        }
    });
    mock
}

/// Compares a result with what has happened. Returns whether it was certain.
fn check(id: &str, result: Result<String, Error>, effects: &Effects) -> bool {
    let count = effects.lock().unwrap().get(id).copied().unwrap_or(0);
    match result {
        Ok(answer) => assert_eq!((answer.as_str(), count), (id, 1)),
        Err(Error::Uncertain(_)) => {
            assert!(count <= 1, "{id} has taken effect {count} times");
            return false;
        }
        Err(error) => assert_eq!(count, 0, "{id}: {error}"),
    }
    true
}

async fn write(larder: Larder, task: u64, effects: Effects) -> usize {
    let mut certain = 0;
    for turn in 0..50 {
        let id = format!("{task}.{turn}");
        certain += usize::from(check(&id, larder.call(("SET", &id, 1)).await, &effects));
        let mut batch = Batch::new();
        let ids: Vec<String> = (0..5).map(|part| format!("{id}.{part}")).collect();
        ids.iter().for_each(|id| {
            batch.add(("SET", id, 1));
        });
        for (id, result) in ids.iter().zip(larder.pipeline(&batch).await) {
            certain += usize::from(check(id, result.and_then(|value| value.to()), &effects));
        }
    }
    certain
}

#[tokio::test]
async fn writes_take_effect_once_or_are_uncertain() {
    for seed in 0..5 {
        eprintln!("seed {seed}");
        let effects = Effects::default();
        let (a, b) = (unreliable(2 * seed, &effects).await, unreliable(2 * seed + 1, &effects).await);
        let addresses = [a.address.to_string(), b.address.to_string()];
        let larder = Settings::new(addresses).options(options()).connect().await.unwrap();
        let tasks: Vec<_> = (0..8).map(|task| tokio::spawn(write(larder.clone(), task, effects.clone()))).collect();
        let mut certain = 0;
        for task in tasks {
            certain += task.await.unwrap();
        }
        assert!(certain > 8 * 50 * 6 / 4, "only {certain} results are certain");
    }
}

#[tokio::test]
async fn a_client_of_one_server_keeps_the_same_promise() {
    let effects = Effects::default();
    let mock = unreliable(99, &effects).await;
    let mut client = Client::new(mock.address.clone(), options());
    for turn in 0..100 {
        let ids: Vec<String> = (0..5).map(|part| format!("{turn}.{part}")).collect();
        let commands: Vec<[&str; 3]> = ids.iter().map(|id| ["SET", id, "1"]).collect();
        for (id, result) in ids.iter().zip(client.pipeline(&commands).await) {
            check(id, result.and_then(|value| value.to()), &effects);
        }
    }
}
