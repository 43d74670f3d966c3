//! The command table.
//!
//! The handlers are in `larder-commands`, a crate above this one, which registers a [`CommandSet`] in every program and
//! test that links it. Everything below that crate finds commands here, by id or by name.

use super::{CommandSpec, Handler};
use std::sync::LazyLock;

/// The first id of the [internal](crate::internal) commands; commands for clients have lower ids.
pub const FIRST_INTERNAL_ID: u16 = 0xFF00;
/// The id of the command that takes the place of SCAN in a script or a transaction.
pub const ATOMIC_SCAN_ID: u16 = 0xFF09;

/// What the crate of the handlers provides.
pub struct CommandSet {
    /// The top-level commands, by family.
    pub families: &'static [&'static [&'static CommandSpec]],
    /// The internal commands, indexed by `id - FIRST_INTERNAL_ID`.
    pub internal: &'static [&'static CommandSpec],
    /// Script commands that replace those of the same name in requests to the REST API.
    pub rest: &'static [&'static CommandSpec],
}

inventory::collect!(CommandSet);

fn registered() -> &'static CommandSet {
    inventory::iter::<CommandSet>.into_iter().next().expect("the program links larder-commands")
}

/// The top-level command with this name, for code that issues a command of its own.
///
/// # Panics
/// If there is no such command.
pub fn by_name(name: &'static str) -> &'static CommandSpec {
    super::lookup::Lookup::global().command(name.as_bytes()).expect("a command of the table").spec
}

/// All top-level commands.
pub fn all() -> impl Iterator<Item = &'static CommandSpec> {
    registered().families.iter().flat_map(|family| family.iter().copied())
}

/// The command that replaces this one in requests to the REST API.
pub(super) fn rest_form(spec: &CommandSpec) -> Option<&'static CommandSpec> {
    registered().rest.iter().copied().find(|form| form.name == spec.name)
}

/// Commands and subcommands that have an id, indexed by it.
static BY_ID: LazyLock<Vec<Option<&'static CommandSpec>>> = LazyLock::new(|| {
    let mut table = Vec::new();
    let mut place = |spec: &'static CommandSpec| {
        if spec.id != 0 {
            assert!(spec.id < FIRST_INTERNAL_ID, "id {} is for internal mutations", spec.id);
            let id = usize::from(spec.id);
            table.resize(table.len().max(id + 1), None);
            assert!(table[id].replace(spec).is_none(), "id {id} is given twice");
        }
    };
    for spec in all().chain(registered().rest.iter().copied()) {
        place(spec);
        if let Handler::Container(subcommands) = spec.handler {
            subcommands.iter().for_each(|spec| place(spec));
        }
    }
    table
});

/// The command, subcommand or internal mutation with `id`.
#[inline]
pub fn by_id(id: u16) -> Option<&'static CommandSpec> {
    match id.checked_sub(FIRST_INTERNAL_ID) {
        Some(internal) => registered().internal.get(usize::from(internal)).copied(),
        None => BY_ID.get(usize::from(id)).copied().flatten(),
    }
}

/// Every command and subcommand with its full name (`client|list`), in the order of the table. Call counters are
/// indexed by the position in this list. A subcommand without a name stands for the container called without one, and
/// has its name.
pub fn named() -> &'static [(String, &'static CommandSpec)] {
    static NAMED: LazyLock<Vec<(String, &'static CommandSpec)>> = LazyLock::new(|| {
        let mut named = Vec::new();
        for spec in all() {
            named.push((spec.name.to_string(), spec));
            for sub in subcommands(spec) {
                let separator = if sub.name.is_empty() { "" } else { "|" };
                named.push((format!("{}{separator}{}", spec.name, sub.name), sub));
            }
        }
        named
    });
    &NAMED
}

/// The subcommands of a container; none of other commands.
pub fn subcommands(spec: &'static CommandSpec) -> impl Iterator<Item = &'static CommandSpec> {
    let subcommands: &[_] = match spec.handler {
        Handler::Container(subcommands) => subcommands,
        _ => &[],
    };
    subcommands.iter().copied()
}
