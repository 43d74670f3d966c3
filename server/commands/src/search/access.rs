//! Finds an index for a command, and checks the user's permissions for it.
//!
//! An index reveals every key under its prefixes. So one selector of the user must allow the command and all those
//! keys, as if the command named them.

use super::failed;
use larder_base::ids::DatabaseNo;
use larder_base::search_catalog::{Catalog, CatalogError, IndexRecord};
use larder_config::setting;
use larder_engine::CommandError;
use larder_engine::acl::denials::{Denial, Origin, Reason};
use larder_engine::acl::{Call, User};
use larder_engine::client::Client;
use larder_engine::node::NodePort;
use larder_engine::node::session::Session;
use larder_engine::services::access;
use larder_engine::spec::lookup::Lookup;
use larder_protocol::Args;
use larder_search::schema::Schema;
use std::sync::Arc;

pub(super) const NAME_BYTES_MAX: usize = 1024;

/// A call of a command that uses indexes.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    pub node: &'a dyn NodePort,
    /// `None` if everything is allowed.
    pub user: Option<&'a User>,
    /// For ACL LOG.
    pub client: Option<&'a Client>,
    pub database: DatabaseNo,
    /// Its name in ACL rules, such as `ft.cursor|read`.
    pub command: &'static str,
    pub args: Args<'a>,
    /// Whether it deletes the documents.
    pub writes: bool,
}

impl<'a> Access<'a> {
    /// A call on a connection, which writes no document.
    pub fn of(node: &'a dyn NodePort, session: &'a Session, command: &'static str, args: Args<'a>) -> Self {
        let user = session.user().map(|user| &**user).filter(|user| !user.is_unlimited());
        Self { node, user, client: Some(&session.client), database: session.database, command, args, writes: false }
    }

    /// The index with this name or alias, if the user may use it.
    pub fn resolve(&self, catalog: &Catalog, name: &[u8]) -> Result<(Arc<IndexRecord>, Arc<Schema>), CommandError> {
        let record = catalog.find(self.database, name).ok_or_else(|| self.unknown_index(name))?;
        let schema = Schema::of(record).map_err(failed)?;
        self.check(name, &schema)?;
        Ok((Arc::clone(record), schema))
    }

    pub fn unknown_index(&self, name: &[u8]) -> CommandError {
        unknown_index(self.node, self.command, name)
    }

    /// Checks the permissions for the keys of an index, and records a denial in the ACL log.
    pub fn check(&self, name: &[u8], schema: &Schema) -> Result<(), CommandError> {
        let Some(user) = self.user.filter(|user| !self.allows(user, self.database, schema)) else { return Ok(()) };
        let denial =
            Denial { reason: Reason::Key, origin: Origin::TopLevel, object: name.to_vec(), user: user.name.clone() };
        access::note(self.node, denial, self.client);
        let verb = if self.writes { "read and write" } else { "read" };
        Err(failed(format_args!("NOPERM No permissions to {verb} all keys under the prefixes of this index")))
    }

    /// Whether a list of indexes shows this one.
    pub(crate) fn sees(&self, record: &IndexRecord) -> bool {
        self.user.is_none_or(|user| Schema::of(record).is_ok_and(|schema| self.allows(user, record.database, &schema)))
    }

    fn allows(&self, user: &User, database: DatabaseNo, schema: &Schema) -> bool {
        let call = Lookup::global().named(self.command).map(|entry| Call { entry, args: self.args, database });
        call.is_some_and(|call| user.allows_prefixes(&call, &schema.prefixes, self.writes))
    }
}

/// Libraries recognize a missing index by the text of the error: by one of four phrases, or by all of it.
pub(super) fn unknown_index(node: &dyn NodePort, command: &str, name: &[u8]) -> CommandError {
    let name = String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES_MAX)]);
    if node.settings().get(setting!("search-error-texts")) != "redis-stack" {
        return failed(format_args!("{} '{name}' (Unknown Index name: not found)", CatalogError::UnknownIndex));
    }
    match command {
        "ft.dropindex" | "ft.tagvals" => failed("Unknown Index name"),
        "ft.aliasadd" | "ft.aliasupdate" => failed("Unknown index name (or name is an alias itself)"),
        "ft.info" | "ft.alter" => failed("Unknown index name"),
        _ => failed(format_args!("{name}: no such index")),
    }
}
