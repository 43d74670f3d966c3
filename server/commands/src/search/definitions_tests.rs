use crate::stub_node::StubNode;
use larder_base::feature_level::FeatureLevel;
use larder_engine::client::PortKind;

#[test]
fn indexes_and_aliases_share_the_names_of_a_database() {
    let node = StubNode::new();
    let mut session = node.connect(PortKind::Client);
    for (line, reply) in [
        ("FT.CREATE a SCHEMA t TAG", "+OK|"),
        ("FT.CREATE a SCHEMA n NUMERIC", "-Index already exists|"),
        ("FT.CREATE  SCHEMA t TAG", "-ERR the name of an index or alias must have 1 to 1024 bytes|"),
        ("FT.ALIASADD x b", "-Unknown index name: no such index 'b'|"),
        ("FT.ALIASADD x a", "+OK|"),
        ("FT.ALIASADD x a", "-Alias already exists|"),
        ("FT.CREATE x SCHEMA t TAG", "-Index already exists|"),
        ("FT.ALIASUPDATE a a", "-Alias conflicts with the name of an index|"),
        ("FT.ALIASDEL a", "-Alias does not exist|"),
        ("FT._LIST", "*1|$1|a|"),
        ("SELECT 1", "+OK|"),
        ("LARDER INDEXES", "*1|*4|:0|$1|a|*3|$6|SCHEMA|$1|t|$3|TAG|*1|$1|x|"),
        ("FT._LIST", "*0|"),
        ("FT.ALIASDEL x", "-Alias does not exist|"),
        ("FT.CREATE a SCHEMA t TAG", "+OK|"),
        ("SELECT 0", "+OK|"),
        ("FT.ALIASDEL x", "+OK|"),
        ("FT.CREATE x SCHEMA t TAG", "+OK|"),
    ] {
        assert_eq!(node.run(&mut session, line).replace("\r\n", "|"), reply, "{line}");
    }
}

#[test]
fn the_module_is_listed_once_its_commands_work() {
    let node = StubNode::new();
    let mut session = node.connect(PortKind::Client);
    assert!(node.run(&mut session, "MODULE LIST").contains("search"));
    *node.level.lock() = FeatureLevel::THIRD;
    assert!(!node.run(&mut session, "MODULE LIST").contains("search"));
}
