//! Authentication of HTTP requests with `http-token`.

use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};

/// Whether a request carries `token`. An empty token admits all requests.
pub(super) fn admits(token: &str, headers: &HeaderMap) -> bool {
    if token.is_empty() {
        return true;
    }
    let Some(given) = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes) else { return false };
    let Some(space) = given.iter().position(|byte| *byte == b' ') else { return false };
    let (scheme, given) = (&given[..space], given[space..].trim_ascii());
    if scheme.eq_ignore_ascii_case(b"Bearer") {
        return constant_time_eq(given, token.as_bytes());
    }
    scheme.eq_ignore_ascii_case(b"Basic")
        && base64(given).is_some_and(|pair| {
            let password = pair.iter().position(|byte| *byte == b':').map_or(&[][..], |at| &pair[at + 1..]);
            constant_time_eq(password, token.as_bytes())
        })
}

/// Compares in constant time.
fn constant_time_eq(given: &[u8], token: &[u8]) -> bool {
    let differences = (0..token.len()).fold(0, |all, at| all | (given.get(at).copied().unwrap_or(0) ^ token[at]));
    differences == 0 && given.len() == token.len()
}

/// Decodes base 64 (RFC 4648), padded or not.
fn base64(text: &[u8]) -> Option<Vec<u8>> {
    let digits = text.iter().rposition(|byte| *byte != b'=').map_or(&[][..], |last| &text[..=last]);
    let (mut bits, mut count, mut bytes) = (0u32, 0, Vec::with_capacity(digits.len() * 3 / 4));
    for digit in digits {
        let value = match digit {
            b'A'..=b'Z' => digit - b'A',
            b'a'..=b'z' => digit - b'a' + 26,
            b'0'..=b'9' => digit - b'0' + 52,
            b'+' => 62,
            b'/' => 63,
            _ => return None,
        };
        bits = bits << 6 | u32::from(value);
        count += 6;
        if count >= 8 {
            count -= 8;
            bytes.push((bits >> count) as u8);
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_a_bearer_token_or_a_password() {
        let admitted = |authorization: &str| {
            let value = HeaderValue::from_str(authorization).unwrap();
            admits("open sesame", &[(AUTHORIZATION, value)].into_iter().collect())
        };
        assert!(admits("", &HeaderMap::new()) && !admits("open sesame", &HeaderMap::new()));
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
