//! The `larder` program for the tests of processes. It alone lets handlers panic on purpose.
//!
//! `LARDER_PANIC` has rules such as `getdel:before,lpush:edit`, each with the name of a command and a [`Stage`].

use larder_base::panics::injection::{self, Stage};
use larder_protocol::Args;
use std::process::ExitCode;
use std::sync::LazyLock;

#[global_allocator]
static ALLOCATOR: larder_keyspace::Allocator = larder_keyspace::Allocator;

static RULES: LazyLock<Vec<(String, Stage)>> = LazyLock::new(|| {
    let rules = std::env::var("LARDER_PANIC").unwrap_or_default();
    rules.split_terminator(',').map(|rule| parse(rule).unwrap_or_else(|| panic!("no rule: {rule}"))).collect()
});

fn parse(rule: &str) -> Option<(String, Stage)> {
    let (command, name) = rule.split_once(':')?;
    let stages = [Stage::Before, Stage::Edit, Stage::After, Stage::Store, Stage::Ignore];
    Some((command.into(), stages.into_iter().find(|stage| format!("{stage:?}").eq_ignore_ascii_case(name))?))
}

fn stage_of(name: &str, _: Args<'_>) -> Option<Stage> {
    RULES.iter().find(|(command, _)| command == name).map(|(_, stage)| *stage)
}

fn main() -> ExitCode {
    if !RULES.is_empty() {
        injection::set_process_injector(stage_of);
    }
    larder::app::run()
}
