//! Where a request comes from: which web page made a browser send it, and whether it was made on this machine.

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::uri::Authority;
use std::net::IpAddr;

pub(super) const REFUSED: &str = "requests from other origins are refused";

/// Headers that reverse proxies add.
const FORWARDING: [&str; 5] = ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-real-ip"];

/// Whether a browser sent the request for a page of another origin.
///
/// Browsers state that in `Sec-Fetch-Site`, which survives a proxy that rewrites `Host`. They send it only over HTTPS
/// and to loopback; otherwise `Origin` has to name the host. A request with neither was not made by another page's
/// script or form.
pub(super) fn is_foreign(headers: &HeaderMap) -> bool {
    let get = |name: &str| headers.get(name).map(HeaderValue::as_bytes);
    let Some(origin) = get("origin") else { return false };
    if let Some(site) = get("sec-fetch-site") {
        return site != b"same-origin";
    }
    let authority = origin.strip_prefix(b"http://").or_else(|| origin.strip_prefix(b"https://"));
    !authority.zip(get("host")).is_some_and(|(authority, host)| authority.eq_ignore_ascii_case(host))
}

/// Whether the request was made on this machine, for this machine.
///
/// A loopback peer alone does not prove it: the peer may be a reverse proxy, or a browser that shows a foreign page
/// whose DNS name now resolves to loopback (DNS rebinding). Such a page cannot change the name in `Host`.
pub fn is_local(peer: IpAddr, headers: &HeaderMap) -> bool {
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    let names_this_machine = |authority: Authority| {
        let host = authority.host();
        host.eq_ignore_ascii_case("localhost") || host.trim_matches(['[', ']']).parse().is_ok_and(is_loopback)
    };
    let host = headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    is_loopback(peer)
        && host.is_some_and(names_this_machine)
        && !FORWARDING.iter().any(|name| headers.contains_key(*name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderName;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn pages_of_other_origins_are_recognised() {
        let from = |origin| is_foreign(&headers(&[("host", "node:8379"), ("origin", origin)]));
        assert!(!from("http://node:8379") && !from("https://NODE:8379"));
        for origin in ["null", "", "http://node", "http://node:8380", "http://node:8379.example", "ftp://node:8379"] {
            assert!(from(origin), "{origin}");
        }
        assert!(!is_foreign(&headers(&[("host", "node:8379")])));
        let proxied = |site| headers(&[("host", "node"), ("origin", "https://proxy"), ("sec-fetch-site", site)]);
        assert!(!is_foreign(&proxied("same-origin")));
        assert!(is_foreign(&proxied("same-site")) && is_foreign(&proxied("cross-site")));
    }

    #[test]
    fn a_local_request_comes_from_loopback_and_names_it() {
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let to = |host| is_local(loopback, &headers(&[("host", host)]));
        for host in ["localhost", "LOCALHOST:8379", "127.0.0.1:8379", "127.3.2.1", "[::1]:8379"] {
            assert!(to(host), "{host}");
        }
        for host in ["", "rebound.example:8379", "localhost.example", "127.0.0.1.example", "192.0.2.1:8379"] {
            assert!(!to(host), "{host}");
        }
        assert!(!is_local(loopback, &HeaderMap::new()));
        assert!(!is_local(IpAddr::from([192, 0, 2, 1]), &headers(&[("host", "localhost")])));
        assert!(!is_local(loopback, &headers(&[("host", "localhost"), ("x-forwarded-for", "192.0.2.1")])));
    }
}
