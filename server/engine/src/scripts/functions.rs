//! A node's loaded functions. The metadata group stores the libraries, and every node reloads them when they change.

use super::Scripts;
use super::repeats::Repeats;
use super::vm::with_vm;
use crate::CommandError;
use larder_base::libraries::Libraries;
use larder_base::shared_map::{Footprint, SharedMap};
use larder_base::text::Text;
use larder_lua::{FunctionInfo, Host, LogLevel, shebang};
use larder_protocol::{Args, ReplyBuffer};
use parking_lot::RwLockUpgradableReadGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A library that takes longer than this to load is refused.
const LOAD_TIME_MAX: Duration = Duration::from_millis(100);

/// A loaded function library.
#[derive(Debug, PartialEq, Eq)]
pub struct Library {
    /// Different for every library of this process, and for every version of it.
    pub number: u64,
    pub name: String,
    pub text: Text,
    pub functions: Vec<FunctionInfo>,
}

impl Library {
    /// The code, without its first line.
    pub fn code(&self) -> &[u8] {
        shebang::split_library(&self.text.0).map_or(&[], |(_, code)| code)
    }

    /// Loads a library to see which functions it has.
    ///
    /// # Errors
    /// If its metadata is invalid or it does not load.
    pub fn read(scripts: &Scripts, text: &[u8]) -> Result<Self, CommandError> {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let (name, code) = shebang::split_library(text).map_err(CommandError::Repeating)?;
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        let functions = with_vm(scripts, |vm| vm.load_library(number, code, &mut Loader::default()))?;
        Ok(Self { number, name, text: Text(text.into()), functions: functions.map_err(CommandError::Repeating)? })
    }
}

/// The host of a library that is being loaded, which may only write to the log.
pub struct Loader(Instant);

impl Default for Loader {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl Host for Loader {
    fn call(&mut self, _: Args<'_>, reply: &mut ReplyBuffer) {
        reply.error("ERR a library cannot call commands while it is being loaded");
    }

    fn may_call(&self, _: Args<'_>) -> Option<bool> {
        None
    }

    fn log(&mut self, level: LogLevel, text: &[u8]) {
        super::vm::log(level, text);
    }

    fn interrupted(&mut self) -> Option<&'static str> {
        (self.0.elapsed() > LOAD_TIME_MAX).then_some("ERR FUNCTION LOAD timeout")
    }
}

impl Footprint for Library {
    fn bytes(&self, _name: &[u8]) -> usize {
        self.text.0.len() + size_of::<Library>()
    }
}

/// A function: its library, and its index there.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FunctionRef(Arc<Library>, usize);

impl Footprint for FunctionRef {
    fn bytes(&self, name: &[u8]) -> usize {
        name.len() + size_of::<Self>()
    }
}

/// All libraries, and their functions by name.
#[derive(Debug, Clone, Default)]
pub struct Functions {
    /// The replicated source code that they were loaded from.
    pub source: Libraries,
    pub libraries: SharedMap<Arc<Library>>,
    /// Keyed in lower case, since function names are case-insensitive.
    by_name: SharedMap<FunctionRef>,
    /// Shared by all versions.
    pub repeats: Arc<Repeats>,
}

impl Functions {
    /// A function and its library.
    pub fn find(&self, name: &[u8]) -> Option<(&Arc<Library>, &FunctionInfo)> {
        let found = match name.iter().any(u8::is_ascii_uppercase) {
            true => self.by_name.get(&name.to_ascii_lowercase()),
            false => self.by_name.get(name),
        };
        found.map(|FunctionRef(library, at)| (library, &library.functions[*at]))
    }

    pub fn count(&self) -> usize {
        self.by_name.len()
    }

    pub fn bytes(&self) -> usize {
        self.libraries.bytes() + self.by_name.bytes()
    }

    /// The libraries in the order of their names.
    pub fn sorted(&self) -> Vec<&Arc<Library>> {
        let mut all: Vec<_> = self.libraries.iter().map(|(_, library)| library).collect();
        all.sort_unstable_by_key(|library| &library.name);
        all
    }

    fn remove(&mut self, library: &[u8]) {
        for function in self.libraries.remove(library).iter().flat_map(|library| &library.functions) {
            self.by_name.remove(function.name.to_ascii_lowercase().as_bytes());
        }
    }

    fn insert(&mut self, library: Arc<Library>) {
        for (at, function) in library.functions.iter().enumerate() {
            self.by_name.insert(Text(function.name.to_ascii_lowercase().into()), FunctionRef(Arc::clone(&library), at));
        }
        self.libraries.insert(Text(library.name.clone().into()), library);
    }
}

impl Scripts {
    /// The functions as this node knows them.
    pub fn functions(&self) -> Arc<Functions> {
        Arc::clone(&self.functions.read())
    }

    /// Loads the libraries that have changed, if `received` is newer than what this node knows.
    pub fn install(&self, received: &Libraries) {
        if received.version <= self.functions().source.version {
            return;
        }
        let current = self.functions.upgradable_read();
        if received.version <= current.source.version {
            return;
        }
        let mut changes = received.change_from(&current.source).texts;
        let mut next = Functions { source: received.clone(), ..Functions::clone(&current) };
        // All removals come first, since a function may have moved to another library.
        for (name, _) in &changes {
            next.remove(&name.0);
            next.repeats.changed(&name.0);
        }
        // Retries libraries whose loading timed out here, as can happen on a busy machine.
        if current.libraries.len() < current.source.texts.len() {
            let is_missing = |name: &[u8], text| {
                current.libraries.get(name).is_none() && current.source.texts.get(name) == Some(text)
            };
            let missing = received.texts.iter().filter(|(name, text)| is_missing(&name.0, *text));
            changes.extend(missing.map(|(name, text)| (name, Some(text.clone()))));
        }
        for (name, text) in changes.iter().filter_map(|(name, text)| Some((name, text.as_ref()?))) {
            match Library::read(self, &text.0) {
                Ok(library) => next.insert(Arc::new(library)),
                Err(error) => {
                    tracing::warn!(library = %name.0.escape_ascii(), %error, "a function library does not load here");
                }
            }
        }
        *RwLockUpgradableReadGuard::upgrade(current) = Arc::new(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn libraries(version: u64, texts: &[(&str, &str)]) -> Libraries {
        let mut libraries = Libraries { version, ..Libraries::default() };
        for (name, code) in texts {
            libraries.texts.insert(Text((*name).into()), Text(format!("#!lua name={name}\n{code}").into()));
        }
        libraries
    }

    #[test]
    fn the_latest_version_counts_and_names_have_no_case() {
        let scripts = Scripts::default();
        let old = libraries(1, &[("a", "redis.register_function('One', function() return 1 end)")]);
        let new = libraries(2, &[("a", "redis.register_function('two', function() return 2 end)")]);
        scripts.install(&old);
        assert_eq!(scripts.functions().find(b"oNE").unwrap().1.name, "One");
        scripts.install(&new);
        scripts.install(&old);
        let functions = scripts.functions();
        assert!(functions.find(b"one").is_none() && functions.find(b"TWO").is_some());
        assert_eq!((functions.count(), &functions.source), (1, &new));
    }

    #[test]
    fn only_changed_libraries_are_loaded_and_functions_may_move() {
        let scripts = Scripts::default();
        let [f, g, h] = ["f", "g", "h"].map(|name| format!("redis.register_function('{name}', function() end)"));
        scripts.install(&libraries(1, &[("a", &f), ("b", &g), ("c", &h)]));
        let library = |function: &[u8]| Arc::clone(scripts.functions().find(function).unwrap().0);
        let unchanged = library(b"h").number;
        scripts.install(&libraries(3, &[("a", &g), ("b", &f), ("c", &h)]));
        assert_eq!((&*library(b"f").name, &*library(b"g").name, library(b"h").number), ("b", "a", unchanged));
    }

    #[test]
    fn a_library_that_did_not_load_is_tried_again_with_the_next_version() {
        let scripts = Scripts::default();
        let texts = [("a", "redis.register_function('f', function() end)")];
        *scripts.functions.write() = Arc::new(Functions { source: libraries(1, &texts), ..Functions::default() });
        scripts.install(&libraries(2, &texts));
        assert!(scripts.functions().find(b"f").is_some());
    }

    #[test]
    fn what_does_not_load_is_refused() {
        let scripts = Scripts::default();
        for (text, error) in [
            ("return 1", "ERR Missing library metadata"),
            ("#!lua name=a\nreturn 1", "ERR No functions registered"),
            ("#!lua name=a\nwhile true do end", "ERR Error registering functions: ERR FUNCTION LOAD timeout"),
            (
                "#!lua name=a\nredis.call('get', 'a')",
                "ERR Error registering functions: ERR user_function:2: Script attempted to access nonexistent global \
                 variable 'call'",
            ),
        ] {
            assert_eq!(Library::read(&scripts, text.as_bytes()).unwrap_err().to_string(), error);
        }
    }
}
