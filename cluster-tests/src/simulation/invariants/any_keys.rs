//! On the client port, any keys may be used together: no command is answered CROSSSLOT.

use super::{Event, Invariant};

pub struct AnyKeys;

impl Invariant for AnyKeys {
    fn name(&self) -> &'static str {
        "any keys may be used together"
    }

    fn on_event(&mut self, event: &Event<'_>) -> Result<(), String> {
        match event {
            Event::ErrorReply { command, error } if error.contains("CROSSSLOT") => {
                Err(format!("{} is answered {error}", command.escape_ascii()))
            }
            _ => Ok(()),
        }
    }
}
