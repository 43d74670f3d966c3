//! `docs/reference/metrics.md`, written from what a node answers at `/metrics`. `UPDATE_DOCS=1 cargo test -p
//! cluster-tests --test metrics` writes it. The files in `docker/` that use metrics know them by their names.

use cluster_tests::process::{Authority, Cluster, leave_out};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

const HEAD: &str = "\
# Metrics

Written from what a node answers at `/metrics` on its HTTP port (`UPDATE_DOCS=1 cargo test --workspace docs`).
The format is Prometheus's. A counter begins at 0 when the node starts; `CONFIG RESETSTAT` sets
many of them back to 0.

| Metric | Kind | Labels | Meaning |
|-|-|-|-|
";

fn file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// A row for each metric.
fn page(metrics: &str) -> String {
    let mut page = String::from(HEAD);
    let mut lines = metrics.lines().peekable();
    while let Some(line) = lines.next() {
        let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) else { continue };
        let kind = lines.next().and_then(|line| line.rsplit_once(' ')).map_or("", |(_, kind)| kind);
        let labelled = [format!("{name}{{"), format!("{name}_bucket{{")];
        let sample = lines.peek().filter(|sample| labelled.iter().any(|start| sample.starts_with(start)));
        let labels = sample.and_then(|sample| sample.split_once('{')).map_or(Vec::new(), |(_, labels)| {
            labels.split('"').step_by(2).filter_map(|part| part.trim_start_matches(',').strip_suffix('=')).collect()
        });
        let _ = writeln!(page, "| `{name}` | {kind} | {} | {} |", labels.join(", "), help.replace('|', "\\|"));
    }
    page
}

#[test]
fn docs_of_metrics_are_fresh() {
    // So that metrics with labels have samples.
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new(directory.path());
    authority.sign("node");
    let flags = [
        authority.flags("node"),
        ["--http-keys=yes", "--maxmemory-databases=1 100mb noeviction"].map(str::to_owned).to_vec(),
    ]
    .concat();
    let cluster = Cluster::start(1, &flags.iter().map(String::as_str).collect::<Vec<_>>());
    let node = &cluster[0];
    let mut client = node.connect().unwrap();
    client.words("SET key value").unwrap();
    client.words("LARDER MIRROR REPORT standby standby:6379 0 0 0 slow").unwrap();
    client.words("NONSENSE").unwrap();
    let page = page(&node.http("/metrics").unwrap().1);
    let path = file("docs/reference/metrics.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(stored == page, "docs/reference/metrics.md is stale: run UPDATE_DOCS=1 cargo test --workspace docs");
}

/// The expressions that Grafana sends, with a time in place of its variable.
fn expressions(dashboard: &str) -> Vec<String> {
    let dashboard: serde_json::Value = serde_json::from_str(dashboard).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    targets.map(|target| target["expr"].as_str().unwrap().replace("$__rate_interval", "1m")).collect()
}

#[test]
fn dashboard_and_alerts_use_metrics_that_exist() {
    let read = |path: &str| std::fs::read_to_string(file(path)).unwrap();
    let (known, alerts) = (read("docs/reference/metrics.md"), read("docker/alerts.yml"));
    let expressions = expressions(&read("docker/grafana-dashboard.json"));
    let text = format!("{alerts}\n{}", expressions.join("\n"));
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| word.starts_with("larder_"));
    let mut count = 0;
    for word in words {
        let name = word.strip_suffix("_bucket").unwrap_or(word);
        assert!(known.contains(&format!("`{name}`")), "{name} is no metric");
        count += 1;
    }
    assert!(count > 30, "{count}");

    // Each as a rule, since that is what promtool checks.
    let mut rules = String::from("groups: [{name: dashboard, rules: [\n");
    for (at, expression) in expressions.iter().enumerate() {
        let _ = writeln!(rules, "{{record: 'a:{at}', expr: {}}},", serde_json::Value::from(expression.as_str()));
    }
    rules += "]}]";
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("dashboard.yml");
    std::fs::write(&path, rules).unwrap();
    match Command::new("promtool").args(["check", "rules"]).args([&file("docker/alerts.yml"), &path]).output() {
        Ok(output) => assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr)),
        Err(error) => leave_out(&format!("promtool: {error}")),
    }
}

#[test]
fn every_alert_holds_when_nodes_get_new_addresses() {
    let (tests, read) = (file("cluster-tests/tests/quick/alerts.yml"), |path| std::fs::read_to_string(path).unwrap());
    let (rules, cases) = (read(file("docker/alerts.yml")), read(tests.clone()));
    for name in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(cases.contains(&format!("\"{name}\"")), "{name} has no test");
    }
    match Command::new("promtool").args(["test", "rules"]).arg(tests).output() {
        Ok(output) => assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr)),
        Err(error) => leave_out(&format!("promtool: {error}")),
    }
}
