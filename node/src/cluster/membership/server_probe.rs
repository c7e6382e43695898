//! Identifies the server that listens where a joining node has expected a member, so that the error can name it.

use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::network::is_circuit;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Describes the server at `address` in words. Returns `None` for a relayed address, silence or an unknown protocol.
pub(super) async fn identify_server(address: &Multiaddr) -> Option<&'static str> {
    if is_circuit(address) {
        return None;
    }
    let text = address.to_string();
    let ["", _, host, "tcp", port, ..] = text.split('/').collect::<Vec<_>>()[..] else {
        return None;
    };
    let first = timeout(PROBE_TIMEOUT, read_first_bytes(host, port.parse().ok()?));
    match &first.await.ok()?? {
        b"HTTP" => Some("a web server or proxy"),
        // These bytes begin a TLS alert.
        [0x15, 3, ..] => Some("a web server or proxy with TLS"),
        b"SSH-" => Some("an SSH server"),
        _ => None,
    }
}

/// Sends a plain HTTP request and reads the start of the response. A TLS server responds to it too, with an error.
async fn read_first_bytes(host: &str, port: u16) -> Option<[u8; 4]> {
    let mut stream = TcpStream::connect((host, port)).await.ok()?;
    stream.write_all(b"HEAD / HTTP/1.0\r\n\r\n").await.ok()?;
    let mut first = [0; 4];
    stream.read_exact(&mut first).await.ok()?;
    Some(first)
}

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_server_is_known_by_its_first_bytes() {
        for (answer, expected) in [
            (
                &b"HTTP/1.1 400 Bad Request"[..],
                Some("a web server or proxy"),
            ),
            (
                &[0x15, 3, 3, 0, 2, 2, 50],
                Some("a web server or proxy with TLS"),
            ),
            (b"SSH-2.0-OpenSSH", Some("an SSH server")),
            (b"\x13/multistream/1.0.0\n", None),
            (b"", None),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let address = format!("/ip4/127.0.0.1/tcp/{port}").parse().unwrap();
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.read_exact(&mut [0; 19]).await.unwrap();
                stream.write_all(answer).await.unwrap();
            };
            assert_eq!(tokio::join!(identify_server(&address), serve).0, expected);
        }
    }
}
