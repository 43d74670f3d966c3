//! Addresses and networks: `10.0.0.7`, `10.1.0.0/16`, `fd00::/8`.

use std::net::IpAddr;

/// A list of networks. Each is a range of addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Networks(Vec<(IpAddr, u32)>);

/// The address as a number whose first bits name the network, and how many bits there are.
fn bits(address: IpAddr) -> (u128, u32) {
    match address.to_canonical() {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96, 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}

impl Networks {
    /// Parses a space-separated list; `None` if an element is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let network = |word: &str| {
            let (address, length) = word.split_once('/').map_or((word, None), |(address, rest)| (address, Some(rest)));
            let address: IpAddr = address.parse().ok()?;
            let most = bits(address).1;
            let length = length.map_or(Some(most), |length| length.parse().ok().filter(|length| *length <= most))?;
            Some((address, length))
        };
        text.split_whitespace().map(network).collect::<Option<_>>().map(Self)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an address is in one of them.
    pub fn contain(&self, address: IpAddr) -> bool {
        let (wanted, family) = bits(address);
        self.0.iter().any(|(network, length)| {
            let (network, its_family) = bits(*network);
            family == its_family && (*length == 0 || (wanted ^ network) >> (128 - length) == 0)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_in_their_networks() {
        let networks = Networks::parse("10.0.0.7  10.1.0.0/16 fd00::/8 192.168.1.9/31").unwrap();
        for (address, is_in) in [
            ("10.0.0.7", true),
            ("::ffff:10.0.0.7", true),
            ("10.0.0.8", false),
            ("10.1.255.255", true),
            ("10.2.0.0", false),
            ("fdff::1", true),
            ("fe00::1", false),
            ("192.168.1.8", true),
            ("192.168.1.10", false),
        ] {
            assert_eq!(networks.contain(address.parse().unwrap()), is_in, "{address}");
        }
        assert!(Networks::parse("0.0.0.0/0").unwrap().contain("9.9.9.9".parse().unwrap()));
        assert!(Networks::parse("").unwrap().is_empty());
        for wrong in ["10.0.0", "10.0.0.0/33", "10.0.0.0/", "fd00::/129", "name"] {
            assert_eq!(Networks::parse(wrong), None, "{wrong}");
        }
    }
}
