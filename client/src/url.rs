//! Parses `redis://` and `rediss://` URLs.

use std::str::FromStr;

use crate::{Address, Error, Options};

/// The port of a URL without one.
const USUAL_PORT: u16 = 6379;
const NO_URL: &str = "neither redis://HOST:PORT nor rediss://HOST:PORT";

/// A parsed `redis://user:password@host:port/database`, or `rediss://` for TLS. Only the host is required. Special
/// characters may be percent-encoded, as in `%40`. `valkey://` and `valkeys://` mean the same. A query may give `db`,
/// `username`, `password` and `ssl`; the parameters of other clients are ignored.
///
/// ```
/// # fn example() -> Result<(), larder_client::Error> {
/// use larder_client::{Client, Options, Tls, Url};
/// use std::time::Duration;
///
/// let url: Url = "rediss://shop:secret@cache.example.org:6380".parse()?;
/// assert_eq!((url.address.port, url.options.user.as_deref()), (6380, Some("shop")));
///
/// // What an address cannot say is set before the client is made.
/// let options = Options { deadline: Duration::from_secs(2), ..url.options };
/// let client = Client::new(url.address, options).with_tls(Tls::new(Some("ca.pem".as_ref()), None)?);
/// # Ok(())
/// # }
/// # assert!(example().unwrap_err().to_string().contains("ca.pem"));
/// ```
#[derive(Clone, Debug)]
pub struct Url {
    /// The server's address.
    pub address: Address,
    /// The user and the password; all other options have their defaults.
    pub options: Options,
    /// The database to select.
    pub database: Option<u64>,
    /// Whether the server speaks TLS.
    pub is_secure: bool,
}

impl FromStr for Url {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self, Error> {
        // The error omits the URL, which may contain a password.
        read(url).map_err(|reason| Error::Invalid(reason.into()))
    }
}

/// The parsed seed addresses of a client of several servers.
#[derive(Debug)]
pub(crate) struct Seeds {
    pub addresses: Vec<Address>,
    /// The caller's options, with the user and password of the addresses if the caller set none.
    pub options: Options,
    /// Whether any address asks for TLS.
    pub is_secure: bool,
    /// The database to select.
    pub database: u64,
}

impl Seeds {
    /// Reads `HOST:PORT`, [`Url`]s, and lists of them with commas.
    pub fn read<S: AsRef<str>>(seeds: &[S], options: Options) -> Result<Self, Error> {
        let (mut addresses, mut urls) = (Vec::new(), Vec::new());
        for seed in seeds.iter().flat_map(|seeds| split(seeds.as_ref())) {
            if seed.contains("://") {
                let url: Url = seed.parse()?;
                addresses.push(url.address.clone());
                urls.push(url);
            } else {
                addresses.push(seed.parse()?);
            }
        }
        let access = |url: &Url| {
            let Url { options: Options { user, password, .. }, database, is_secure, .. } = url.clone();
            (user, password, database.unwrap_or(0), is_secure)
        };
        // The credentials must agree: all nodes have the same users, and the client may connect to any of them.
        if urls.windows(2).any(|pair| access(&pair[0]) != access(&pair[1])) {
            return Err(Error::Invalid(
                "the addresses of one cluster name different users, passwords, databases or protocols".into(),
            ));
        }
        let (user, password, database, is_secure) = urls.first().map_or((None, None, 0, false), access);
        let options = match (&options.user, &options.password) {
            (None, None) => Options { user, password, ..options },
            _ => options,
        };
        Ok(Self { addresses, options, is_secure, database })
    }
}

/// Splits a list of addresses at its commas, but not at those of a password.
fn split(list: &str) -> Vec<String> {
    let parts: Vec<&str> = list.split(',').collect();
    let is_url = |index: usize| parts[index].contains("://");
    let (mut addresses, mut next) = (Vec::new(), 0);
    while next < parts.len() {
        let start = next;
        next += 1;
        if is_url(start) {
            // The last @ before the next URL ends the password.
            let others = (next..parts.len()).take_while(|&index| !is_url(index));
            next = others.filter(|&index| parts[index].contains('@')).last().map_or(next, |end| end + 1);
        }
        addresses.push(parts[start..next].join(",").trim().to_owned());
    }
    addresses.retain(|address| !address.is_empty());
    addresses
}

fn read(url: &str) -> Result<Url, &'static str> {
    let (scheme, rest) = url.trim().split_once("://").ok_or(NO_URL)?;
    let is_secure = match scheme.to_ascii_lowercase().as_str() {
        "redis" | "valkey" => false,
        "rediss" | "valkeys" => true,
        _ => return Err(NO_URL),
    };
    let before_query = &rest[..query_start(rest).unwrap_or(rest.len())];
    let (access, host) = before_query.rfind('@').map_or((None, rest), |at| (Some(&rest[..at]), &rest[at + 1..]));
    let (host, query) = host.split_once('?').unwrap_or((host, ""));
    let (host, database) = host.split_once('/').unwrap_or((host, ""));
    let database = match database {
        "" => None,
        number => {
            Some(number.parse().map_err(|_| "the database, which follows the host and a slash, is not a number")?)
        }
    };
    let address = host.parse().unwrap_or_else(|_| Address::new(host.trim_matches(['[', ']']), USUAL_PORT));
    let (user, password) = access.map_or((None, None), |access| match access.split_once(':') {
        Some((user, password)) => (Some(decoded(user)), Some(decoded(password))),
        None => (None, Some(decoded(access))),
    });
    let options = Options { user: user.filter(|user| !user.is_empty()), password, ..Options::default() };
    if address.host.is_empty() {
        return Err(NO_URL);
    }
    let mut url = Url { address, options, database, is_secure };
    for (name, value) in query.split('&').filter_map(|parameter| parameter.split_once('=')) {
        match name.to_ascii_lowercase().as_str() {
            "db" | "database" => url.database = Some(value.parse().map_err(|_| "the database is not a number")?),
            "user" | "username" => url.options.user = Some(decoded(value)),
            "password" => url.options.password = Some(decoded(value)),
            "ssl" | "tls" => url.is_secure |= !["false", "0", "no"].iter().any(|no| value.eq_ignore_ascii_case(no)),
            _ => {}
        }
    }
    Ok(url)
}

/// The first ? that follows a host and begins a parameter. A password may have a ?, too, and a parameter an @.
fn query_start(rest: &str) -> Option<usize> {
    rest.match_indices('?').map(|(at, _)| at).find(|at| {
        let host = rest[..*at].rsplit('@').next().and_then(|it| it.split('/').next()).unwrap_or_default();
        let is_host =
            !host.starts_with(':') && (!host.contains(':') || host.ends_with(']') || host.parse::<Address>().is_ok());
        let name = rest[at + 1..].split_once('=').map(|(name, _)| name);
        is_host && name.is_some_and(|name| name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_-".contains(&byte)))
    })
}

/// Decodes percent-encoding.
fn decoded(text: &str) -> String {
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
    while let Some((first, others)) = rest.split_first() {
        let code = || std::str::from_utf8(others.get(..2)?).ok().and_then(|code| u8::from_str_radix(code, 16).ok());
        match (*first == b'%').then(code).flatten() {
            Some(byte) => {
                bytes.push(byte);
                rest = &others[2..];
            }
            None => {
                bytes.push(*first);
                rest = others;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_with_passwords_are_read() {
        for (url, expected) in [
            ("redis://10.0.0.1", Some(("10.0.0.1:6379", None, None))),
            ("redis://db:7000/", Some(("db:7000", None, None))),
            ("redis://db:7000/x", None),
            ("redis://:p%40ss@db:7000", Some(("db:7000", None, Some("p@ss")))),
            ("redis://:p@ss:w/rd@db:7000/3", Some(("db:7000", None, Some("p@ss:w/rd")))),
            ("redis://me:a:b@[::1]:1", Some(("[::1]:1", Some("me"), Some("a:b")))),
            ("rediss://db", Some(("db:6379", None, None))),
            ("redis://100%@db", Some(("db:6379", None, Some("100%")))),
            ("Valkey://db/0?protocol=3", Some(("db:6379", None, None))),
            ("redis://:a?b@db:1?socket_timeout=5", Some(("db:1", None, Some("a?b")))),
            ("redis://db?username=me&password=p@ss", Some(("db:6379", Some("me"), Some("p@ss")))),
            ("redis://u:p?x=y@db/0?name=a@b", Some(("db:6379", Some("u"), Some("p?x=y")))),
            ("redis://", None),
            ("dump.rdb", None),
        ] {
            let found = url.parse::<Url>().ok();
            let found = found.map(|url| (url.address.to_string(), url.options.user, url.options.password));
            let found = found.as_ref().map(|(at, user, password)| (at.as_str(), user.as_deref(), password.as_deref()));
            assert_eq!(found, expected, "{url}");
        }
    }

    #[test]
    fn a_query_can_only_add_tls() {
        let secure = ["valkeys://db", "redis://db?ssl=True", "rediss://db?ssl=false", "redis://db?ssl=false&db=2"];
        let found = secure.map(|url| url.parse::<Url>().map(|url| (url.is_secure, url.database)).unwrap());
        assert_eq!(found, [(true, None), (true, None), (true, None), (false, Some(2))]);
    }

    #[test]
    fn a_database_is_a_number() {
        let error = "redis://:secret@db/abc".parse::<Url>().unwrap_err().to_string();
        assert!(error.contains("database") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn lists_are_split_at_commas_that_are_in_no_password() {
        for (list, expected) in [
            ("a:1,b:2", &["a:1", "b:2"][..]),
            (" a:1, b:2,,", &["a:1", "b:2"]),
            ("redis://a,redis://b:2", &["redis://a", "redis://b:2"]),
            ("redis://:p,w@a:1,b:2, redis://:p,w@c", &["redis://:p,w@a:1", "b:2", "redis://:p,w@c"]),
            ("a:1,rediss://b,c:3", &["a:1", "rediss://b", "c:3"]),
            (" , ", &[]),
        ] {
            assert_eq!(split(list), expected, "{list}");
        }
    }

    #[test]
    fn the_addresses_of_a_cluster_agree() {
        let read = |seeds: &[&str], options| {
            let Seeds { addresses, options, is_secure, .. } =
                Seeds::read(seeds, options).map_err(|error| error.to_string())?;
            let addresses: Vec<_> = addresses.iter().map(Address::to_string).collect();
            Ok::<_, String>((addresses.join(" "), options.user, options.password, is_secure))
        };
        let some = |text: &str| Some(text.to_owned());
        let plain = Options::default;
        assert_eq!(read(&["a:1", "[::1]:2"], plain()).unwrap(), ("a:1 [::1]:2".into(), None, None, false));
        assert_eq!(
            read(&["rediss://me:pw@a", "b:1", "rediss://me:pw@c:2"], plain()).unwrap(),
            ("a:6379 b:1 c:2".into(), some("me"), some("pw"), true)
        );
        let other = Options { password: some("other"), ..plain() };
        assert_eq!(read(&["redis://me:pw@a:1"], other).unwrap(), ("a:1".into(), None, some("other"), false));
        for seeds in [
            &["redis://:x@a", "redis://:y@b"][..],
            &["redis://a", "rediss://b"],
            &["redis://a/1", "redis://b"],
            &["http://a"],
        ] {
            assert!(read(seeds, plain()).is_err(), "{seeds:?}");
        }
    }
}
