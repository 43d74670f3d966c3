//! Authentication of HTTP requests with `http-token`, or with the login of a user.

use super::routes::Probe;
use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// Who asks for the dashboard's data.
pub struct Viewer {
    /// Whether the node has a token, which the request has then shown.
    pub has_token: bool,
    /// The user's name and password.
    pub login: Option<(Vec<u8>, Vec<u8>)>,
    pub transport: Transport,
}

/// How a request has reached the node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Tls,
    /// In plaintext from this machine.
    Local,
    Plain,
}

/// Whether a request carries a valid token, or the node needs none.
pub(super) fn admits(probe: &dyn Probe, headers: &HeaderMap) -> bool {
    carries(&probe.token(), headers) || given_token(headers).is_some_and(|given| probe.is_replaced_token(&given))
}

/// Whether a request carries `token`. An empty token admits all requests.
fn carries(token: &str, headers: &HeaderMap) -> bool {
    token.is_empty() || given_token(headers).is_some_and(|given| constant_time_eq(&given, token.as_bytes()))
}

/// The bearer token, or the password of basic authentication.
fn given_token(headers: &HeaderMap) -> Option<Vec<u8>> {
    bearer_token(headers).map(<[u8]>::to_vec).or_else(|| Some(basic_login(headers)?.1))
}

/// The user's name and the password of basic authentication.
pub(super) fn basic_login(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let pair = credentials(headers, b"Basic").and_then(decode_base64)?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some((pair[..colon].to_vec(), pair[colon + 1..].to_vec()))
}

/// The token in `Authorization: Bearer TOKEN`.
pub fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    credentials(headers, b"Bearer")
}

/// What follows the scheme in `Authorization`, if the header has this scheme.
fn credentials<'a>(headers: &'a HeaderMap, scheme: &[u8]) -> Option<&'a [u8]> {
    let value = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes)?;
    let (given, rest) = value.split_at(value.iter().position(|byte| *byte == b' ')?);
    given.eq_ignore_ascii_case(scheme).then(|| rest.trim_ascii())
}

/// Compares in constant time. It compares digests, since `ct_eq` returns early if the lengths differ.
fn constant_time_eq(given: &[u8], token: &[u8]) -> bool {
    Sha256::digest(given)[..].ct_eq(&Sha256::digest(token)[..]).into()
}

/// Decodes base64 (RFC 4648) with any amount of padding. Bits that do not fill a byte are ignored.
pub fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(&STANDARD, NO_PAD.with_decode_allow_trailing_bits(true));
    let digits = match str::from_utf8(text).ok()?.trim_end_matches('=') {
        // The decoder refuses a last group of a single digit.
        digits if digits.len() % 4 == 1 => digits.strip_suffix(|digit: char| STANDARD.as_str().contains(digit))?,
        digits => digits,
    };
    LENIENT.decode(digits).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_and_surplus_bits_are_ignored() {
        for text in ["Zg", "Zg=", "Zg==", "Zg=====", "Zh"] {
            assert_eq!(decode_base64(text.as_bytes()).unwrap(), b"f", "{text}");
        }
        assert_eq!(decode_base64(b"Zm9vY").unwrap(), b"foo");
        for text in ["Zm9v!", "Zg==Zg", "Zg==Z", "Zm 9v"] {
            assert_eq!(decode_base64(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn the_token_is_a_bearer_token_or_a_password() {
        let admitted = |authorization: &str| {
            let value = HeaderValue::from_bytes(authorization.as_bytes()).unwrap();
            carries("open sesame", &[(AUTHORIZATION, value)].into_iter().collect())
        };
        assert!(carries("", &HeaderMap::new()) && !carries("open sesame", &HeaderMap::new()));
        for right in
            ["Bearer open sesame", "bearer  open sesame", "Basic eDpvcGVuIHNlc2FtZQ==", "basic Om9wZW4gc2VzYW1l"]
        {
            assert!(admitted(right), "{right}");
        }
        for wrong in [
            "",
            "Bearer",
            "Bearer ",
            "Bearer open",
            "Bearer open sesame!",
            "open sesame",
            "Basic",
            "Basic eDpvcGVu",
            "Basic ====",
            "Basic \u{e9}",
            "Basic b3BlbiBzZXNhbWU=",
            "Digest open sesame",
        ] {
            assert!(!admitted(wrong), "{wrong}");
        }
    }
}
