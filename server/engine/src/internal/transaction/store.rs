//! STORE: the result of a command on keys of several partitions, such as RENAME, for one key that it has changed.

use super::{MALFORMED, STEP};
use crate::exec::events::{Event, KeyEvent};
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_config::key_events::Classes;
use larder_protocol::{Args, Arity, KeySpec, ReplyBuffer};
use parking_lot::Mutex;

/// STORE key exported-item-or-empty [notification ...]
pub static STORE: CommandSpec = CommandSpec {
    name: "store",
    id: 0xFF15,
    arity: Arity::AtLeast(3),
    keys: KeySpec::at(1),
    family: Family::Generic,
    summary: "Replace or remove an item, with the notifications of the command that changed it.",
    event: Event::Silent,
    handler: Handler::Write(store),
    ..STEP
};

/// A notification as an argument of STORE.
pub fn encode_event(event: &KeyEvent) -> Vec<u8> {
    [&event.class.0.to_le_bytes(), event.name.as_bytes()].concat()
}

fn store(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let key = &args[1];
    if args[2].is_empty() {
        context.keyspace.remove(key);
    } else {
        context.keyspace.import(key, &args[2], context.touch).ok_or(MALFORMED)?;
    }
    let (database, client) = (context.keyspace.database(), context.client);
    if let Some(events) = &mut context.events {
        events.extend(args.from(3).iter().filter_map(|event| {
            let (class, name) = event.split_first_chunk()?;
            let (class, name) = (Classes(u32::from_le_bytes(*class)), intern(name)?);
            Some(KeyEvent { class, name, database, key: key.to_vec(), client, fields: Vec::new() })
        }));
    }
    context.changes = Some(1);
    reply.ok();
    Ok(())
}

/// The name of a notification. Commands use a few dozen, so they are kept for good.
fn intern(name: &[u8]) -> Option<&'static str> {
    const NAMES_MAX: usize = 256;
    const NAME_BYTES_MAX: usize = 64;
    static NAMES: Mutex<Vec<&'static str>> = Mutex::new(Vec::new());
    let (name, mut names) = (std::str::from_utf8(name).ok()?, NAMES.lock());
    if !names.contains(&name) && names.len() < NAMES_MAX && name.len() <= NAME_BYTES_MAX {
        names.push(name.to_owned().leak());
    }
    names.iter().copied().find(|known| *known == name)
}
