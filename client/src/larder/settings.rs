//! The builder of a [`Larder`].

use std::fmt;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::driver::Driver;
use super::queue::Queue;
use super::{Inner, Larder};
use crate::access::Access;
use crate::url::Seeds;
use crate::{Error, Options, Tls};

/// Settings of a [`Larder`] beyond its addresses.
///
/// ```no_run
/// # async fn example() -> Result<(), larder_client::Error> {
/// use std::time::Duration;
///
/// use larder_client::{Options, Settings, Tls};
///
/// let cache = Settings::new(["cache1:6379", "cache2:6379"])
///     .options(Options { user: Some("shop".into()), password: Some("secret".into()), ..Options::default() })
///     .tls(Tls::new(Some("ca.pem".as_ref()), None)?)
///     .name("shop-web")
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "nothing happens before `connect`"]
pub struct Settings {
    addresses: Vec<String>,
    options: Options,
    tls: Option<Tls>,
    database: Option<u64>,
    name: Option<String>,
}

impl fmt::Debug for Settings {
    /// Omits the addresses, which may contain passwords.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { options, database, name, .. } = self;
        let mut shown = formatter.debug_struct("Settings");
        shown.field("options", options).field("database", database).field("name", name).finish_non_exhaustive()
    }
}

impl Settings {
    /// Settings for these addresses, as [`Larder::connect`] takes them.
    pub fn new(addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        Self {
            addresses: addresses.into_iter().map(|address| address.as_ref().to_owned()).collect(),
            options: Options::default(),
            tls: None,
            database: None,
            name: None,
        }
    }

    /// Sets credentials, timeouts and backoff. The user and password of the addresses apply if `options` has none.
    pub fn options(mut self, options: Options) -> Self {
        self.options = options;
        self
    }

    /// Connects over TLS, whatever the addresses say.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// The database, if the addresses name none.
    pub fn database(mut self, database: u64) -> Self {
        self.database = Some(database);
        self
    }

    /// The client's name in CLIENT LIST.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Connects, as [`Larder::connect`] does.
    ///
    /// # Errors
    /// As for [`Larder::connect`].
    pub async fn connect(self) -> Result<Larder, Error> {
        let seeds = Seeds::read(&self.addresses, self.options)?;
        let mut access = Access::new(seeds, self.tls)?;
        if access.database == 0 {
            access.database = self.database.unwrap_or(0);
        }
        access.name = self.name;
        let runtime = Handle::try_current().map_err(|error| Error::Invalid(error.to_string()))?;
        let (queue, access) = (Arc::new(Queue::default()), Arc::new(access));
        let driver = Driver { queue: Arc::clone(&queue), access: Arc::clone(&access) };
        runtime.spawn(driver.run());
        let larder = Larder {
            inner: Arc::new(Inner { queue, access, runtime, idle: Default::default(), waits: Default::default() }),
        };
        match larder.run("PING").await {
            // NOPERM is fine: the user may lack the permission for PING, but the server has answered.
            Err(error) if error.prefix() != Some("NOPERM") => Err(error),
            _ => Ok(larder),
        }
    }
}
