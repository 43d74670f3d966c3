//! Tests of [`crate::help`].

use crate::stub_node::StubNode;
use larder_engine::Handler;
use larder_engine::client::PortKind;
use larder_engine::spec::table;

#[test]
fn every_container_lists_what_it_has() {
    let node = StubNode::new();
    let mut session = node.connect(PortKind::Client);
    let containers = table::all().filter(|spec| matches!(spec.handler, Handler::Container(_)));
    for container in containers {
        let help = node.run(&mut session, &format!("{} HELP", container.name));
        for sub in table::subcommands(container).filter(|sub| !sub.name.is_empty()) {
            let line = format!("+{} {}", container.name, sub.name).to_ascii_uppercase();
            assert!(help.contains(line.trim_end()) && help.contains(sub.summary), "{line} in {help}");
        }
    }
    assert!(
        node.run(&mut session, "MEMORY HELP")
            .contains("+MEMORY USAGE key [SAMPLES count]\r\n+    Get the memory usage")
    );
}
