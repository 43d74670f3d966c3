//! The PROXY protocol: a proxy sends the client's address before the client's first byte.
//!
//! ```text
//! version 1: "PROXY TCP4 client proxy client-port proxy-port\r\n", or "PROXY UNKNOWN ...\r\n"
//! version 2: signature (12 bytes), version and command, family, length of the rest (u16), addresses, more
//! ```

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
const LINE_START: &[u8] = b"PROXY ";
/// The longest line of version 1, with its end.
const LINE_BYTES_MAX: usize = 107;
/// Version 2 with the command PROXY; LOCAL is for checks by the proxy itself.
const PROXIED: u8 = 0x21;
const LOCAL: u8 = 0x20;
const TCP4: u8 = 0x11;
const TCP6: u8 = 0x21;
/// Timeout for the header, which a proxy sends as soon as it connects.
pub(super) const TIME: Duration = Duration::from_secs(5);

fn foreign() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a proxy must begin with the PROXY protocol (proxy-protocol-from)")
}

/// Reads just the header. Returns the client's address; `None` for the proxy's own connections, or if the address is
/// unknown.
pub(super) async fn client_address(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let mut start = [0; SIGNATURE.len()];
    stream.read_exact(&mut start).await?;
    if start == SIGNATURE {
        return version_2(stream).await;
    }
    if !start.starts_with(LINE_START) {
        return Err(foreign());
    }
    let mut line = start.to_vec();
    while !line.ends_with(b"\r\n") {
        if line.len() >= LINE_BYTES_MAX {
            return Err(foreign());
        }
        line.push(stream.read_u8().await?);
    }
    let line = std::str::from_utf8(&line).map_err(|_| foreign())?;
    let mut words = line.trim_end().split(' ').skip(1);
    let (family, address, port) = (words.next(), words.next(), words.nth(1));
    match family {
        Some("TCP4" | "TCP6") => {
            let address = address.and_then(|address| address.parse::<IpAddr>().ok());
            let port = port.and_then(|port| port.parse().ok());
            address.zip(port).map(|parts| Some(SocketAddr::from(parts))).ok_or_else(foreign)
        }
        Some("UNKNOWN") => Ok(None),
        _ => Err(foreign()),
    }
}

async fn version_2(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let (command, family) = (stream.read_u8().await?, stream.read_u8().await?);
    let mut rest = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut rest).await?;
    let port = |at: usize| rest.get(at..at + 2).map(|port| u16::from_be_bytes([port[0], port[1]]));
    match (command, family) {
        (PROXIED, TCP4) => {
            let address = rest.first_chunk::<4>().map(|bytes| IpAddr::V4(Ipv4Addr::from(*bytes)));
            address.zip(port(8)).map(|parts| Some(SocketAddr::from(parts))).ok_or_else(foreign)
        }
        (PROXIED, TCP6) => {
            let address = rest.first_chunk::<16>().map(|bytes| IpAddr::V6(Ipv6Addr::from(*bytes)));
            address.zip(port(32)).map(|parts| Some(SocketAddr::from(parts))).ok_or_else(foreign)
        }
        (PROXIED | LOCAL, _) => Ok(None),
        _ => Err(foreign()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn read(header: &[u8]) -> io::Result<(Option<SocketAddr>, usize)> {
        let mut rest = header;
        let read = client_address(&mut rest).now_or_never().expect("it does not wait");
        read.map(|address| (address, rest.len()))
    }

    fn version_2(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        [&SIGNATURE[..], &[command, family], &(rest.len() as u16).to_be_bytes(), rest, b"PING\r\n"].concat()
    }

    /// What the client sends stays in the stream.
    #[test]
    fn the_clients_address_is_read_and_nothing_else() {
        let four = [[10, 0, 0, 9], [10, 0, 0, 1]].concat();
        let ports = [&4000u16.to_be_bytes()[..], &6379u16.to_be_bytes()].concat();
        let six = [[0xfd; 16], [1; 16]].concat();
        let more = [3, 0, 4, 1, 2, 3, 4];
        for (header, expected) in [
            (b"PROXY TCP4 10.0.0.9 10.0.0.1 4000 6379\r\nPING\r\n".to_vec(), Some("10.0.0.9:4000")),
            (b"PROXY TCP6 fd00::1 fd00::2 4000 6379\r\nPING\r\n".to_vec(), Some("[fd00::1]:4000")),
            (b"PROXY UNKNOWN\r\nPING\r\n".to_vec(), None),
            (b"PROXY UNKNOWN ffff::1 ffff::2 1 2\r\nPING\r\n".to_vec(), None),
            (version_2(PROXIED, TCP4, &[&four[..], &ports, &more].concat()), Some("10.0.0.9:4000")),
            (
                version_2(PROXIED, TCP6, &[&six[..], &ports].concat()),
                Some("[fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd]:4000"),
            ),
            (version_2(LOCAL, 0, &[]), None),
            (version_2(PROXIED, 0x31, &[0; 216]), None),
        ] {
            let expected = expected.map(|address| address.parse().unwrap());
            assert_eq!(read(&header).unwrap(), (expected, 6), "{}", header.escape_ascii());
        }
    }

    #[test]
    fn invalid_headers_are_refused() {
        let short = version_2(PROXIED, TCP4, &[1, 2, 3]);
        let long = [&b"PROXY UNKNOWN "[..], &[b'x'; 200]].concat();
        for header in [
            &b"*1\r\n$4\r\nPING\r\n"[..],
            b"PROXY TCP4 10.0.0.9\r\n",
            b"PROXY TCP4 nobody 10.0.0.1 4000 6379\r\n",
            b"PROXY UDP4 1.1.1.1 2.2.2.2 1 2\r\n",
            &version_2(0x11, TCP4, &[0; 12]),
            &short,
            &long,
        ] {
            assert_eq!(read(header).unwrap_err().kind(), io::ErrorKind::InvalidData, "{}", header.escape_ascii());
        }
        assert_eq!(read(b"PROXY TCP4 10.").unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
