//! The option FORMAT of JSON.GET and JSON.ARRPOP, which returns values in the types of RESP3.

use larder_engine::CommandError;
use larder_json::{Format, Kind, Number, Value};
use larder_protocol::ReplyBuffer;

pub(super) const WRONG_FORMAT: CommandError = CommandError::text("ERR wrong reply format");
pub(super) const NEEDS_RESP3: CommandError = CommandError::text("ERR FORMAT argument is not supported on RESP2");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyFormat {
    /// One text for all values.
    String,
    /// A text for each value.
    Strings,
    /// Null, booleans and numbers as such, and other values as text.
    Expand1,
    Expand,
}

impl ReplyFormat {
    pub fn named(word: &[u8]) -> Option<Self> {
        let all = [
            ("STRING", Self::String),
            ("STRINGS", Self::Strings),
            ("EXPAND1", Self::Expand1),
            ("EXPAND", Self::Expand),
        ];
        all.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes())).map(|(_, format)| format)
    }

    fn is_text(self, value: Value<'_>) -> bool {
        match self {
            Self::String | Self::Strings => true,
            Self::Expand1 => matches!(value.kind(), Kind::String | Kind::Array | Kind::Object),
            Self::Expand => false,
        }
    }

    pub fn write(self, value: Value<'_>, reply: &mut ReplyBuffer) {
        match value.kind() {
            _ if self.is_text(value) => reply.bulk(&value.text()),
            _ if reply.is_over_bound() => {}
            Kind::Null => reply.null(),
            Kind::Boolean => reply.boolean(value.as_boolean() == Some(true)),
            Kind::Integer | Kind::Float => value.as_number().into_iter().for_each(|number| write_number(number, reply)),
            Kind::String => reply.bulk(value.as_string().unwrap_or_default().as_bytes()),
            Kind::Array => {
                reply.array_header(value.count());
                value.elements(0).for_each(|element| self.write(element, reply));
            }
            Kind::Object => {
                reply.map_header(value.count());
                value.entries().flat_map(<[_; 2]>::from).for_each(|part| self.write(part, reply));
            }
        }
    }

    /// Like [`Self::write`], but lays out a text in at most `bytes_max` bytes.
    pub fn write_laid_out(
        self,
        value: Value<'_>,
        layout: Format<'_>,
        bytes_max: usize,
        reply: &mut ReplyBuffer,
    ) -> Result<(), CommandError> {
        if layout != Format::default() && self.is_text(value) {
            reply.bulk(&layout.apply(&value.text(), bytes_max).ok_or(CommandError::ReplyTooLong)?);
        } else {
            self.write(value, reply);
        }
        Ok(())
    }
}

pub(super) fn write_number(number: Number, reply: &mut ReplyBuffer) {
    match number {
        Number::Integer(number) => reply.integer(number),
        _ => reply.double(number.to_f64()),
    }
}
