//! ACL categories, into which Redis sorts its commands.

use crate::{CommandSpec, Family, Handler};
use larder_protocol::{Flags, KeySpec};

/// The names of all categories.
pub const NAMES: [&str; 24] = [
    "@keyspace",
    "@read",
    "@write",
    "@set",
    "@sortedset",
    "@list",
    "@hash",
    "@string",
    "@bitmap",
    "@hyperloglog",
    "@geo",
    "@stream",
    "@pubsub",
    "@admin",
    "@fast",
    "@slow",
    "@blocking",
    "@dangerous",
    "@connection",
    "@transaction",
    "@scripting",
    "@json",
    "@bloom",
    "@search",
];

/// The categories of a command, by the rules of Redis's `setImplicitACLCategories`, the group of its family, and those
/// that its row adds.
pub fn categories(spec: &CommandSpec) -> Vec<&'static str> {
    let has = |flag| spec.flags.contains(flag);
    let of_data = spec.keys != KeySpec::None || spec.id != 0;
    let container = matches!(spec.handler, Handler::Container(_));
    let whole_keyspace = matches!(spec.handler, Handler::ReadAll(..) | Handler::WriteAll(..) | Handler::Scan(..));
    // SORT belongs to the categories of the types that it sorts, not to `@keyspace`.
    let of_types = spec.categories.contains(&"@list");
    let generic = spec.family == Family::Generic && of_data && !of_types;
    let implied = [
        (generic || whole_keyspace && spec.family != Family::Search, "@keyspace"),
        (has(Flags::READONLY) && !spec.runs_scripts, "@read"),
        (has(Flags::WRITE), "@write"),
        (spec.family == Family::String, "@string"),
        (spec.family == Family::Bitmap, "@bitmap"),
        (spec.family == Family::HyperLogLog, "@hyperloglog"),
        (spec.family == Family::Geo, "@geo"),
        (spec.family == Family::Hash, "@hash"),
        (spec.family == Family::List, "@list"),
        (spec.family == Family::Set, "@set"),
        (spec.family == Family::SortedSet, "@sortedset"),
        (spec.family == Family::Stream && !container, "@stream"),
        (spec.family == Family::Json && !container, "@json"),
        (spec.family == Family::Bloom, "@bloom"),
        (spec.family == Family::Search, "@search"),
        (has(Flags::PUBSUB), "@pubsub"),
        (has(Flags::ADMIN), "@admin"),
        (has(Flags::FAST), "@fast"),
        (!has(Flags::FAST), "@slow"),
        (has(Flags::BLOCKING), "@blocking"),
        (has(Flags::ADMIN), "@dangerous"),
        (spec.family == Family::Connection && !container, "@connection"),
        (spec.family == Family::Transactions, "@transaction"),
        (spec.family == Family::Scripting && !container, "@scripting"),
    ];
    let is_in = |&(implied, category): &(bool, &'static str)| implied || spec.categories.contains(&category);
    implied.into_iter().filter(is_in).map(|(_, category)| category).collect()
}
