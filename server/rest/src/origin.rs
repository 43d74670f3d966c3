//! Decides which web pages may call the API: those of the origins in `http-rest-origins`.
//!
//! Leaving out the CORS headers would not be enough. A form or an image makes a browser send a request without a
//! preflight, and `_token` lets such a request log in. So the request itself is refused.

use hyper::header::{self, HeaderMap, HeaderValue};
use larder_telemetry::Refusal;

/// Admits a request. Returns the origin that may read the response, if the request names one.
pub(crate) fn admit(
    headers: &HeaderMap,
    has_url_token: bool,
    allowed: &[String],
) -> Result<Option<HeaderValue>, Refusal> {
    let origin = headers.get(header::ORIGIN);
    let is_admitted = match (origin, headers.get("sec-fetch-site")) {
        // The node's own origin is no exception: after DNS rebinding, any page has it.
        (Some(origin), _) => is_allowed(origin.as_bytes(), allowed),
        (None, Some(site)) => site == "none" || site == "same-origin",
        // Over plain HTTP, the GET for an image or a link has neither header. It cannot have `Authorization` either.
        (None, None) => !(has_url_token && is_from_browser(headers)),
    };
    if !is_admitted {
        return Err(Refusal::new(403, "DENIED web pages may call this API only from an origin in http-rest-origins"));
    }
    Ok(origin.cloned())
}

/// Any page can give itself the origin `null`, so only origins with a scheme count.
fn is_allowed(origin: &[u8], allowed: &[String]) -> bool {
    let mut allowed = allowed.iter().map(|one| one.trim_end_matches('/')).filter(|one| one.contains("://"));
    allowed.any(|one| one.as_bytes().eq_ignore_ascii_case(origin))
}

/// A page can suppress `Referer`, but cannot change the `User-Agent` of a request that needs no preflight.
fn is_from_browser(headers: &HeaderMap) -> bool {
    headers.contains_key(header::REFERER)
        || headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderName;

    fn is_admitted(name: &'static str, value: &'static str, has_url_token: bool) -> bool {
        let headers = [(HeaderName::from_static(name), HeaderValue::from_static(value))].into_iter().collect();
        admit(&headers, has_url_token, &["https://App.example/", "null", "*"].map(str::to_owned)).is_ok()
    }

    #[test]
    fn only_listed_origins_are_admitted() {
        assert!(is_admitted("origin", "https://app.example", true));
        for origin in ["http://app.example", "https://app.example:1", "https://app.example.org", "null", "*", ""] {
            assert!(!is_admitted("origin", origin, false), "{origin}");
        }
    }

    #[test]
    fn images_and_links_of_other_pages_are_refused() {
        assert!(
            !is_admitted("sec-fetch-site", "cross-site", true) && !is_admitted("sec-fetch-site", "same-site", true)
        );
        assert!(!is_admitted("user-agent", "Mozilla/5.0", true) && !is_admitted("referer", "http://a.example/", true));
        assert!(is_admitted("sec-fetch-site", "none", true), "an address that the user typed");
        assert!(is_admitted("user-agent", "curl/8", true) && is_admitted("user-agent", "Mozilla/5.0", false));
        assert!(is_admitted("sec-fetch-mode", "cors", false), "Node.js sends this");
    }
}
