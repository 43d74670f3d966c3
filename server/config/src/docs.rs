//! Generates `docs/reference/configuration.md` from the settings table: `UPDATE_DOCS=1 cargo test --workspace docs`.

use super::setting::{Change, Kind, Setting};
use super::table::SETTINGS;
use std::fmt::Write;
use std::path::Path;

const HEAD: &str = "\
# Configuration

Generated from the settings table (`UPDATE_DOCS=1 cargo test --workspace docs`).

A setting has the same name everywhere: as a flag (`larder serve --maxmemory 2gb`), in the file (`larder serve node.toml`, with
`maxmemory = \"2gb\"`), and in `CONFIG GET` and `CONFIG SET`. Flags win over the file, the file over the
default. `CONFIG REWRITE` writes the values in force to the file of the node that is asked, and keeps the comments.

The file may also be a `redis.conf`, as it is (`larder serve /etc/redis/redis.conf`). The log names its settings that have no
effect here. A setting that would promise what Larder does not do, such as `replicaof 10.0.0.1 6379`, aborts startup with the reason.

The flag `--persist none|snapshot|log` is short for values of `save` and `appendonly`: see [Persistence](../operating/persistence.md).

Numbers of bytes take Redis's units: `100mb`, `2gb`, `64k`. The file and CONFIG also accept Redis's other names, such as
`hash-max-ziplist-entries`, `dir` (`data-dir`) and `shutdown-timeout` (`shutdown-grace`).

`CONFIG GET dbfilename` answers `items.saved`, the name of the node's checkpoint. It fails at a node whose checkpoint has
[only a part of the keys](../operating/backup-restore.md#redis-backup-tools). A file with the configured name is
[loaded at the first start](../migrating/import.md#starting-in-rediss-directory).

## Scope

Settings about a machine (addresses, files, `maxmemory`, `maxclients`, logging) belong to a *node*: `CONFIG SET` changes the node that is
asked, until it restarts. Every setting that changes what clients see belongs to the *cluster*. The metadata group keeps one value for it,
also over restarts. `replicas` and `partitions` are read only by the node that founds a cluster.

| What happens | Effect on a cluster-wide setting |
|-|-|
| `CONFIG SET`, at any node | It is in force at all nodes when the reply comes. A node that does not answer within a second applies it later. Without a majority of the metadata group, the reply is an error |
| A node restarts with the same file and flags | None |
| A node restarts with another value than at its last start | As `CONFIG SET`. So editing the files and restarting node by node works. But a value that the cluster has replaced since that start does not come back, and a `CONFIG SET` wins over an edit that the running node had already seen |
| A node starts with another [`config-revision`](../operating/credentials.md#rolling-back) than the cluster has | If it is higher, all its values act as `CONFIG SET`. If it is lower, its edits have no effect |
| A node restarts without the line or flag | The setting returns to its default if the cluster has the deleted value and no other node is configured with it |
| A node starts for the first time | Its value counts only if the setting never had one |

`larder status` names the nodes whose file or flags disagree with the cluster, and nodes with different `maxmemory`.

## Settings

";

const ENVIRONMENT: &str = "
## Environment

| Variable | Meaning |
|-|-|
| `LARDER_CLUSTER_SECRET` | the shared secret that authenticates nodes to each other, as in `cluster-secret-file` |
| `LARDER_CLUSTER_SECRET_BEFORE` | the previous cluster secret, during rotation, as in `cluster-secret-before-file` |
| `LARDER_PASSWORD` | the password that `larder status` and the other operator commands use, so that it is not in the process list |
| `REDISCLI_AUTH` | the same, if `LARDER_PASSWORD` is not set |
| `LARDER_USER` | the user that they log in as, if it is not `default` |
";

fn page() -> String {
    let mut page = String::from(HEAD);
    page.push_str("| Setting | Values | Default | CONFIG SET | Scope | Meaning |\n|-|-|-|-|-|-|\n");
    for setting in SETTINGS.iter().filter(|setting| setting.placeholder.is_some()) {
        let _ = writeln!(
            page,
            "| `{}` | {} | {} | {} | {} | {} |",
            setting.name,
            values(setting),
            default(setting),
            match setting.change {
                Change::Runtime | Change::Shared => "yes",
                _ => "no",
            },
            if setting.change.is_cluster_wide() { "cluster" } else { "node" },
            escape(setting.doc),
        );
    }
    let redis =
        |change: fn(Change) -> bool| SETTINGS.iter().filter(move |s| s.placeholder.is_none() && change(s.change));
    page.push_str(
        "\n## Settings of Redis\n\nStart scripts and tools may set these. Their values are checked and kept, and have no \
         effect:\n\n",
    );
    let names: Vec<String> =
        SETTINGS.iter().filter(|one| one.has_no_effect()).map(|one| format!("`{}`", one.name)).collect();
    let _ = writeln!(page, "{}.", names.join(", "));
    page.push_str("\nThese have one value, because another one would promise something that Larder does not do:\n\n");
    page.push_str("| Setting | Value | Reason |\n|-|-|-|\n");
    for setting in redis(|change| change == Change::Fact) {
        let _ = writeln!(page, "| `{}` | {} | {} |", setting.name, default(setting), escape(setting.doc));
    }
    page.push_str(ENVIRONMENT);
    page
}

fn escape(text: &str) -> String {
    text.replace('|', "\\|")
}

fn default(setting: &Setting) -> String {
    if setting.default.is_empty() { String::new() } else { format!("`{}`", setting.default) }
}

fn values(setting: &Setting) -> String {
    let unit = match setting.placeholder {
        Some(unit @ ("SECONDS" | "MINUTES")) => format!(" {}", unit.to_lowercase()),
        _ => String::new(),
    };
    match setting.kind {
        Kind::Bytes(..) => "bytes".into(),
        Kind::BytesOrPercent | Kind::BytesOrShare => "bytes, or `N%`".into(),
        Kind::Mode => "octal, 0 to 777".into(),
        Kind::BytesOrNever => "bytes, or -1".into(),
        Kind::Integer(least, most) | Kind::Capped(least, most, ..) => match most {
            1_000_000_000.. => format!("{least} or more{unit}"),
            _ => format!("{least} to {most}{unit}"),
        },
        Kind::YesNo => "`yes`, `no`".into(),
        Kind::OneOf(words) => words.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", "),
        Kind::StopOptions => "`default`, or some of `save`, `nosave`, `now`, `force`".into(),
        Kind::Text => "text".into(),
        Kind::Words | Kind::KeyPatterns => "list".into(),
        Kind::Port => "port; 0: any".into(),
        Kind::HostPort => "HOST:PORT".into(),
        Kind::OutputLimits => "CLASS HARD SOFT SECONDS, repeated".into(),
        Kind::KeyEvents => "letters".into(),
        Kind::Networks => "addresses or networks".into(),
        Kind::DatabaseLimits => "DATABASE BYTES POLICY, repeated".into(),
        Kind::SavePoints => "pairs of seconds and changes".into(),
    }
}

#[test]
fn the_page_of_settings_is_fresh() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    let page = page();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &page).expect("docs/reference/configuration.md is written");
    }
    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(stored == page, "docs/reference/configuration.md is stale: run UPDATE_DOCS=1 cargo test --workspace docs");
}
