//! Lua scripts.

use std::borrow::Cow;
use std::sync::OnceLock;

use super::Larder;
use crate::{Command, Error, FromValue, ToArgs};

/// A Lua script, for [`Larder::eval`].
///
/// ```no_run
/// # async fn example(cache: larder_client::Larder) -> Result<(), larder_client::Error> {
/// use larder_client::Script;
///
/// static TAKE: Script = Script::new("local n = tonumber(redis.call('GET', KEYS[1]) or 0)
///     if n < tonumber(ARGV[1]) then return false end
///     return redis.call('DECRBY', KEYS[1], ARGV[1])");
///
/// let left: Option<i64> = cache.eval(&TAKE, "stock", 3).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Script {
    source: Cow<'static, str>,
    /// The SHA-1 digest, for EVALSHA.
    digest: OnceLock<String>,
}

impl Script {
    /// Creates a script from its source.
    pub const fn new(source: &'static str) -> Self {
        Self { source: Cow::Borrowed(source), digest: OnceLock::new() }
    }
}

impl From<String> for Script {
    fn from(source: String) -> Self {
        Self { source: Cow::Owned(source), digest: OnceLock::new() }
    }
}

impl Larder {
    /// Runs a script with these `KEYS` and `ARGV`: one or several, or `()` for none.
    ///
    /// The source is sent once; later calls use EVALSHA. If the server no longer has the script, the source is sent
    /// again.
    ///
    /// # Errors
    /// The script's errors, and those of [`Larder::call`].
    pub async fn eval<T: FromValue>(&self, script: &Script, keys: impl ToArgs, args: impl ToArgs) -> Result<T, Error> {
        let keys = Command::new(keys);
        let rest = Command::new((keys.len(), keys, args));
        let digest = match script.digest.get() {
            Some(digest) => digest,
            None => {
                let digest = self.call(("SCRIPT", "LOAD", &script.source)).await?;
                script.digest.get_or_init(|| digest)
            }
        };
        match self.call(("EVALSHA", digest, &rest)).await {
            Err(error) if error.prefix() == Some("NOSCRIPT") => self.call(("EVAL", &script.source, rest)).await,
            result => result,
        }
    }
}
