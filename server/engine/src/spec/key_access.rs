//! What a command does to its keys, in the words of COMMAND's key specifications.

/// Redis's flags for one run of keys: first how the value is accessed (RO, RW, OW, RM), then whether its content is
/// returned, and what happens to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyAccess(pub &'static [&'static str]);

impl KeyAccess {
    /// Reads the value.
    pub const READ: Self = Self(&["RO", "access"]);
    /// Reads facts about the value: whether it exists, how long it is.
    pub const INSPECT: Self = Self(&["RO"]);
    /// Changes the value and answers with some of it.
    pub const CHANGE: Self = Self(&["RW", "access", "update"]);
    /// Changes the value.
    pub const UPDATE: Self = Self(&["RW", "update"]);
    /// Replaces whatever is there.
    pub const OVERWRITE: Self = Self(&["OW", "update"]);
    /// Stores where there was nothing.
    pub const INSERT: Self = Self(&["OW", "insert"]);
    /// Adds to the value.
    pub const ADD: Self = Self(&["RW", "insert"]);
    /// Takes away from the value.
    pub const SHRINK: Self = Self(&["RW", "delete"]);
    /// Takes away from the value and changes what remains.
    pub const SHRINK_AND_UPDATE: Self = Self(&["RW", "update", "delete"]);
    /// Takes away from the value and answers with it.
    pub const TAKE: Self = Self(&["RW", "access", "delete"]);
    /// As `TAKE`, for keys that a client cannot all determine (MIGRATE).
    pub const TAKE_SOME: Self = Self(&["RW", "access", "delete", "incomplete"]);
    /// Deletes the key, or not, as the arguments say.
    pub const DELETE_IF: Self = Self(&["RW", "delete", "variable_flags"]);
    /// Deletes the key.
    pub const REMOVE: Self = Self(&["RM", "delete"]);
    /// Merges the value with others.
    pub const INSERT_AND_READ: Self = Self(&["RW", "access", "insert"]);
    /// Reads the value, and may change how it is stored.
    pub const READ_WRITE: Self = Self(&["RW", "access"]);
    /// Not a key, but it has a slot, by which cluster clients choose a node.
    pub const NO_KEY: Self = Self(&["not_key"]);
    /// Depends on the arguments.
    pub const VARIABLE: Self = Self(&["RW", "access", "update", "variable_flags"]);
}
