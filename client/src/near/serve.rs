//! The connection of a client-side cache: fetches keys and receives invalidations.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::{CacheState, lock};
use crate::access::Access;
use crate::backoff::Backoff;
use crate::{Connection, Error, Value};

/// Maximum number of keys fetched in one pipeline.
const BATCH_KEYS: usize = 256;
/// Interval between checks of an idle connection. If the server disappears silently, a value may be stale for about
/// twice as long.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// The requests of all clones of a cache. Dropping this releases all waiting callers.
pub(super) struct Requests {
    pub keys: mpsc::UnboundedReceiver<Bytes>,
    pub kept: Arc<Mutex<CacheState>>,
}

impl Drop for Requests {
    fn drop(&mut self) {
        self.keys.close();
        let mut kept = lock(&self.kept);
        kept.waiting.clear();
        kept.drop_all();
    }
}

/// Answers requests until all caches are dropped.
pub(super) async fn serve(access: Arc<Access>, mut requests: Requests) {
    let kept = Arc::clone(&requests.kept);
    // Keys requested but not yet answered, and the backoff since the last answer.
    let (mut open, mut backoff) = (Vec::new(), None);
    loop {
        if open.is_empty() {
            // Without a connection, the cache is empty and no caller is waiting.
            let Some(key) = requests.keys.recv().await else { return };
            open.push(key);
        }
        let error = match connect(&access).await {
            Ok((index, connection)) => {
                let server = Server { access: &access, index, connection };
                let end = use_connection(server, &kept, &mut requests.keys, &mut open).await;
                lock(&kept).drop_all();
                access.avoid(index);
                match end {
                    End::Unused => return,
                    End::Lost { answered: true } => backoff = None,
                    End::Lost { answered: false } => {}
                }
                Error::Unsent("the connection is lost before it answers".into())
            }
            Err(error) => error,
        };
        let is_refusal = error.is_refusal();
        let may_try_again = is_refusal && backoff.get_or_insert_with(|| Backoff::new(&access.options)).wait().await;
        if !may_try_again {
            backoff = None;
            // A wrong password, for example, does not go away by waiting.
            let error = Err(if is_refusal { Error::Deadline(Box::new(error)) } else { error });
            let mut kept = lock(&kept);
            // The error is current, so it answers the later callers, too.
            for key in open.drain(..) {
                while kept.answer(&key, &error) {}
            }
        }
    }
}

/// A server that is connected.
struct Server<'a> {
    access: &'a Access,
    /// The index of its address.
    index: usize,
    connection: Connection,
}

/// How the use of a connection ends.
enum End {
    /// All caches are dropped.
    Unused,
    /// The connection is lost. `answered` says whether it has answered anything.
    Lost { answered: bool },
}

async fn connect(access: &Access) -> Result<(usize, Connection), Error> {
    let (index, mut connection) = access.connect().await?;
    connection.call(&[b"CLIENT", b"TRACKING", b"ON"]).await?;
    Ok((index, connection))
}

/// Answers requests while the connection lasts.
async fn use_connection(
    mut server: Server<'_>,
    kept: &Mutex<CacheState>,
    requests: &mut mpsc::UnboundedReceiver<Bytes>,
    open: &mut Vec<Bytes>,
) -> End {
    let (mut checked, mut answered) = (Instant::now(), false);
    loop {
        while open.len() < BATCH_KEYS
            && let Ok(key) = requests.try_recv()
        {
            open.push(key);
        }
        if !open.is_empty() {
            let asked = open.len();
            let is_whole = ask(&mut server, kept, open).await;
            answered |= is_whole || open.len() < asked;
            if !is_whole {
                return End::Lost { answered };
            }
            checked = Instant::now();
            continue;
        }
        tokio::select! {
            key = requests.recv() => match key {
                Some(key) => open.push(key),
                None => return End::Unused,
            },
            push = server.connection.receive_push() => match push {
                Ok(push) => drop(invalidate(&mut lock(kept), &push)),
                Err(_) => return End::Lost { answered },
            },
            () = tokio::time::sleep_until(checked + CHECK_PERIOD) => {
                if !matches!(timeout(CHECK_PERIOD, server.connection.call(&[b"PING"])).await, Ok(Ok(_))) {
                    return End::Lost { answered };
                }
                checked = Instant::now();
            }
        }
    }
}

/// What was invalidated during a fetch. The order of invalidations and replies is unknown, so none of it is cached.
#[derive(Default)]
struct Invalidated {
    keys: Vec<Bytes>,
    all: bool,
}

/// Fetches keys, and applies the invalidations that arrive meanwhile. `None` if the server is dead.
async fn fetch(
    Server { access, index, connection }: &mut Server<'_>,
    kept: &Mutex<CacheState>,
    keys: &[Bytes],
) -> Option<(Vec<Result<Value, Error>>, Invalidated)> {
    let commands: Vec<[&[u8]; 2]> = keys.iter().map(|key| [&b"GET"[..], key]).collect();
    let (mut pushes, mut invalidated) = (connection.divert_pushes(), Invalidated::default());
    let mut apply = |push: Value| match invalidate(&mut lock(kept), &push) {
        Some(keys) => invalidated.keys.extend(keys),
        None => invalidated.all = true,
    };
    let (mut pipeline, mut dead) = (pin!(connection.pipeline(&commands)), pin!(access.dead(*index)));
    let answers = loop {
        tokio::select! {
            biased;
            answers = &mut pipeline => break answers,
            Some(push) = pushes.recv() => apply(push),
            () = &mut dead => return None,
        }
    };
    while let Ok(push) = pushes.try_recv() {
        apply(push);
    }
    Some((answers, invalidated))
}

/// Fetches the open keys and answers their waiters. Keys that need another fetch stay open. Returns false if the
/// connection is lost.
async fn ask(server: &mut Server<'_>, kept: &Mutex<CacheState>, open: &mut Vec<Bytes>) -> bool {
    let Some((answers, invalidated)) = fetch(server, kept, open).await else { return false };
    let mut kept = lock(kept);
    let mut is_whole = true;
    for (key, answer) in std::mem::take(open).into_iter().zip(answers) {
        let answer = match answer {
            // Reads are safe to retry.
            Err(Error::Unsent(_) | Error::Uncertain(_)) => {
                is_whole = false;
                open.push(key);
                continue;
            }
            answer => answer.map(|value| value.as_bytes().cloned()),
        };
        if let Ok(value) = &answer
            && !invalidated.all
            && !invalidated.keys.contains(&key)
            && !kept.is_forgotten(&key)
        {
            // Copied, so that the value does not pin the receive buffer.
            kept.keep(key.clone(), value.as_deref().map(Bytes::copy_from_slice));
        }
        if kept.answer(&key, &answer) {
            open.push(key);
        }
    }
    is_whole
}

/// Applies an invalidation message and returns its keys; `None` if it invalidates everything.
fn invalidate(kept: &mut CacheState, push: &Value) -> Option<Vec<Bytes>> {
    let [kind, what] = push.as_slice().unwrap_or_default() else { return Some(Vec::new()) };
    if kind.as_str() != Some("invalidate") {
        return Some(Vec::new());
    }
    let Some(keys) = what.as_slice() else {
        kept.drop_all();
        return None;
    };
    let keys: Vec<Bytes> = keys.iter().filter_map(|key| key.as_bytes().cloned()).collect();
    keys.iter().for_each(|key| kept.drop_key(key));
    Some(keys)
}
