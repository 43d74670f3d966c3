//! Tests of [`larder_engine::exec::change_count`].

use larder_engine::exec::change_count::*;
use larder_engine::spec::table;

#[test]
fn rules_name_commands_that_write() {
    for name in RULES.iter().flat_map(|(_, names)| names.split(' ')) {
        let spec = table::all().find(|spec| spec.name == name);
        assert!(spec.and_then(|spec| spec.handler.data()).is_some_and(|(_, writes)| writes), "{name}");
    }
}
