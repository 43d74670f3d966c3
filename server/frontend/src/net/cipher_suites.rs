//! The TLS versions and cipher suites that `tls-protocols`, `tls-ciphers` and `tls-ciphersuites` allow.

use larder_client::crypto_provider;
use larder_config::{SettingName, Settings, setting};
use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, SupportedCipherSuite};
use std::sync::Arc;

pub(super) const SETTINGS: [SettingName; 3] =
    [setting!("tls-protocols"), setting!("tls-ciphers"), setting!("tls-ciphersuites")];

/// A cipher suite, its name in OpenSSL, and the words that select it beside its names and [`OF_ALL`].
type Suite = (CipherSuite, &'static str, &'static str);

const TLS_12: [Suite; 6] = {
    use CipherSuite::*;
    [
        (
            TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
            "ECDHE-ECDSA-AES128-GCM-SHA256",
            "ECDSA aECDSA AES AES128 AESGCM FIPS",
        ),
        (TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, "ECDHE-RSA-AES128-GCM-SHA256", "aRSA AES AES128 AESGCM FIPS"),
        (TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, "ECDHE-ECDSA-CHACHA20-POLY1305", "ECDSA aECDSA CHACHA20"),
        (TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, "ECDHE-RSA-CHACHA20-POLY1305", "aRSA CHACHA20"),
        (
            TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
            "ECDHE-ECDSA-AES256-GCM-SHA384",
            "ECDSA aECDSA AES AES256 AESGCM FIPS",
        ),
        (TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, "ECDHE-RSA-AES256-GCM-SHA384", "aRSA AES AES256 AESGCM FIPS"),
    ]
};
const OF_ALL: &str = "ALL DEFAULT HIGH TLSv1.2 ECDH ECDHE EECDH kECDHE kEECDH";
const TLS_13: [Suite; 3] = [
    (CipherSuite::TLS13_AES_128_GCM_SHA256, "TLS_AES_128_GCM_SHA256", ""),
    (CipherSuite::TLS13_CHACHA20_POLY1305_SHA256, "TLS_CHACHA20_POLY1305_SHA256", ""),
    (CipherSuite::TLS13_AES_256_GCM_SHA384, "TLS_AES_256_GCM_SHA384", ""),
];

/// The cryptography for the node's connections, with only the allowed cipher suites. A version without any is off.
///
/// # Errors
/// If a setting cannot be honoured, or allows nothing that the node supports.
pub fn allowed_cryptography(settings: &Settings) -> Result<Arc<CryptoProvider>, String> {
    let [protocols, ciphers, ciphersuites] = SETTINGS;
    let wrong = |name, reason: String| format!("{name} {}: {reason}", settings.get(name));
    let [has_12, has_13] = versions(&settings.get(protocols)).map_err(|reason| wrong(protocols, reason))?;
    let mut allowed = Vec::new();
    for (name, all, is_on) in [(ciphersuites, &TLS_13[..], has_13), (ciphers, &TLS_12, has_12)] {
        let listed = match settings.text(name) {
            _ if !is_on => continue,
            None => all.to_vec(),
            Some(text) if name == ciphers => cipher_list(&text).map_err(|reason| wrong(name, reason))?,
            Some(text) => text.split(':').flat_map(|word| all.iter().find(|it| it.1 == word.trim())).copied().collect(),
        };
        if listed.is_empty() {
            let supported = Vec::from_iter(all.iter().map(|suite| suite.1)).join(":");
            return Err(wrong(name, format!("it allows none of the supported cipher suites, which are {supported}")));
        }
        allowed.extend(listed);
    }
    let provider = Arc::unwrap_or_clone(crypto_provider());
    let find = |suite: &Suite| provider.cipher_suites.iter().find(|known| known.suite() == suite.0).copied();
    let cipher_suites: Vec<SupportedCipherSuite> = allowed.iter().filter_map(find).collect();
    Ok(Arc::new(CryptoProvider { cipher_suites, ..provider }))
}

/// Whether TLS 1.2 and 1.3 are allowed.
fn versions(text: &str) -> Result<[bool; 2], String> {
    let words = Vec::from_iter(text.split_whitespace().map(str::to_ascii_lowercase));
    let known = ["tlsv1", "tlsv1.1", "tlsv1.2", "tlsv1.3"];
    let allowed = [known[2], known[3]].map(|version| words.is_empty() || words.iter().any(|word| word == version));
    if allowed == [false; 2] || words.iter().any(|word| !known.contains(&word.as_str())) {
        return Err("the supported versions are TLSv1.2 and TLSv1.3, separated by a space".to_owned());
    }
    Ok(allowed)
}

/// Evaluates a cipher list as ciphers(1) of OpenSSL describes it. There, too, an unknown word selects nothing.
fn cipher_list(text: &str) -> Result<Vec<Suite>, String> {
    let (mut list, mut available) = (Vec::<Suite>::new(), TLS_12.to_vec());
    for item in text.split([':', ',', ';', ' ']).filter(|item| !item.is_empty()) {
        let words = item.trim_start_matches(['!', '-', '+']);
        let is_meant = |(id, name, aliases): &Suite| {
            let known = || aliases.split(' ').chain(OF_ALL.split(' ')).chain([*name]).chain(id.as_str());
            words.split('+').all(|word| known().any(|known| known == word))
        };
        match item.as_bytes()[0] {
            // These levels exclude no supported cipher suite, and no key that clients accept.
            _ if matches!(item, "@SECLEVEL=0" | "@SECLEVEL=1" | "@SECLEVEL=2") => {}
            _ if item == "@STRENGTH" => list.sort_by_key(|suite| suite.1.contains("AES128")),
            _ if item.contains('@') || item.starts_with("SUITEB") => return Err(format!("{item} is not supported")),
            b'+' => list.sort_by_key(is_meant),
            b'-' => list.retain(|suite| !is_meant(suite)),
            b'!' => [&mut list, &mut available].into_iter().for_each(|it| it.retain(|suite| !is_meant(suite))),
            _ => list.extend(Vec::from_iter(available.iter().filter(|suite| is_meant(suite) && !list.contains(suite)))),
        }
    }
    Ok(list)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn allowed(flags: &[(&str, &str)]) -> Result<usize, String> {
        let flags = Vec::from_iter(flags.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        allowed_cryptography(&Settings::load(None, &flags).unwrap()).map(|provider| provider.cipher_suites.len())
    }

    #[test]
    fn a_setting_that_allows_nothing_is_refused_by_its_name() {
        assert_eq!(allowed(&[]), Ok(crypto_provider().cipher_suites.len()));
        assert_eq!(allowed(&[("tls-protocols", "TLSv1.1 tlsv1.2"), ("tls-ciphersuites", "none")]), Ok(6));
        assert_eq!(allowed(&[("tls-protocols", "TLSv1.3"), ("tls-ciphersuites", "X:TLS_AES_256_GCM_SHA384")]), Ok(1));
        for (name, value) in [
            ("tls-protocols", "TLSv1.1"),
            ("tls-protocols", "TLSv1.2,TLSv1.3"),
            ("tls-ciphers", "AES256-SHA"),
            ("tls-ciphers", "HIGH:@SECLEVEL=4"),
            ("tls-ciphersuites", "TLS_AES_128_CCM_SHA256"),
        ] {
            assert!(allowed(&[(name, value)]).unwrap_err().starts_with(name), "{name} {value}");
        }
    }

    /// The expected suites are the supported ones that `openssl ciphers LIST` of OpenSSL 3 prints.
    #[test]
    fn cipher_lists_select_what_they_do_in_openssl() {
        for (list, expected) in [
            ("DEFAULT:!MEDIUM", &[0, 1, 2, 3, 4, 5][..]),
            ("HIGH:!aNULL:!MD5:!RSA:!SHA256:!SHA384:@STRENGTH", &[0, 1, 2, 3, 4, 5]),
            ("ECDHE+AESGCM:ECDHE+CHACHA20:!AES128", &[2, 3, 4, 5]),
            ("EECDH+aRSA+AES, -AES256", &[1]),
            ("ALL:-AES:AES128:!ECDSA:ECDSA:+CHACHA20", &[1, 3]),
            ("FIPS:@SECLEVEL=2", &[0, 1, 4, 5]),
            ("ECDHE-RSA-AES256-GCM-SHA384:DHE-RSA-AES256-GCM-SHA384", &[5]),
            ("ALL:!kECDHE:ECDHE", &[]),
        ] {
            let found = BTreeSet::from_iter(cipher_list(list).unwrap().iter().map(|suite| suite.1));
            assert_eq!(found, expected.iter().map(|at| TLS_12[*at].1).collect(), "{list}");
        }
    }
}
