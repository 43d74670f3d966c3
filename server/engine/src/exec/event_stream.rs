//! Stores keyspace notifications for disconnected clients in the stream that `notify-keyspace-stream` names, in the
//! key's database.
//!
//! An event is stored atomically with the change that caused it (`partition::event_stream`), so there is one for each
//! acknowledged change, and for no other.

use super::events::KeyEvent;
use larder_base::ids::DatabaseNo;
use larder_config::key_events::Classes;
use larder_config::{Settings, setting};

/// The stream that stores keyspace notifications.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventStream {
    key: Vec<u8>,
    /// Approximate maximum number of entries.
    length_max: String,
    classes: Classes,
}

impl EventStream {
    /// The configured stream, if any.
    pub fn of(settings: &Settings) -> Option<Self> {
        let key = settings.get(setting!("notify-keyspace-stream"));
        let classes = settings.live().key_events();
        let length_max = settings.get(setting!("notify-keyspace-stream-max-len"));
        (!key.is_empty() && classes.has_events()).then(|| Self { key: key.into_bytes(), length_max, classes })
    }

    /// Whether an event is stored. Changes of the stream itself and key misses, which change nothing, are not.
    pub fn takes(&self, event: &KeyEvent) -> bool {
        event.class != Classes::MISSED && self.classes.has(event.class) && event.key != self.key
    }

    /// The event for a change of the stream itself. It has no name and only invalidates client-side caches.
    pub fn change(&self, database: DatabaseNo) -> KeyEvent {
        KeyEvent { name: "", database, key: self.key.clone(), ..KeyEvent::cleared() }
    }

    /// The arguments of the XADD that stores an event: their bytes, and where each of them is.
    pub fn entry(&self, event: &KeyEvent) -> (Vec<u8>, [(u32, u32); 10]) {
        let words: [&[u8]; 10] = [
            b"xadd",
            &self.key,
            b"maxlen",
            b"~",
            self.length_max.as_bytes(),
            b"*",
            b"event",
            event.name.as_bytes(),
            b"key",
            &event.key,
        ];
        let mut end = 0;
        let ranges = words.map(|word| {
            let start = end;
            end += word.len() as u32;
            (start, end)
        });
        (words.concat(), ranges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_takes_what_was_chosen_but_not_its_own_changes() {
        let settings = Settings::default();
        let set = |name: &str, value: &str| settings.set(&[(name.into(), value.into())]).unwrap();
        set("notify-keyspace-stream", "log");
        assert_eq!(EventStream::of(&settings), None, "no event was chosen");
        set("notify-keyspace-events", "$m");
        let stream = EventStream::of(&settings).unwrap();
        let event = |key: &str, class| KeyEvent {
            class,
            name: "set",
            database: DatabaseNo(0),
            key: key.into(),
            ..KeyEvent::cleared()
        };
        assert!(stream.takes(&event("k", Classes::STRING)));
        for other in [event("log", Classes::STRING), event("k", Classes::LIST), event("k", Classes::MISSED)] {
            assert!(!stream.takes(&other), "{other:?}");
        }
        let (bytes, ranges) = stream.entry(&event("k", Classes::STRING));
        let words = ranges.map(|(start, end)| std::str::from_utf8(&bytes[start as usize..end as usize]).unwrap());
        assert_eq!(words.join(" "), "xadd log maxlen ~ 10000 * event set key k");
    }
}
