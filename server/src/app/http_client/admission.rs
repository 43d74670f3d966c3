//! Decides who may send commands through the HTTP port: nobody whom the client port would refuse.
//!
//! Operators open the HTTP port to scrapers and load balancers, and any web page can make a browser connect to it. So
//! reaching it is not enough: a request must also present a password. The `http-token` does not count as one, since
//! scrapers have it. Local requests of the dashboard are exempt only with `http-commands yes`, because a proxy on this
//! machine can make any request look local: by default, nginx rewrites `Host` and adds no header.

use larder_config::{Networks, setting};
use larder_engine::node::NodePort;
use larder_frontend::net;
use larder_telemetry::{HttpConnection, Refusal};

/// What is known of a request before its login.
#[derive(Debug, Clone, Copy, Default)]
pub struct Source {
    is_local: bool,
    is_tls: bool,
    /// Whether it may log in as a user who has no password.
    is_trusted: bool,
}

impl Source {
    pub fn of(node: &dyn NodePort, connection: HttpConnection, is_local: bool) -> Self {
        let proxies = Networks::parse(&node.settings().get(setting!("proxy-protocol-from"))).unwrap_or_default();
        let is_local = is_local && !proxies.contain(connection.peer.ip());
        let is_trusted = is_local && node.settings().get(setting!("http-commands")) == "yes";
        Self { is_local, is_tls: connection.is_tls, is_trusted }
    }

    /// Checks the user that a request of the dashboard has logged in as.
    pub fn admit_user(self, has_password: bool) -> Result<(), Refusal> {
        if has_password || self.is_trusted {
            return Ok(());
        }
        Err(Refusal::new(
            403,
            "DENIED a user without a password can log in only at localhost, after CONFIG SET http-commands yes. If a \
             proxy forwards to this port, set requirepass instead.",
        ))
    }
}

/// The node's conditions for a new client.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rules {
    is_socket_only: bool,
    is_full: bool,
    is_protected: bool,
    requires_tls: bool,
    is_tls_only: bool,
    requires_certificate: bool,
}

impl Rules {
    pub fn of(node: &dyn NodePort) -> Self {
        let is_yes = |name| node.settings().get(name) == "yes";
        Self {
            is_socket_only: node.settings().is_socket_only(),
            is_full: net::is_full(node),
            is_protected: net::is_protected(node),
            requires_tls: net::requires_tls(node),
            is_tls_only: net::is_tls_only(node),
            requires_certificate: is_yes(setting!("tls-auth-clients")),
        }
    }

    pub fn admit(self, source: Source) -> Result<(), Refusal> {
        let denied = |reason: &str| Err(Refusal::new(403, format!("DENIED {reason}")));
        if self.is_socket_only {
            denied("this node accepts commands only on its Unix socket (port 0).")
        } else if self.is_full {
            Err(Refusal::new(503, "ERR max number of clients reached"))
        } else if self.is_tls_only && self.requires_certificate {
            denied("all clients need a certificate (port 0, tls-auth-clients), which the HTTP port does not check.")
        } else if self.is_tls_only && !source.is_tls {
            denied("this node requires TLS (port 0). Use https://.")
        } else if source.is_local {
            Ok(())
        } else if self.is_protected {
            denied(
                "protected mode: without a password, commands are not accepted from other machines. Set requirepass.",
            )
        } else if self.requires_tls && self.requires_certificate {
            denied(
                "clients on other machines need a certificate (tls-required, tls-auth-clients), which the HTTP port \
                 does not check. Use it on the node's machine, at localhost.",
            )
        } else if self.requires_tls && !source.is_tls {
            denied("this node requires TLS (tls-required). Use https://.")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMOTE: Source = Source { is_local: false, is_tls: false, is_trusted: false };
    const SECURE: Source = Source { is_tls: true, ..REMOTE };
    const LOCAL: Source = Source { is_local: true, ..REMOTE };

    #[test]
    fn whom_the_client_port_refuses_is_refused() {
        let admitted = |rules: Rules| [REMOTE, SECURE, LOCAL].map(|source| rules.admit(source).is_ok());
        let open = Rules::default();
        assert_eq!(admitted(open), [true; 3]);
        assert_eq!(admitted(Rules { is_socket_only: true, ..open }), [false; 3]);
        assert_eq!(admitted(Rules { is_full: true, ..open }), [false; 3]);
        assert_eq!(admitted(Rules { is_protected: true, ..open }), [false, false, true]);
        assert_eq!(admitted(Rules { requires_tls: true, ..open }), [false, true, true]);
        assert_eq!(admitted(Rules { requires_certificate: true, ..open }), [true; 3]);
        assert_eq!(admitted(Rules { requires_tls: true, requires_certificate: true, ..open }), [false, false, true]);
        let tls_only = Rules { requires_tls: true, is_tls_only: true, ..open };
        assert_eq!(admitted(tls_only), [false, true, false]);
        assert_eq!(admitted(Rules { requires_certificate: true, ..tls_only }), [false; 3]);
    }

    #[test]
    fn only_a_trusted_request_needs_no_password() {
        for source in [REMOTE, LOCAL] {
            assert!(source.admit_user(false).is_err() && source.admit_user(true).is_ok());
        }
        assert!(Source { is_trusted: true, ..LOCAL }.admit_user(false).is_ok());
    }
}
