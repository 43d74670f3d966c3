//! A minimal executor of commands: lookup by name, a check of the arity, and one keyspace.

use larder_base::clock;
use larder_base::ids::DatabaseNo;
use larder_base::limits::DATABASES_DEFAULT;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_commands::generic;
use larder_config::Settings;
use larder_engine::exec::number;
use larder_engine::scripts::Scripts;
use larder_engine::spec::{CommandSpec, DataFn, table};
use larder_engine::{Context, Handler};
use larder_keyspace::collections::limits::Limits;
use larder_keyspace::{HashSeed, Keyspace, KeyspaceShape};
use larder_protocol::{Args, ProtocolVersion, ReplyBuffer};

/// One keyspace, which uses the wall clock.
pub struct Local {
    keyspace: Keyspace,
    version: ProtocolVersion,
    seed: u64,
    database: DatabaseNo,
    scripts: Scripts,
}

impl Local {
    pub fn new(version: ProtocolVersion) -> Self {
        // With RESP3, the keys are those of several partitions that were merged.
        let map_epoch = PartitionMapEpoch::default().towards(version == ProtocolVersion::Resp3);
        let keyspace = Keyspace::of_shape(HashSeed([7; 16]), KeyspaceShape::of(map_epoch, true, 12));
        Self { keyspace, version, seed: 0, database: DatabaseNo::FIRST, scripts: Scripts::default() }
    }

    /// Merges the partitions, as scripts require.
    pub fn join_keys(&mut self) {
        let map_epoch = PartitionMapEpoch::default().towards(true);
        self.keyspace = Keyspace::of_shape(HashSeed([7; 16]), KeyspaceShape::of(map_epoch, true, 12));
    }

    /// Sets the sizes up to which collections have the small encoding.
    pub fn set_thresholds(&mut self, pairs: &[(&str, &str)]) {
        let settings = Settings::default();
        let pairs: Vec<_> = pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        settings.set(&pairs).expect("settings");
        self.keyspace.set_limits(Limits::of(|name| settings.find(name)));
    }

    /// Runs a command and returns the reply.
    pub fn call(&mut self, command: &[Vec<u8>]) -> Vec<u8> {
        let mut reply = ReplyBuffer::new(self.version);
        if let [name, database] = command
            && name == b"SELECT"
        {
            match number::database(database, DATABASES_DEFAULT) {
                Ok(database) => {
                    self.database = database;
                    reply.ok();
                }
                Err(error) => reply.error(&error.to_string()),
            }
            return reply.as_slice().to_vec();
        }
        match resolve(command) {
            Ok(handler) => {
                let buffer = command.concat();
                let mut end = 0;
                let ranges: Vec<(u32, u32)> = command
                    .iter()
                    .map(|word| {
                        let start = end;
                        end += word.len() as u32;
                        (start, end)
                    })
                    .collect();
                self.seed += 1;
                let now = clock::unix_ms();
                let touch = Some(clock::tick_of(now));
                let seed = self.seed;
                let keyspace = &mut self.keyspace;
                keyspace.select(self.database);
                let scripts = Some(&self.scripts);
                let mut context = Context { touch, seed, scripts, ..Context::new(keyspace, now) };
                if let Err(error) = handler(&mut context, Args::new(&buffer, &ranges), &mut reply) {
                    assert!(reply.is_empty(), "an error after a part of a reply: {error}");
                    reply.error(&error.to_string());
                }
            }
            Err(text) => reply.error(&text),
        }
        reply.as_slice().to_vec()
    }
}

/// The handler of a command, or the error with which the dispatcher would reply.
fn resolve(command: &[Vec<u8>]) -> Result<DataFn, String> {
    let lower = |at: usize| command.get(at).map(|word| String::from_utf8_lossy(word).to_ascii_lowercase());
    let name = lower(0).unwrap_or_default();
    let (spec, full_name) = if name == "memory" {
        (&generic::MEMORY_USAGE, "memory|usage".to_string())
    } else {
        let spec = table::all().find(|spec| spec.name == name).ok_or("ERR unknown command")?;
        match (&spec.handler, lower(1)) {
            (Handler::Container(subcommands), Some(subcommand)) => {
                let found: Option<&&'static CommandSpec> = subcommands.iter().find(|spec| spec.name == subcommand);
                let Some(found) = found else {
                    let word = String::from_utf8_lossy(&command[1]);
                    return Err(format!("ERR unknown subcommand '{word}'. Try {} HELP.", name.to_ascii_uppercase()));
                };
                (*found, format!("{name}|{subcommand}"))
            }
            _ => (spec, name),
        }
    };
    if !spec.arity.allows(command.len()) {
        return Err(format!("ERR wrong number of arguments for '{full_name}' command"));
    }
    match spec.handler {
        Handler::Read(run) | Handler::Write(run) | Handler::Scan(run, _) => Ok(run),
        Handler::ReadFanout(run, _) | Handler::WriteFanout(run, _) => Ok(run),
        Handler::ReadAll(run, _) | Handler::WriteAll(run, _) => Ok(run),
        Handler::Container(_) | Handler::Connection(_) | Handler::Control(_) => Err("ERR not a data command".into()),
    }
}
