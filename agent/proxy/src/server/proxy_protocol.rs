//! HAProxy's PROXY protocol, versions 1 and 2: a load balancer reports the client's address.

use std::io;
use std::net::IpAddr;

use super::socket::Socket;

const TEXT: &[u8] = b"PROXY ";
const MAX_TEXT: usize = 107;
pub(super) const BINARY: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const BINARY_HEAD: usize = 16;

#[derive(Debug, PartialEq)]
enum Header {
    Incomplete,
    Invalid,
    /// Without a client, the connection is the balancer's own.
    Complete {
        length: usize,
        client: Option<IpAddr>,
    },
}

/// Consumes the header. It is optional, because health checks often lack it.
pub(super) async fn read(socket: &mut Socket) -> io::Result<Option<IpAddr>> {
    let parse: fn(&[u8]) -> Header = if socket.starts_with(TEXT).await? {
        parse_text
    } else if socket.starts_with(BINARY).await? {
        parse_binary
    } else {
        return Ok(None);
    };
    loop {
        match parse(&socket.pending) {
            Header::Incomplete => socket.fill().await?,
            Header::Invalid => return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid PROXY protocol header")),
            Header::Complete { length, client } => {
                socket.consume(length);
                return Ok(client.map(|client| client.to_canonical()));
            }
        }
    }
}

fn parse_text(data: &[u8]) -> Header {
    let Some(end) = data[..data.len().min(MAX_TEXT)].windows(2).position(|pair| pair == b"\r\n") else {
        return if data.len() < MAX_TEXT { Header::Incomplete } else { Header::Invalid };
    };
    let line = String::from_utf8_lossy(&data[..end]);
    let client = match line.split(' ').collect::<Vec<_>>()[..] {
        [_, "UNKNOWN", ..] => None,
        [_, family, source, destination, from, to] => {
            let address = |text: &str| {
                text.parse::<IpAddr>().ok().filter(|address| family == if address.is_ipv4() { "TCP4" } else { "TCP6" })
            };
            match (address(source), address(destination), from.parse::<u16>(), to.parse::<u16>()) {
                (Some(source), Some(_), Ok(_), Ok(_)) => Some(source),
                _ => return Header::Invalid,
            }
        }
        _ => return Header::Invalid,
    };
    Header::Complete { length: end + 2, client }
}

fn parse_binary(data: &[u8]) -> Header {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    let Some(&[command, family, high, low]) = data.get(BINARY.len()..BINARY_HEAD) else { return Header::Incomplete };
    let length = BINARY_HEAD + usize::from(u16::from_be_bytes([high, low]));
    let Some(addresses) = data.get(BINARY_HEAD..length) else { return Header::Incomplete };
    let client = match (command, family >> 4) {
        (LOCAL, _) | (PROXY, 0 | 3) => None,
        (PROXY, 1) if addresses.len() >= 12 => addresses.first_chunk::<4>().map(|bytes| IpAddr::from(*bytes)),
        (PROXY, 2) if addresses.len() >= 36 => addresses.first_chunk::<16>().map(|bytes| IpAddr::from(*bytes)),
        _ => return Header::Invalid,
    };
    Header::Complete { length, client }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::mutation::variations;

    fn complete(length: usize, client: &str) -> Header {
        Header::Complete { length, client: client.parse().ok() }
    }

    #[test]
    fn text_headers_are_checked_and_bounded() {
        assert_eq!(parse_text(b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\nGET"), complete(36, "192.0.2.1"));
        assert_eq!(parse_text(b"PROXY TCP6 2001:db8::1 ::2 1 2\r\n"), complete(32, "2001:db8::1"));
        assert_eq!(parse_text(b"PROXY UNKNOWN\r\n"), complete(15, ""));
        assert_eq!(parse_text(b"PROXY TCP4 192.0.2.1"), Header::Incomplete);
        for line in ["PROXY TCP4 ::1 ::2 1 2\r\n", "PROXY TCP4 192.0.2.1 192.0.2.2 1 65536\r\n", "PROXY \r\n"] {
            assert_eq!(parse_text(line.as_bytes()), Header::Invalid, "{line}");
        }
        assert_eq!(parse_text(&[b'P'; MAX_TEXT]), Header::Invalid);
    }

    #[test]
    fn binary_headers_skip_extensions_and_survive_any_changed_byte() {
        let header = [BINARY, &[0x21, 0x11, 0, 16, 192, 0, 2, 1, 192, 0, 2, 2, 0, 1, 0, 2, 4, 0, 1, 0]].concat();
        assert_eq!(parse_binary(&header), complete(32, "192.0.2.1"));
        assert_eq!(parse_binary(&[BINARY, &[0x20, 0, 0, 0]].concat()), complete(16, ""));
        assert_eq!(parse_binary(&[BINARY, &[0x21, 0x21, 0, 1, 0]].concat()), Header::Invalid);
        for index in 0..header.len() {
            assert_eq!(parse_binary(&header[..index]), Header::Incomplete);
            for byte in 0..=u8::MAX {
                let mut changed = header.clone();
                changed[index] = byte;
                assert!(!matches!(parse_binary(&changed), Header::Complete { length, .. } if length > changed.len()));
            }
        }
    }

    /// The result for a connection must not depend on how its bytes arrive, or on what follows the header.
    fn check_variations(parse: fn(&[u8]) -> Header, inputs: &[&[u8]]) {
        let mut accepted = 0;
        for data in variations(inputs, &["\r\n", " ", "UNKNOWN", "TCP6", "::ffff:"], 256) {
            let (header, text) = (parse(&data), data.escape_ascii());
            if header != Header::Incomplete {
                assert_eq!(parse(&[data.as_slice(), b" 1\r\n".as_slice()].concat()), header, "{text}");
            }
            if let Header::Complete { length, .. } = header {
                accepted += 1;
                assert_eq!(parse(&data[..length]), header, "{text}");
                assert!((0..length).all(|end| parse(&data[..end]) == Header::Incomplete), "{text}");
            }
        }
        assert!(accepted > 100, "{accepted}");
    }

    #[test]
    fn a_mutated_header_is_decided_by_its_own_bytes() {
        let text: [&[u8]; 3] = [
            b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\nGET / HTTP/1.0\r\n\r\n",
            b"PROXY TCP6 2001:db8::1 ::2 65535 443\r\n\x16\x03\x01",
            b"PROXY UNKNOWN a b\r\n",
        ];
        check_variations(parse_text, &text);
        let binary = |family: u8, length: u8| [BINARY, &[0x21, family, 0, length], &[7; 48]].concat();
        let all = [binary(0x11, 12), binary(0x21, 40), binary(0, 0)];
        check_variations(parse_binary, &all.each_ref().map(Vec::as_slice));
    }
}
