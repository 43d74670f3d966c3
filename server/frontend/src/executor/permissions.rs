//! Keeps a connection's permissions current while ACL users change.

use super::ClientExecutor;
use super::gates::check;
use super::transaction::{Transaction, selected_after};
use larder_dispatch::rejection::Rejection;
use larder_engine::acl::Call;
use larder_engine::acl::denials::Origin;
use larder_engine::acl::user::DEFAULT;
use larder_engine::client::session::Session;
use larder_protocol::Args;
use std::sync::Arc;

impl ClientExecutor {
    /// Reloads the connection's user. A deleted user is logged out; `acl::install` closes its connections.
    #[cold]
    pub(super) fn renew_user(&mut self) {
        let access = &self.dispatcher.node.clients().access;
        self.session.users_version = access.version();
        if !self.session.authenticated {
            return;
        }
        let known = access.find(self.session.user_name());
        let is_gone = match (&known, self.session.user()) {
            (Some(user), Some(before)) => user.no != before.no,
            (None, Some(before)) => before.name != DEFAULT,
            (_, None) => false,
        };
        if is_gone {
            self.session.authenticated = false;
            self.session.client.close_when_idle();
        } else {
            self.session.log_in(known);
        }
    }

    /// An executor that runs a command later for this client's user, also after the client has gone.
    ///
    /// # Errors
    /// If the user may not run it now.
    pub(crate) fn delegate(&self, args: Args<'_>) -> Result<Self, Rejection> {
        let (own, entry) = (&self.session, self.lookup.find(args).map_err(|_| Rejection::UnknownCommand)?);
        if let Some(user) = own.user().filter(|_| own.is_limited) {
            check(&self.dispatcher, own, user, &Call { entry, args, database: own.database }, Origin::TopLevel)?;
        }
        let mut session = Session::new(Arc::clone(&own.client), own.port, own.authenticated);
        session.log_in(self.dispatcher.node.clients().access.find(own.user_name()));
        Ok(Self::new(Arc::clone(&self.dispatcher), session))
    }

    /// Checks the queued commands of a transaction again if the result may differ from when they were queued: the
    /// user's permissions have changed, or a SELECT among them switches the database.
    pub(super) fn check_queued(&self, transaction: &Transaction) -> Result<(), Rejection> {
        let session = &self.session;
        let Some(user) = session.user().filter(|_| session.is_limited) else { return Ok(()) };
        if transaction.users_version == session.users_version && !user.is_bound_to_databases() {
            return Ok(());
        }
        let mut options = self.options();
        for (entry, args) in transaction.commands() {
            let call = Call { entry, args, database: options.database };
            check(&self.dispatcher, session, user, &call, Origin::Multi)?;
            options.database = selected_after(entry, args, options);
        }
        Ok(())
    }
}
