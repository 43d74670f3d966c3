//! A test bench for command handlers: one keyspace, one instant, replies as text.

use bytes::{Bytes, BytesMut};
use larder_base::clock::{UnixMs, tick_of};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::DatabaseNo;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_engine::Context;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::exec::events::KeyEvent;
use larder_engine::exec::keyspace_ref::KeyspaceRef;
use larder_engine::exec::run::run_one;
use larder_engine::scripts::Scripts;
use larder_engine::spec::{CommandSpec, DataFn, table};
use larder_keyspace::{HashSeed, Keyspace, SharedLookups};
use larder_protocol::{Args, ProtocolVersion, ReplyBuffer};

/// One keyspace and the instant of the next command.
pub struct Bench {
    pub keyspace: Keyspace,
    pub now: UnixMs,
    pub version: ProtocolVersion,
    pub database: DatabaseNo,
    scripts: Option<Scripts>,
    level: FeatureLevel,
}

impl Default for Bench {
    fn default() -> Self {
        Self::new()
    }
}

impl Bench {
    pub fn new() -> Self {
        let keyspace = Keyspace::new(HashSeed::default());
        Self {
            keyspace,
            now: 1_700_000_000_000,
            version: ProtocolVersion::Resp2,
            database: DatabaseNo::FIRST,
            scripts: None,
            level: FeatureLevel::NEWEST,
        }
    }

    /// A bench in a cluster that is being upgraded.
    pub fn at_level(level: FeatureLevel) -> Self {
        Self { level, ..Self::new() }
    }

    /// A bench on which scripts may run.
    pub fn with_scripts() -> Self {
        Self { scripts: Some(Scripts::default()), ..Self::new() }
    }

    pub fn context(&mut self) -> Context<'_> {
        let touch = Some(tick_of(self.now));
        self.keyspace.select(self.database);
        Context {
            touch,
            seed: 7,
            level: self.level,
            scripts: self.scripts.as_ref(),
            ..Context::new(&mut self.keyspace, self.now)
        }
    }

    /// Runs a handler on arguments of any bytes and returns its reply unchanged. One that shares the lock has to give
    /// the same reply under either kind.
    pub fn raw(&mut self, spec: &CommandSpec, words: &[&[u8]]) -> Vec<u8> {
        assert!(spec.arity.allows(words.len()), "arity of {}", spec.name);
        let buffer = words.concat();
        let mut end = 0;
        let ranges: Vec<(u32, u32)> = words
            .iter()
            .map(|word| {
                let start = end;
                end += word.len() as u32;
                (start, end)
            })
            .collect();
        let (handler, version) = (data_fn(spec).expect("a data command"), self.version);
        let run = |mut context: Context<'_>| {
            let mut reply = ReplyBuffer::new(version);
            if let Err(error) = handler(&mut context, Args::new(&buffer, &ranges), &mut reply) {
                reply.truncate(0);
                reply.error(&error.to_string());
            }
            reply.as_slice().to_vec()
        };
        let mut lookups = SharedLookups::default();
        let shared = spec.shares_lock().then(|| {
            let Context { now, touch, seed, level, .. } = self.context();
            run(Context { touch, seed, level, ..Context::on(KeyspaceRef::Shared(&self.keyspace, &mut lookups), now) })
        });
        let reply = run(self.context());
        assert!(lookups.needs_exclusive || shared.is_none_or(|shared| shared == reply), "{} differs", spec.name);
        reply
    }
}

impl Bench {
    /// Runs a handler on words that are separated by spaces and shows its reply, CRLF as `|`.
    pub fn call(&mut self, spec: &CommandSpec, line: &str) -> String {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        self.call_args(spec, &words)
    }

    /// Runs a handler on arguments of any bytes and shows its reply, CRLF as `|`.
    pub fn call_args(&mut self, spec: &CommandSpec, words: &[&[u8]]) -> String {
        String::from_utf8_lossy(&self.raw(spec, words)).replace("\r\n", "|")
    }

    /// Runs a line whose first word is the name of a top-level data command.
    pub fn run(&mut self, line: &str) -> String {
        let name = line.split(' ').next().unwrap_or_default().to_ascii_lowercase();
        let spec = table::all().find(|spec| spec.name == name).expect("a known command");
        self.call(spec, line)
    }

    /// The keyspace notifications of a line: `set k, expire k`.
    pub fn events(&mut self, line: &str) -> String {
        self.shown_events(line, |event| &event.key)
    }

    /// The same with the fields in place of the key: `hset 1:a,1:b, hexpire 1:a,1:b`.
    pub fn field_events(&mut self, line: &str) -> String {
        larder_keyspace::changes::enable_fields();
        self.shown_events(line, |event| &event.fields)
    }

    fn shown_events(&mut self, line: &str, detail: fn(&KeyEvent) -> &[u8]) -> String {
        let words: Vec<&str> = line.split(' ').collect();
        let spec = table::all().find(|spec| spec.name.eq_ignore_ascii_case(words[0])).expect("a known command");
        let (mut buffer, mut ranges) = (Vec::new(), Vec::new());
        for word in words {
            ranges.push((buffer.len() as u32, (buffer.len() + word.len()) as u32));
            buffer.extend_from_slice(word.as_bytes());
        }
        let mut events = Vec::new();
        let context = Context { events: Some(&mut events), ..self.context() };
        let run = spec.handler.data().expect("a data command");
        run_one(spec, run, context, Args::new(&buffer, &ranges), &mut ReplyBuffer::default(), REPLY_BYTES_MAX);
        let shown = events
            .iter()
            .filter(|event| !event.name.is_empty())
            .map(|event| format!("{} {}", event.name, String::from_utf8_lossy(detail(event))));
        shown.collect::<Vec<_>>().join(", ")
    }

    /// Runs lines one after another and compares their replies.
    pub fn expect(&mut self, exchanges: &[(&str, &str)]) {
        for (line, reply) in exchanges {
            assert_eq!(self.run(line), *reply, "{line}");
        }
    }
}

/// The handler of a command that works on a partition.
pub fn data_fn(spec: &CommandSpec) -> Option<DataFn> {
    spec.handler.data().map(|(run, _)| run)
}

/// A command as an encoded batch, the form in which log entries carry it.
pub fn encode(command: &[&str]) -> Bytes {
    encode_in(DatabaseNo::FIRST, command)
}

/// Like [`encode`], for a command in `database`.
pub fn encode_in(database: DatabaseNo, command: &[&str]) -> Bytes {
    let mut buffer = Vec::new();
    let mut ranges = Vec::new();
    for argument in command {
        ranges.push((buffer.len() as u32, (buffer.len() + argument.len()) as u32));
        buffer.extend_from_slice(argument.as_bytes());
    }
    let spec = table::all().find(|spec| spec.name == command[0]).expect("a command");
    let spec = table::subcommands(spec).find(|sub| sub.name == command[1]).unwrap_or(spec);
    let mut out = BytesMut::new();
    let options = CommandOptions { database, ..CommandOptions::default() };
    encoded_batch::encode(&mut out, spec, options, Args::new(&buffer, &ranges));
    out.freeze()
}
