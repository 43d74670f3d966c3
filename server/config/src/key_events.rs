//! The classes of keyspace notifications that `notify-keyspace-events` selects.

use std::fmt;

/// A set of classes, and of the kinds of channel that they are published on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Classes(pub u32);

macro_rules! classes {
    ($($(#[$doc:meta])* $name:ident = $bit:literal, $letter:literal;)*) => {
        impl Classes {
            $($(#[$doc])* pub const $name: Self = Self(1 << $bit);)*
            /// Each with its letter, in the order in which CONFIG GET shows them.
            const LETTERS: &[(char, Self)] = &[$(($letter, Self::$name)),*];
        }
    };
}

classes! {
    /// Events on keys of any type: `del`, `expire`, `rename_to`.
    GENERIC = 0, 'g';
    STRING = 1, '$';
    LIST = 2, 'l';
    SET = 3, 's';
    HASH = 4, 'h';
    SORTED_SET = 5, 'z';
    EXPIRED = 6, 'x';
    EVICTED = 7, 'e';
    STREAM = 8, 't';
    /// Events of JSON documents and Bloom filters, which are modules in Redis.
    MODULE = 9, 'd';
    /// Newly created keys.
    NEW = 10, 'n';
    /// Keys whose value was replaced as a whole.
    OVERWRITTEN = 14, 'o';
    /// Overwritten keys whose type changed.
    TYPE_CHANGED = 15, 'c';
    /// Published on the channel of the key.
    BY_KEY = 11, 'K';
    /// Published on the channel of the event.
    BY_EVENT = 12, 'E';
    /// Keys that a read has not found.
    MISSED = 13, 'm';
    /// The changed fields of a hash are published on the channel of the key.
    FIELDS_BY_KEY = 16, 'S';
    /// They are published on the channel of the event.
    FIELDS_BY_EVENT = 17, 'T';
    /// The event is published on the channel of each changed field.
    BY_FIELD = 18, 'I';
    /// The changed fields are published on the channel of the event and the key.
    FIELDS_BY_EVENT_AND_KEY = 19, 'V';
}

/// The classes that the letter `A` selects.
const ALL: Classes = Classes((1 << 10) - 1);
const FIELD_CHANNELS: Classes = Classes(
    Classes::FIELDS_BY_KEY.0 | Classes::FIELDS_BY_EVENT.0 | Classes::BY_FIELD.0 | Classes::FIELDS_BY_EVENT_AND_KEY.0,
);
const CHANNELS: Classes = Classes(Classes::BY_KEY.0 | Classes::BY_EVENT.0 | FIELD_CHANNELS.0);

impl Classes {
    /// Reads letters; `None` if one is unknown.
    pub fn parse(text: &str) -> Option<Self> {
        text.chars().try_fold(Self::default(), |sum, letter| {
            let found = Self::LETTERS.iter().find(|(known, _)| *known == letter).map(|(_, class)| *class);
            Some(Self(sum.0 | found.or((letter == 'A').then_some(ALL))?.0))
        })
    }

    /// Whether the two sets intersect.
    pub fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Whether the set has any event class, as opposed to channel kinds only.
    pub fn has_events(self) -> bool {
        self.has(Self(!CHANNELS.0))
    }

    /// Whether the set has a kind of channel that names the fields of hashes.
    pub fn names_fields(self) -> bool {
        self.has(FIELD_CHANNELS)
    }

    /// Whether there are events to publish, and a channel to publish them on.
    pub fn are_wanted(self) -> bool {
        self.has(CHANNELS) && self.has_events()
    }
}

impl fmt::Display for Classes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.0 & ALL.0 == ALL.0;
        if all {
            f.write_str("A")?;
        }
        // Redis shows no `n` beside `A`, and so loses it when it reads its own file.
        let hidden = if all { ALL } else { Self::default() };
        let rest = Self::LETTERS.iter().filter(|(_, class)| self.has(*class) && !hidden.has(*class));
        rest.map(|(letter, _)| letter).try_for_each(|letter| write!(f, "{letter}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_shown_as_redis_shows_them() {
        for (given, shown) in
            [("", ""), ("KEA", "AKE"), ("Ex", "xE"), ("nKEA", "AnKE"), ("Kmcon", "nocKm"), ("xKEg$", "g$xKE")]
        {
            assert_eq!(Classes::parse(given).unwrap().to_string(), shown, "{given}");
        }
        assert_eq!(Classes::parse("VITSmKEA").unwrap().to_string(), "AKEmSTIV");
        assert!(Classes::parse("Sh").unwrap().are_wanted() && !Classes::parse("STIV").unwrap().are_wanted());
        assert_eq!(Classes::parse("KEb"), None);
        assert!(Classes::parse("Kx").unwrap().are_wanted());
        assert!(!Classes::parse("KE").unwrap().are_wanted() && !Classes::parse("A").unwrap().are_wanted());
    }
}
