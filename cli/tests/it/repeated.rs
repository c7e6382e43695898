//! Tests requests that the client retries because their response was lost.

use attic_node_cli::client::Client;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const LOST: &str = "HTTP/1.1 504 Gateway Time-out\r\nContent-Length: 0\r\n";
const ABSENT: &str = "HTTP/1.1 404 Not Found\r\nContent-Length: 57\r\n";
const WHY: &str = r#"{"code":404,"error":"NotFound","message":"no such pin  "}"#;

/// Deletes a pin on a mock node that sends `responses` in order.
async fn delete_pin(responses: &[&str]) -> bool {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let endpoint = format!("http://{address}").parse().unwrap();
    let client = Client::new(endpoint, None).unwrap();
    let cache = "main".parse().unwrap();
    let responder = async {
        for head in responses {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let body = if *head == ABSENT { WHY } else { "" };
            let response = format!("{head}Connection: close\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    };
    let (deleted, ()) = tokio::join!(client.delete_pin(&cache, "pin"), responder);
    deleted.is_ok()
}

#[tokio::test]
async fn a_404_on_a_retried_delete_is_success() {
    assert_eq!(WHY.len(), 57);
    assert!(delete_pin(&[LOST, ABSENT]).await);
    assert!(!delete_pin(&[ABSENT]).await);
}
