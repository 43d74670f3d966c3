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
        ("FT.ALIASADD x b", "-Unknown index name: no such index 'b' (Unknown Index name: not found)|"),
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
        ("FT.ALTER a SCHEMA ADD t NUMERIC", "-ERR Duplicate field in schema - t|"),
        ("FT.ALTER a SCHEMA ADD sortable TAG n TAG", "-ERR Invalid field type for field `TAG`: 'N'|"),
        ("FT.ALTER a SCHEMA DROP t", "-ERR Bad arguments for FT.ALTER: expected SCHEMA ADD after the index|"),
        ("FT.ALTER a SKIPINITIALSCAN SCHEMA ADD n TAG", "-ERR SKIPINITIALSCAN is not supported in FT.ALTER|"),
        ("FT.ALTER a SCHEMA ADD n NUMERIC", "+OK|"),
        ("FT.ALTER a SCHEMA ADD n TAG", "-ERR Duplicate field in schema - n|"),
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
