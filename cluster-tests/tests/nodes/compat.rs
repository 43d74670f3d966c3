//! Stock clients with their default settings. Each is a small script in `compat/` that prints OK.
//!
//! Python packages are installed in `target/compat/venv`, npm packages in `target/compat/node`. If a tool or its
//! registry is not available, the test says so and passes; with `LARDER_COMPAT=required`, as in `.ci/run`, it fails.
//! Packages come from the lock files that `compat/lock` writes.

mod go;
mod migration;
mod oldest;
mod package_django;
mod package_node;
mod queues;
mod redis_rs;
mod search;
mod sentinel;

use cluster_tests::process::{
    Authority, Cluster, NodeSite, Ports, RedisServer, Value, free_ports, leave_out, wait_until,
};
use redis::{ClientTlsConfig, TlsCertificates};
use std::fmt::Write;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

/// The longest run of one script.
const SCRIPT_LIMIT: Duration = Duration::from_secs(60);

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/compat");

/// The programs that run the scripts; an error says why one is not available.
struct Tools {
    shell: Result<(), String>,
    python: Result<PathBuf, String>,
    /// The directory of the npm packages.
    node: Result<PathBuf, String>,
    node_program: PathBuf,
    php: Result<(), String>,
    ruby: Result<(), String>,
}

impl Tools {
    /// The command that runs a script.
    fn command(&self, script: &str, args: &[&str]) -> Result<Command, &String> {
        let in_scripts = |program: &Path| {
            let mut command = Command::new(program);
            command.arg(Path::new(SCRIPTS).join(script)).args(args);
            command
        };
        match script.rsplit_once('.').map(|(_, extension)| extension) {
            Some("py") => self.python.as_ref().map(|python| in_scripts(python)),
            Some("mjs") => self.node.as_ref().map(|directory| {
                let mut command = Command::new(&self.node_program);
                command.arg(script).args(args).current_dir(directory);
                command
            }),
            Some("php") => self.php.as_ref().map(|()| in_scripts(Path::new("php"))),
            Some("rb") => self.ruby.as_ref().map(|()| in_scripts(Path::new("ruby"))),
            _ => self.shell.as_ref().map(|()| in_scripts(Path::new("/bin/sh"))),
        }
    }

    /// Runs scripts with the same arguments, each within `limit`, and fails the test if one fails.
    fn assert_scripts_pass(&self, limit: Duration, scripts: &[&str], args: &[&str]) {
        let mut failed = String::new();
        let mut missing = String::new();
        for script in scripts {
            match self.command(script, args).map(|mut command| output_of(&mut command, limit)) {
                Ok(Ok(())) => {}
                Ok(Err(output)) => write!(failed, "\n--- {script}\n{output}\n").expect("a String"),
                Err(reason) => write!(missing, "\n--- {script}: not tried: {reason}\n").expect("a String"),
            }
        }
        conclude(&failed, &missing);
    }
}

fn packages_directory() -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("a target directory").join("compat");
    fs::create_dir_all(&target).expect("target/compat");
    target
}

static TOOLS: LazyLock<Tools> = LazyLock::new(|| {
    let target = packages_directory();
    Tools {
        shell: run(Command::new("redis-cli").arg("--version")),
        python: python_with_package(Path::new("python3"), &target.join("venv"), "requirements.txt"),
        node: node(&target.join("node"), Path::new(SCRIPTS)),
        node_program: "node".into(),
        php: run(Command::new("php").args(["--ri", "memcached"])),
        ruby: run(Command::new("ruby").args(["-rdalli", "-e", ""])),
    }
});

/// Installs the packages of a lock file, and `client/python` with the build backend among them.
fn python_with_package(interpreter: &Path, venv: &Path, lock: &str) -> Result<PathBuf, String> {
    python(interpreter, venv, &["--no-deps", "-r", lock])?;
    // Without an index, pip fails if the locked versions are not among those that the package declares.
    python(interpreter, venv, &["--no-index", "--no-build-isolation", "../../client/python[django]"])
}

fn python(interpreter: &Path, venv: &Path, packages: &[&str]) -> Result<PathBuf, String> {
    let python = venv.join("bin/python");
    if !python.exists() {
        run(Command::new(interpreter).args(["-m", "venv"]).arg(venv))?;
    }
    let install = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check"];
    run(Command::new(&python).args(install).args(packages).current_dir(SCRIPTS))?;
    Ok(python)
}

/// Installs the npm packages that are locked in the directory `manifests`.
fn install_npm(directory: &Path, manifests: &Path) -> Result<(), String> {
    run(Command::new("node").arg("--version"))?;
    fs::create_dir_all(directory).map_err(|error| error.to_string())?;
    let mut wanted = Vec::new();
    for name in ["package.json", "package-lock.json"] {
        let content = fs::read(manifests.join(name)).map_err(|error| error.to_string())?;
        fs::write(directory.join(name), &content).map_err(|error| error.to_string())?;
        wanted.extend(content);
    }
    let installed = directory.join("installed");
    if fs::read(&installed).ok().as_ref() != Some(&wanted) {
        run(Command::new("npm").args(["ci", "--no-audit", "--no-fund", "--loglevel=error"]).current_dir(directory))?;
        fs::write(installed, wanted).map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Node.js looks for modules beside the script, so the scripts are copied to the installed packages.
fn node(directory: &Path, manifests: &Path) -> Result<PathBuf, String> {
    install_npm(directory, manifests)?;
    let scripts = [
        "documents_node.mjs",
        "ioredis.mjs",
        "memcached_node.mjs",
        "node_redis.mjs",
        "package_node.mjs",
        "search_node.mjs",
        "sentinel_node.mjs",
        "upstash_node.mjs",
    ];
    for script in scripts {
        fs::copy(Path::new(SCRIPTS).join(script), directory.join(script)).map_err(|error| error.to_string())?;
    }
    // npm links to a local package, so the scripts see its current sources.
    let link = ["install", "--no-audit", "--no-fund", "--silent", "--no-save", "--install-links=false"];
    run(Command::new("npm").args(link).arg(Path::new(SCRIPTS).join("../../client/node")).current_dir(directory))?;
    Ok(directory.to_owned())
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("{command:?}: {error}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{command:?}: {}\n{}\n{}", output.status, text(&output.stdout), text(&output.stderr)))
}

/// The scripts, and the protocols with which each runs. ioredis 6 chooses its protocol by itself.
const RUNS: [(&str, &[&str]); 4] = [
    ("redis_cli.sh", &["default", "3"]),
    ("redis_py.py", &["default", "2", "3"]),
    ("ioredis.mjs", &["default"]),
    ("node_redis.mjs", &["default", "2", "3"]),
];

/// Runs every script in `mode` against `port`; adds what failed, and what could not be tried, to the texts.
fn run_all(mode: &str, port: u16, failed: &mut String, missing: &mut String) {
    run_secure(mode, port, None, failed, missing);
    if mode == "plain" {
        run_script("hiredis_parser.py", &[&port.to_string()], None, failed, missing);
    }
}

/// The same with the certificates in a directory, over TLS.
fn run_secure(mode: &str, port: u16, tls: Option<&Path>, failed: &mut String, missing: &mut String) {
    for (script, protocols) in RUNS {
        for protocol in protocols {
            run_script(script, &[mode, protocol, &port.to_string()], tls, failed, missing);
        }
    }
}

fn run_script(script: &str, args: &[&str], tls: Option<&Path>, failed: &mut String, missing: &mut String) {
    run_script_within(SCRIPT_LIMIT, script, args, tls, failed, missing);
}

fn run_script_within(
    limit: Duration,
    script: &str,
    args: &[&str],
    tls: Option<&Path>,
    failed: &mut String,
    missing: &mut String,
) {
    let name = format!("{script} {}", args.join(" "));
    match TOOLS.command(script, args) {
        Ok(mut command) => match output_of(command.envs(tls.map(|directory| ("COMPAT_TLS", directory))), limit) {
            Ok(()) => eprintln!("{name}: OK"),
            Err(output) => write!(failed, "\n--- {name}\n{output}\n").expect("a String"),
        },
        Err(reason) => write!(missing, "\n--- {name}: not tried: {reason}\n").expect("a String"),
    }
}

/// Runs a script. It has succeeded if its last line is `OK`; the error is its output.
fn output_of(command: &mut Command, limit: Duration) -> Result<(), String> {
    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    let path = directory.path().join("output");
    let file = || File::options().create(true).append(true).open(&path).map_err(|error| error.to_string());
    command.stdin(Stdio::null()).stdout(file()?).stderr(file()?);
    let mut child = command.spawn().map_err(|error| error.to_string())?;
    let start = std::time::Instant::now();
    let (ended, _) = wait_until("the script ends", limit * 2, || match child.try_wait() {
        Ok(Some(status)) => Ok(Some(status)),
        Ok(None) if start.elapsed() > limit => {
            let _ = child.kill();
            let _ = child.wait();
            Ok(None)
        }
        Ok(None) => Err("it runs".to_owned()),
        Err(error) => Err(error.to_string()),
    });
    let output = fs::read_to_string(&path).unwrap_or_default();
    match ended {
        Some(status) if status.success() && output.lines().last() == Some("OK") => Ok(()),
        Some(status) => Err(format!("{output}{status}")),
        None => Err(format!("{output}did not end within {limit:?}")),
    }
}

fn conclude(failed: &str, missing: &str) {
    assert!(failed.is_empty(), "{failed}");
    if !missing.is_empty() {
        leave_out(missing);
    }
}

#[test]
fn redis_rs_works_with_three_nodes() {
    let cluster = Cluster::start(3, &[]);
    for node in 0..cluster.len() {
        let ports = cluster[node].ports();
        redis_rs::plain(ports.client, None).expect("redis-rs");
        redis_rs::cluster(ports.cluster, None).expect("redis-rs, seeded with a cluster port");
    }
}

/// The scripts also pass with Redis itself, so they ask for nothing that it does not do.
#[test]
fn the_scripts_are_right_about_redis_server() {
    let (mut failed, mut missing) = (String::new(), String::new());
    for mode in ["plain", "cluster"] {
        match RedisServer::start(mode == "cluster") {
            Ok(redis) => run_all(mode, redis.address().port(), &mut failed, &mut missing),
            Err(error) => write!(missing, "redis-server cannot be started: {error}").expect("a String"),
        }
    }
    conclude(&failed, &missing);
}

#[test]
fn stock_clients_work_with_one_node() {
    let cluster = Cluster::start(1, &[]);
    let (mut failed, mut missing) = (String::new(), String::new());
    for (mode, port) in [("plain", cluster[0].ports().client), ("cluster", cluster[0].ports().cluster)] {
        run_all(mode, port, &mut failed, &mut missing);
    }
    conclude(&failed, &missing);
}

#[test]
fn stock_clients_work_with_three_nodes() {
    let place = |port| NodeSite { replica_port: Some(port), ..NodeSite::default() };
    let cluster = Cluster::start_at(free_ports(3).into_iter().map(place).collect(), &[]);
    let (mut failed, mut missing) = (String::new(), String::new());
    for node in 0..cluster.len() {
        run_all("plain", cluster[node].ports().client, &mut failed, &mut missing);
    }
    run_all("cluster", cluster[1].ports().cluster, &mut failed, &mut missing);
    conclude(&failed, &missing);
}

/// The packages in `client/python` and `client/node`. The scripts mainly use the first port, which is a follower's.
fn check_cache_packages(tools: &Tools) {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.foremost_leader();
    let ports = [1, 2, 3].map(|step| cluster[(leader + step) % 3].ports().client.to_string());
    let scripts = ["package_python.py", "package_node.mjs"];
    tools.assert_scripts_pass(SCRIPT_LIMIT * 4, &scripts, &ports.each_ref().map(String::as_str));
}

#[test]
fn the_cache_packages_work_with_three_nodes() {
    check_cache_packages(&TOOLS);
}

/// Upstash's clients and rate limiters, at the HTTP port of a follower.
#[test]
fn upstash_clients_work_with_three_nodes() {
    let cluster = Cluster::start(3, &["--http-rest=yes"]);
    let follower = &cluster[(cluster.foremost_leader() + 1) % 3];
    let reply = follower.connect().and_then(|mut client| client.words("ACL SETUSER app on >sesame ~* &* +@all"));
    assert_eq!(reply.expect("a node").text(), "OK");
    let url = format!("http://{}:{}", follower.address().ip(), follower.ports().http);
    let (mut failed, mut missing) = (String::new(), String::new());
    for script in ["upstash_node.mjs", "upstash_python.py"] {
        run_script(script, &[&url, "app:sesame"], None, &mut failed, &mut missing);
    }
    conclude(&failed, &missing);
}

#[test]
fn memcached_json_and_bloom_clients_work_with_five_nodes_of_which_one_is_killed() {
    let (ports, port) = (Some(Ports::pick()), free_ports(1)[0]);
    let sites = (1..=5).map(|last| NodeSite { host: [127, 0, 0, last].into(), ports, ..NodeSite::default() });
    let mut cluster = Cluster::start_at(sites.collect(), &["--memcached-port", &port.to_string()]);
    let mut observer = cluster[0].connect().expect("a node");
    assert_eq!(observer.words("ACL SETUSER app on >sesame ~* +@all").expect("a node").text(), "OK");
    cluster[4].kill();
    // These clients do not retry, and have short timeouts.
    wait_until("every partition has a leader", SCRIPT_LIMIT, || match observer.words("FLUSHALL") {
        Ok(Value::Error(error)) => Err(error),
        reply => reply.map_err(|error| error.to_string()),
    });
    let (mut failed, mut missing) = (String::new(), String::new());
    let addresses = [1, 2, 3, 4].map(|last| format!("127.0.0.{last}:{port}"));
    for script in ["memcached_python.py", "memcached_meta.py", "memcached_node.mjs", "memcached.php", "memcached.rb"] {
        run_script(script, &addresses.each_ref().map(String::as_str), None, &mut failed, &mut missing);
    }
    run_script("documents_python.py", &[&cluster[1].address().to_string()], None, &mut failed, &mut missing);
    run_script("documents_node.mjs", &[&cluster[1].address().to_string()], None, &mut failed, &mut missing);
    conclude(&failed, &missing);
}

/// Clients that know one node and ask for a shutdown notice move to another node in time. No command is lost.
#[test]
fn stock_clients_leave_a_node_before_it_stops() {
    // redis-py knows the node that it goes to by the host alone.
    let ports = Some(Ports::pick());
    let places = (1..=3).map(|last| NodeSite { host: [127, 0, 0, last].into(), ports, ..NodeSite::default() });
    let mut cluster = Cluster::start_at(places.collect(), &["--client-maint-notifications", "yes"]);
    let port = cluster[0].ports().client.to_string();
    let (mut failed, mut missing) = (String::new(), String::new());
    std::thread::scope(|scope| {
        let script = scope.spawn(|| run_script("redis_py_moves.py", &[&port], None, &mut failed, &mut missing));
        let mut observer = cluster[2].connect().expect("a node");
        let mut progress = || {
            let mut count = |wanted: i64| match observer.words("INCRBY redis-py 0").map(|count| count.integer()) {
                // A script that has ended has failed, or could not be tried.
                Ok(count) if count >= wanted || script.is_finished() => Ok(count),
                count => Err(format!("{count:?}")),
            };
            let (before, _) = wait_until("the client works", SCRIPT_LIMIT, || count(1));
            wait_until("the client goes on", SCRIPT_LIMIT, || count(before + 500));
        };
        for node in [0, 1] {
            progress();
            cluster[node].stop(SCRIPT_LIMIT);
            cluster[node].start_again();
            cluster.wait_ready();
        }
        progress();
        cluster[2].connect().and_then(|mut client| client.words("SET done 1")).expect("a node");
    });
    conclude(&failed, &missing);
}

/// Clients show certificates, and find all nodes at addresses that speak TLS.
#[test]
fn stock_clients_work_over_tls() {
    let directory = tempfile::tempdir().expect("a directory");
    let authority = Authority::new(directory.path());
    authority.sign("node");
    authority.sign("client");
    let (mut failed, mut missing) = (String::new(), String::new());
    // The scripts also pass against redis-server.
    let port = free_ports(1)[0];
    let flags = [authority.flags("node"), vec!["--tls-port".to_owned(), port.to_string()]].concat();
    match RedisServer::start_with(false, &flags) {
        Ok(_redis) => run_secure("plain", port, Some(directory.path()), &mut failed, &mut missing),
        Err(error) => write!(missing, "redis-server cannot be started: {error}").expect("a String"),
    }
    let flags = [authority.flags("node"), ["--tls-cluster", "yes"].map(str::to_owned).to_vec()].concat();
    let cluster = Cluster::start(3, &flags.iter().map(String::as_str).collect::<Vec<_>>());
    let read = |file: &str| fs::read(directory.path().join(file)).expect("a file");
    let client_tls = ClientTlsConfig { client_cert: read("client.pem"), client_key: read("client.key") };
    let tls = TlsCertificates { client_tls: Some(client_tls), root_cert: Some(read("ca.pem")) };
    #[expect(deprecated, reason = "as in the server")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    for node in 0..cluster.len() {
        let ports = cluster[node].ports();
        run_secure("plain", ports.client, Some(directory.path()), &mut failed, &mut missing);
        redis_rs::plain(ports.client, Some(&tls)).expect("redis-rs");
        redis_rs::cluster(ports.cluster, Some(&tls)).expect("redis-rs, as a client of a cluster");
    }
    run_secure("cluster", cluster[1].ports().cluster, Some(directory.path()), &mut failed, &mut missing);
    conclude(&failed, &missing);
}
