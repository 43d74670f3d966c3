//! Tokens. A token is `USER:PASSWORD`, or that text in base64.
//!
//! So no node stores tokens, each node can check them, and a token is revoked together with its password.

use crate::commands::parameters;
use larder_telemetry::decode_base64;
use percent_encoding::percent_decode_str;

/// The query parameter that may carry the token.
pub(crate) const PARAMETER: &[u8] = b"_token";

/// What a token claims. It has no `Debug`, so that it cannot be logged by accident.
pub struct Login {
    pub name: Vec<u8>,
    pub password: Vec<u8>,
}

impl Login {
    /// `None` if the token is malformed.
    pub fn of(token: &[u8]) -> Option<Self> {
        Self::split(token).or_else(|| {
            let standard = token.iter().map(|digit| match digit {
                b'-' => b'+',
                b'_' => b'/',
                digit => *digit,
            });
            Self::split(&decode_base64(&standard.collect::<Vec<_>>())?)
        })
    }

    fn split(text: &[u8]) -> Option<Self> {
        let colon = memchr::memchr(b':', text)?;
        Some(Self { name: text[..colon].to_vec(), password: text[colon + 1..].to_vec() })
    }
}

/// The token in a query. A `+` in it is a digit of base64, not a space.
pub(crate) fn in_query(query: &str) -> Option<Vec<u8>> {
    parameters(query).find(|(name, _)| name == PARAMETER).map(|(_, token)| percent_decode_str(token).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_a_name_and_a_password() {
        let login = |token: &str| Login::of(token.as_bytes()).map(|login| (login.name, login.password));
        for token in ["a:b:>>>???", "YTpiOj4+Pj8/Pw==", "YTpiOj4-Pj8_Pw"] {
            assert_eq!(login(token), Some((b"a".to_vec(), b"b:>>>???".to_vec())), "{token}");
        }
        for token in ["", "password", "c2VjcmV0", "not base64"] {
            assert_eq!(login(token), None, "{token}");
        }
    }

    #[test]
    fn a_query_may_carry_the_token() {
        assert_eq!(in_query("EX=1&_token=a%3Ab+c=").unwrap(), b"a:b+c=");
        assert_eq!(in_query("%5Ftoken=a").unwrap(), b"a");
        assert_eq!(in_query("token=a&x=_token"), None);
    }
}
