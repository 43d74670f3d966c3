//! A Lua interpreter with the globals of Redis, and the scripts that it has compiled.

use crate::brief::{self, BRIEF_CHECK_INSTRUCTIONS, CHECK_INSTRUCTIONS};
use crate::failure::{self, Failure};
use crate::host::{HOST, Host};
use crate::redis::Command;
use crate::registration::FunctionInfo;
use crate::stack::{self, Slot, Stack};
use crate::{encode, library, natives, redis};
use larder_protocol::{ProtocolVersion, ReplyBuffer};
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, StdLib, Table, Value, VmState};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// When more scripts than this are compiled, all are dropped, and compiled again when they are next used.
const COMPILED_MAX: usize = 2_000;

/// The same limit for libraries.
const LIBRARIES_MAX: usize = 1_000;

/// Garbage that may remain after a script, in addition to an amount equal to the live memory.
const GARBAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// What the functions of a script share.
#[derive(Default)]
pub(crate) struct Shared {
    /// In which version the script wants the replies of its commands, as `redis.setresp` says.
    pub version: Cell<ProtocolVersion>,
    /// State of the random numbers.
    pub random: Cell<u64>,
    /// The error of an interrupt, which the script cannot catch.
    pub stopped: Cell<Option<&'static str>>,
    /// Why the script has ended.
    pub failure: RefCell<Option<Failure>>,
    /// The buffers of the last call, for reuse.
    pub command: Cell<Option<Box<Command>>>,
    /// The functions of the library that is being loaded.
    pub registered: RefCell<Vec<(FunctionInfo, Function)>>,
}

/// What a script or function is called with: `KEYS` and `ARGV`.
pub struct Inputs<I> {
    pub keys: I,
    pub arguments: I,
}

/// A Lua interpreter. It holds no state between scripts, except what it has compiled.
pub struct Vm {
    lua: Lua,
    shared: Rc<Shared>,
    environment: Table,
    json: Option<library::cjson::Shared>,
    /// Memory limit of the interpreter.
    bytes_max: Cell<usize>,
    /// The error handler, which records the error that ends a script and its location.
    failed: Function,
    run: Function,
    /// The compiled scripts, in a table of Lua's: mlua can hold some 8,000 values at once only, scripts' own included.
    scripts: Table,
    compiled: BTreeSet<u64>,
    /// Memory in use after the last garbage collection that followed a script.
    live_bytes: Cell<usize>,
    call: Function,
    new_library: Function,
    /// The functions of libraries, likewise.
    functions: Table,
    /// For each library its functions, by name, with their numbers in the table.
    libraries: BTreeMap<u64, BTreeMap<String, u64>>,
    functions_added: u64,
}

impl Vm {
    /// Creates an interpreter without a memory limit. `version` is the Redis version reported to scripts.
    ///
    /// # Errors
    /// If there is not enough memory for its libraries.
    pub fn new(version: (u8, u8, u8)) -> mlua::Result<Self> {
        let libraries = StdLib::MATH | StdLib::STRING | StdLib::TABLE | StdLib::OS;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        let shared = Rc::<Shared>::default();
        let own = lua.create_table()?;
        let redis = redis::table(&lua, &shared, version)?;
        own.set("redis", &redis)?;
        own.set("cjson", library::cjson::table(&lua)?)?;
        own.set("cmsgpack", library::cmsgpack::table(&lua)?)?;
        own.set("struct", library::structs::table(&lua)?)?;
        own.set("bit", library::bit::table(&lua)?)?;
        let environment = Rc::new(RefCell::new(None));
        let natives = natives::table(&lua, &shared, &environment)?;
        for name in ["REDIS_VERSION", "REDIS_VERSION_NUM"] {
            natives.get::<Table>("registration")?.set(name, redis.get::<Value>(name)?)?;
        }
        let sandbox = lua.load(include_str!("sandbox.lua")).set_name("=sandbox");
        let (visible, entries): (Table, Table) = sandbox.call((own, natives))?;
        environment.replace(Some(visible.clone()));
        let own = Rc::clone(&shared);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(CHECK_INSTRUCTIONS), move |_, _| {
            let Some(why) = HOST.is_set().then(|| brief::in_host(|host| host.interrupted())).flatten() else {
                return Ok(VmState::Continue);
            };
            own.stopped.set(Some(why));
            Err(failure::error(why))
        })?;
        Ok(Self {
            json: library::cjson::Shared::of(&lua),
            lua,
            shared,
            environment: visible,
            bytes_max: Cell::default(),
            failed: entries.get("failed")?,
            run: entries.get("run")?,
            scripts: entries.get("scripts")?,
            compiled: BTreeSet::new(),
            live_bytes: Cell::default(),
            call: entries.get("call")?,
            new_library: entries.get("library")?,
            functions: entries.get("functions")?,
            libraries: BTreeMap::new(),
            functions_added: 0,
        })
    }

    /// Limits the memory that scripts may take from now on; 0 ends the limit.
    pub fn limit_bytes(&self, bytes_max: usize) {
        self.bytes_max.set(bytes_max);
    }

    /// Whether a script is compiled.
    pub fn has(&self, number: u64) -> bool {
        self.compiled.contains(&number)
    }

    /// Compiles a script under a number that no other one has. `code` is without a first line of options
    /// ([`shebang::split`](crate::shebang::split)).
    ///
    /// # Errors
    /// The compiler's error message.
    pub fn compile(&mut self, number: u64, code: &[u8]) -> Result<(), Vec<u8>> {
        let function = self.chunk("@user_script", code, self.environment.clone())?;
        let failed = |error: mlua::Error| error.to_string().into_bytes();
        if self.compiled.len() >= COMPILED_MAX {
            self.compiled.clear();
            self.scripts.clear().map_err(failed)?;
        }
        self.scripts.raw_set(number, function).map_err(failed)?;
        self.compiled.insert(number);
        Ok(())
    }

    /// Runs a compiled script and writes what it returns.
    ///
    /// # Errors
    /// If it was ended by an error. Nothing is written then.
    pub fn run<'a>(
        &self,
        number: u64,
        Inputs { keys, arguments }: Inputs<impl ExactSizeIterator<Item = &'a [u8]>>,
        seed: u64,
        host: &mut dyn Host,
        out: &mut ReplyBuffer,
    ) -> Result<(), Failure> {
        if !self.has(number) {
            return Err(Failure::default());
        }
        self.start(&self.run, number, Inputs { keys, arguments }, seed, host, out)
    }

    /// Has `entry` run the script or function of this number.
    fn start<'a>(
        &self,
        entry: &Function,
        number: u64,
        Inputs { keys, arguments }: Inputs<impl ExactSizeIterator<Item = &'a [u8]>>,
        seed: u64,
        host: &mut dyn Host,
        out: &mut ReplyBuffer,
    ) -> Result<(), Failure> {
        self.shared.version.set(ProtocolVersion::Resp2);
        self.shared.random.set(natives::seeded(seed));
        let parameters = |stack: &mut Stack<'_>| {
            stack.push(Slot::Number(number as f64));
            push_strings(stack, keys)?;
            push_strings(stack, arguments)
        };
        self.limited(entry, parameters, host, |stack, at| encode::value(stack, at, self.shared.version.get(), out))
    }

    fn chunk(&self, name: &str, code: &[u8], environment: Table) -> Result<Function, Vec<u8>> {
        let chunk = self.lua.load(code).set_name(name).set_mode(ChunkMode::Text).set_environment(environment);
        chunk.into_function().map_err(|error| match error {
            mlua::Error::SyntaxError { message, .. } => message.into_bytes(),
            other => other.to_string().into_bytes(),
        })
    }

    /// Loads a library under a number that no other one has, and returns its functions. `code` is without the first
    /// line ([`shebang::split_library`](crate::shebang::split_library)).
    ///
    /// # Errors
    /// The error line, if it does not compile, or ends by an error, or has no functions.
    pub fn load_library(
        &mut self,
        number: u64,
        code: &[u8],
        host: &mut dyn Host,
    ) -> Result<Vec<FunctionInfo>, Vec<u8>> {
        let failed = |error: mlua::Error| failure::line(&Value::Error(Box::new(error)));
        let (environment, loaded) = self.new_library.call::<(Table, Function)>(()).map_err(failed)?;
        let function = self
            .chunk("@user_function", code, environment)
            .map_err(|text| [b"ERR Error compiling function: ", &text[..]].concat())?;
        self.shared.registered.take();
        let result = self.limited(&function, |_| Ok(()), host, |_, _| {});
        let registered = self.shared.registered.take();
        if let Err(failure) = result {
            return Err([b"ERR Error registering functions: ", &failure.text[..]].concat());
        }
        loaded.call::<()>(()).map_err(failed)?;
        if registered.is_empty() {
            return Err(b"ERR No functions registered".to_vec());
        }
        if self.libraries.len() >= LIBRARIES_MAX {
            self.libraries.clear();
            self.functions.clear().map_err(failed)?;
        }
        let (mut numbers, mut described) = (BTreeMap::new(), Vec::with_capacity(registered.len()));
        for (own, function) in registered {
            self.functions_added += 1;
            self.functions.raw_set(self.functions_added, function).map_err(failed)?;
            numbers.insert(own.name.clone(), self.functions_added);
            described.push(own);
        }
        self.libraries.insert(number, numbers);
        Ok(described)
    }

    /// Whether a library is loaded.
    pub fn has_library(&self, number: u64) -> bool {
        self.libraries.contains_key(&number)
    }

    /// Calls a function of a loaded library and writes what it returns.
    ///
    /// # Errors
    /// If it was ended by an error. Nothing is written then.
    pub fn call<'a>(
        &self,
        library: u64,
        name: &str,
        Inputs { keys, arguments }: Inputs<impl ExactSizeIterator<Item = &'a [u8]>>,
        seed: u64,
        host: &mut dyn Host,
        out: &mut ReplyBuffer,
    ) -> Result<(), Failure> {
        let function = self.libraries.get(&library).and_then(|library| library.get(name));
        let Some(function) = function.copied() else { return Err(Failure::default()) };
        self.start(&self.call, function, Inputs { keys, arguments }, seed, host, out)
    }

    /// Runs Lua code with limited memory: see [`stack::call`].
    fn limited(
        &self,
        function: &Function,
        push: impl FnOnce(&mut Stack<'_>) -> mlua::Result<()>,
        host: &mut dyn Host,
        read: impl FnOnce(&mut Stack<'_>, usize),
    ) -> Result<(), Failure> {
        self.shared.stopped.set(None);
        let (is_brief, refusals) = (host.is_brief(), brief::refusals());
        let bytes_max = match (self.bytes_max.get(), self.lua.used_memory() + brief::GROWTH_BYTES_MAX) {
            (bytes_max, _) if !is_brief => bytes_max,
            (0, brief_max) => brief_max,
            (bytes_max, brief_max) => bytes_max.min(brief_max),
        };
        stack::set_hook_period(&self.lua, if is_brief { BRIEF_CHECK_INSTRUCTIONS } else { CHECK_INSTRUCTIONS });
        let result = HOST.set(&mut *host, || stack::call(&self.lua, function, &self.failed, bytes_max, push, read));
        if let Err(error) = &result {
            brief::note_error(error);
        }
        if brief::refusals() != refusals {
            host.note_outgrown();
        }
        if let Some(json) = &self.json {
            json.reset();
        }
        let result = result.map_err(|value| {
            self.shared.failure.take().unwrap_or_else(|| Failure { text: failure::line(&value), place: None })
        });
        // Lua collects garbage only while a script runs. Until then the garbage would count as used memory, and Lua
        // 5.1 fails instead of collecting when it runs out of memory.
        self.collect_garbage(GARBAGE_BYTES_MAX);
        result
    }

    /// Collects garbage if there is more than `tolerated_bytes`, in addition to an amount equal to the live memory.
    pub fn collect_garbage(&self, tolerated_bytes: usize) {
        if self.lua.used_memory() > 2 * self.live_bytes.get() + tolerated_bytes {
            let _ = self.lua.gc_collect();
            self.live_bytes.set(self.lua.used_memory());
        }
    }

    /// Memory in use.
    pub fn bytes(&self) -> usize {
        self.lua.used_memory()
    }
}

/// Adds an array of strings.
fn push_strings<'a>(stack: &mut Stack<'_>, strings: impl ExactSizeIterator<Item = &'a [u8]>) -> mlua::Result<()> {
    stack.push_table(strings.len(), 0);
    (1..).zip(strings).try_for_each(|(number, text)| {
        stack.push(Slot::Text(text));
        stack.set_element(number)
    })
}
