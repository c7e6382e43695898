//! An OpenTelemetry span collector (JSON over HTTP).

use std::io::{BufRead, BufReader, Read, Result, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::Value;

/// Stores received spans. The server runs until the process exits.
#[derive(Debug)]
pub struct SpanCollector {
    address: SocketAddr,
    received: Arc<Mutex<Vec<Value>>>,
}

impl SpanCollector {
    /// Starts an empty collector.
    #[track_caller]
    pub fn serve() -> SpanCollector {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("bind");
        let address = listener.local_addr().expect("an address");
        let received = Arc::new(Mutex::new(Vec::new()));
        let keeps = Arc::clone(&received);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let keeps = Arc::clone(&keeps);
                // An error means the client disconnected.
                thread::spawn(move || drop(take(stream, &keeps)));
            }
        });
        SpanCollector { address, received }
    }

    /// The URL to configure on nodes.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// All spans so far.
    pub fn spans(&self) -> Vec<Value> {
        let received = self.received.lock().expect("no panic under this lock");
        let each = |value: &Value, key: &str| value[key].as_array().cloned().unwrap_or_default();
        { received.iter() }
            .flat_map(|body| each(body, "resourceSpans"))
            .flat_map(|resource| each(&resource, "scopeSpans"))
            .flat_map(|scope| each(&scope, "spans"))
            .collect()
    }
}

fn take(mut stream: TcpStream, keeps: &Mutex<Vec<Value>>) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let (mut line, mut len) = (String::new(), 0);
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let is_ours = line.starts_with("POST /v1/traces ");
        while line.trim() != "" {
            line.clear();
            reader.read_line(&mut line)?;
            let lower = line.to_lowercase();
            if let Some(announced) = lower.strip_prefix("content-length: ") {
                len = announced.trim().parse().expect("a length");
            }
        }
        let mut body = vec![0; len];
        reader.read_exact(&mut body)?;
        if is_ours {
            let body = serde_json::from_slice(&body).expect("JSON");
            keeps.lock().expect("no panic under this lock").push(body);
        }
        let answer =
            "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}";
        stream.write_all(answer.as_bytes())?;
    }
}
