//! A small HTTP/1.1 client that can also send malformed requests.
//!
//! Blocking, one thread per connection, so that a test decides byte by byte what is sent and sees
//! byte by byte what comes back. [`Response::complete`] distinguishes a cut body from a whole one.

use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use crate::program::time_max;
use crate::sys::hash_part;

/// A request to be sent.
#[derive(Clone, Debug)]
pub struct Request {
    method: String,
    target: String,
    headers: Vec<(String, String)>,
    body: Option<Vec<u8>>,
}

impl Request {
    /// A request without a body.
    pub fn new(method: &str, target: &str) -> Request {
        Request {
            method: method.to_owned(),
            target: target.to_owned(),
            headers: Vec::new(),
            body: None,
        }
    }

    /// `GET target`.
    pub fn get(target: &str) -> Request {
        Request::new("GET", target)
    }

    /// `HEAD target`.
    pub fn head(target: &str) -> Request {
        Request::new("HEAD", target)
    }

    /// `PUT target` with a body.
    pub fn put(target: &str, body: impl Into<Vec<u8>>) -> Request {
        Request::new("PUT", target).body(body.into())
    }

    /// `POST target` with a body.
    pub fn post(target: &str, body: impl Into<Vec<u8>>) -> Request {
        Request::new("POST", target).body(body.into())
    }

    /// A request with a JSON body.
    pub fn json(method: &str, target: &str, body: &impl serde::Serialize) -> Request {
        let request = Request::new(method, target).header("content-type", "application/json");
        request.body(serde_json::to_vec(body).expect("JSON"))
    }

    /// `GET` of the narinfo of a store path.
    pub fn narinfo(cache: &str, path: &str) -> Request {
        Request::get(&format!("/{cache}/{}.narinfo", hash_part(path)))
    }

    fn body(mut self, body: Vec<u8>) -> Request {
        self.body = Some(body);
        self
    }

    /// With one more header. `Host` and `Content-Length` are sent unless given here.
    pub fn header(mut self, name: &str, value: &str) -> Request {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// With a bearer token.
    pub fn token(self, token: &str) -> Request {
        self.header("Authorization", &format!("Bearer {token}"))
    }

    /// Sends it over a connection of its own and reads the answer.
    pub fn send(&self, address: SocketAddr) -> Result<Response> {
        Connection::open(address)?.send(self)
    }

    fn to_bytes(&self, address: SocketAddr) -> Vec<u8> {
        let has = |name| header(&self.headers, name).is_some();
        let mut head = format!("{} {} HTTP/1.1\r\n", self.method, self.target);
        if !has("host") {
            head += &format!("Host: {address}\r\n");
        }
        if let Some(body) = &self.body
            && !has("content-length")
            && !has("transfer-encoding")
        {
            head += &format!("Content-Length: {}\r\n", body.len());
        }
        for (name, value) in &self.headers {
            head += &format!("{name}: {value}\r\n");
        }
        let mut bytes = (head + "\r\n").into_bytes();
        bytes.extend_from_slice(self.body.as_deref().unwrap_or_default());
        bytes
    }
}

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// Names in lower case, values as sent, in order.
    pub headers: Vec<(String, String)>,
    /// The body, as far as it came, without transfer encoding.
    pub body: Vec<u8>,
    /// Whether the whole body arrived. A close-delimited body counts as truncated.
    pub complete: bool,
}

impl Response {
    /// Value of the first header of this (lower-case) name.
    pub fn header(&self, name: &str) -> Option<&str> {
        header(&self.headers, name)
    }

    /// The fields of a narinfo in the body, by name; `Sig` lines are joined by a space.
    pub fn fields(&self) -> BTreeMap<String, String> {
        let mut fields = BTreeMap::new();
        for (name, value) in self.text().lines().filter_map(|line| line.split_once(": ")) {
            let field: &mut String = fields.entry(name.to_owned()).or_default();
            if !field.is_empty() {
                field.push(' ');
            }
            field.push_str(value);
        }
        fields
    }

    /// One value of the metrics in the body, by name and labels as written there.
    pub(crate) fn metric(&self, name: &str) -> Option<f64> {
        let text = self.text();
        let start = format!("{name} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&start))?;
        value.trim().parse().ok()
    }

    /// Whether the status acknowledges a write.
    pub fn is_accepted(&self) -> bool {
        matches!(self.status, 200 | 201 | 204)
    }

    /// Panics unless the status acknowledges a write.
    #[track_caller]
    pub fn assert_accepted(&self) {
        assert!(self.is_accepted(), "{} {}", self.status, self.text());
    }

    /// Panics, naming `what`, unless the status is 4xx.
    #[track_caller]
    pub fn assert_refused(&self, what: &str) {
        assert!((400..500).contains(&self.status), "{what}: {}", self.status);
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// One connection, kept alive between requests.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    address: SocketAddr,
    /// Received bytes not yet consumed.
    pending: Vec<u8>,
}

impl Connection {
    /// Connects.
    pub fn open(address: SocketAddr) -> Result<Connection> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(time_max() / 5))?;
        Ok(Connection {
            stream,
            address,
            pending: Vec::new(),
        })
    }

    /// Sends a request without waiting for its answer.
    pub fn begin(&mut self, request: &Request) -> Result<()> {
        self.send_raw(&request.to_bytes(self.address))
    }

    /// Sends a request and reads its answer. An answer that comes while the body is still being
    /// sent is read as well.
    pub fn send(&mut self, request: &Request) -> Result<Response> {
        let sent = self.begin(request);
        let response = self.read_response(request.method == "HEAD");
        // A server may refuse a body and close: its answer matters more than our broken pipe.
        response.or_else(|error| sent.and(Err(error)))
    }

    /// Sends a chunked request and reads the response. Stops sending once the response begins.
    ///
    /// **Errors**: the body cannot be read, which leaves the request unfinished; or there is no answer.
    pub fn send_streamed(&mut self, request: Request, body: &mut impl Read) -> Result<Response> {
        let mut sent = self.begin(&request.header("transfer-encoding", "chunked"));
        let mut buffer = vec![0; 64 << 10];
        while sent.is_ok() && !self.has_response()? {
            let len = read_some(body, &mut buffer)?;
            let head = format!("{len:x}\r\n").into_bytes();
            sent = self.send_raw(&[&head, &buffer[..len], b"\r\n"].concat());
            if len == 0 {
                break;
            }
        }
        let response = self.read_response(false);
        response.or_else(|error| sent.and(Err(error)))
    }

    /// Whether the server has sent data or closed. Never blocks.
    fn has_response(&self) -> Result<bool> {
        self.stream.set_nonblocking(true)?;
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false)?;
        let silent =
            |error: &Error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted);
        Ok(!peeked.as_ref().is_err_and(silent))
    }

    /// Sends bytes as they are.
    pub fn send_raw(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes)
    }

    /// Closes the sending half.
    pub fn finish_sending(&self) {
        // The socket may be closed already.
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// Reads the head of an answer and leaves its body unread.
    fn read_head(&mut self) -> Result<Response> {
        let head = self.read_until(b"\r\n\r\n")?;
        parse_head(&head).ok_or_else(|| invalid(&head))
    }

    /// Reads an answer; `bodiless` when it is to a `HEAD`.
    pub fn read_response(&mut self, bodiless: bool) -> Result<Response> {
        let mut response = self.read_head()?;
        while (100..200).contains(&response.status) {
            response = self.read_head()?;
        }
        if bodiless || matches!(response.status, 204 | 304) {
            return Ok(response);
        }
        let read = if response.header("transfer-encoding") == Some("chunked") {
            self.read_chunked(&mut response.body)
        } else if let Some(length) = response.header("content-length") {
            let length = length.parse().map_err(|_| invalid(length.as_bytes()))?;
            self.read_exactly(length, &mut response.body)
        } else {
            self.read_exactly(usize::MAX, &mut response.body)
        };
        response.complete = read.is_ok();
        Ok(response)
    }

    /// Reads `length` bytes of body.
    pub fn read_body(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut body = Vec::with_capacity(length);
        self.read_exactly(length, &mut body)?;
        Ok(body)
    }

    /// Reads and discards `length` body bytes.
    pub fn skip_body(&mut self, length: usize) -> Result<()> {
        let mut left = length.saturating_sub(self.pending.len());
        self.pending.clear();
        let mut buffer = vec![0; 256 << 10];
        while left > 0 {
            match read_some(&mut self.stream, &mut buffer)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                n => left = left.saturating_sub(n),
            }
        }
        Ok(())
    }

    /// Sends a `GET`, reads the head of a 200, and returns the length of the body.
    #[track_caller]
    pub fn begin_download(&mut self, target: &str) -> usize {
        self.begin(&Request::get(target)).expect("send a request");
        let head = self.read_head().expect("an answer");
        assert_eq!(head.status, 200, "{target}");
        let length = head.header("content-length").expect("a length");
        length.parse().expect("a number")
    }

    /// Sends a `GET`, discards the body and returns its length.
    #[track_caller]
    pub fn download(&mut self, target: &str) -> usize {
        let length = self.begin_download(target);
        self.skip_body(length).expect("a whole body");
        length
    }

    /// Moves up to `length` body bytes to `into`, keeping partial data on error.
    fn read_exactly(&mut self, length: usize, into: &mut Vec<u8>) -> Result<()> {
        let mut left = length;
        loop {
            let take = left.min(self.pending.len());
            into.extend_from_slice(&self.pending[..take]);
            self.pending.drain(..take);
            left -= take;
            if left == 0 {
                return Ok(());
            }
            self.fill()?;
        }
    }

    fn read_chunked(&mut self, into: &mut Vec<u8>) -> Result<()> {
        loop {
            let line = self.read_until(b"\r\n")?;
            let size = line.split(|&b| b == b';').next().unwrap_or_default();
            let size = usize::from_str_radix(&String::from_utf8_lossy(size), 16)
                .map_err(|_| invalid(&line))?;
            self.read_exactly(size, into)?;
            if !self.read_until(b"\r\n")?.is_empty() {
                return Err(invalid(b"chunk end"));
            }
            if size == 0 {
                return Ok(());
            }
        }
    }

    /// Consumes the bytes through the next `mark`, and returns those before it.
    fn read_until(&mut self, mark: &[u8]) -> Result<Vec<u8>> {
        loop {
            if let Some(end) = self.pending.windows(mark.len()).position(|w| w == mark) {
                return Ok(self.pending.drain(..end + mark.len()).take(end).collect());
            }
            self.fill()?;
        }
    }

    fn fill(&mut self) -> Result<()> {
        let mut buffer = [0; 64 << 10];
        match read_some(&mut self.stream, &mut buffer)? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            n => {
                self.pending.extend_from_slice(&buffer[..n]);
                Ok(())
            }
        }
    }
}

/// Reads, retrying on `EINTR`. Any signal interrupts a read with a timeout, e.g. when another
/// thread's child exits during a spawn or the process was stopped.
fn read_some(stream: &mut impl Read, buffer: &mut [u8]) -> Result<usize> {
    loop {
        match stream.read(buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            outcome => return outcome,
        }
    }
}

fn parse_head(head: &[u8]) -> Option<Response> {
    let text = String::from_utf8_lossy(head);
    let mut lines = text.trim_end().split("\r\n");
    let status_line = lines.next()?.strip_prefix("HTTP/1.")?;
    let status = status_line.get(2..5)?.parse().ok()?;
    let header = |line: &str| {
        let (name, value) = line.split_once(':')?;
        Some((name.to_ascii_lowercase(), value.trim().to_owned()))
    };
    let headers = lines.map(header).collect::<Option<_>>()?;
    Some(Response {
        status,
        headers,
        body: Vec::new(),
        complete: true,
    })
}

fn header<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let (_, value) = headers.iter().find(|(n, _)| n.eq_ignore_ascii_case(name))?;
    Some(value)
}

/// Serves a loopback port until the process exits. `handler` maps the head and body of a request to
/// a status, which header lines may follow, and a body.
pub fn serve_http(
    handler: impl Fn(&str, &[u8]) -> (String, Vec<u8>) + Send + Sync + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("an address");
    let exchange = Arc::new(move |stream| {
        let mut client = Connection {
            stream,
            address,
            pending: Vec::new(),
        };
        let head = String::from_utf8_lossy(&client.read_until(b"\r\n\r\n")?).into_owned();
        let length = |line: &str| line.strip_prefix("content-length: ")?.parse().ok();
        let length = head.to_lowercase().lines().find_map(length);
        let (status, body) = handler(&head, &client.read_body(length.unwrap_or(0))?);
        let framing = format!("Content-Length: {}\r\nConnection: close", body.len());
        client.send_raw(format!("HTTP/1.1 {status}\r\n{framing}\r\n\r\n").as_bytes())?;
        client.send_raw(&body)
    });
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let exchange = Arc::clone(&exchange);
            // An error means the client disconnected.
            thread::spawn(move || drop(exchange(stream)));
        }
    });
    address
}

fn invalid(what: &[u8]) -> Error {
    let text = String::from_utf8_lossy(&what[..what.len().min(80)]).into_owned();
    Error::new(ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interrupts two of every three reads.
    struct InterruptingReader<'a> {
        bytes: &'a [u8],
        turn: usize,
    }

    impl Read for InterruptingReader<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
            self.turn += 1;
            match self.turn % 3 {
                0 => self.bytes.read(buffer),
                _ => Err(ErrorKind::Interrupted.into()),
            }
        }
    }

    #[test]
    fn an_interrupted_read_is_retried() {
        let bytes = b"body".as_slice();
        let turn = 0;
        let mut stream = InterruptingReader { bytes, turn };
        let mut buffer = [0; 3];
        let lens = [(); 3].map(|()| read_some(&mut stream, &mut buffer).expect("reads"));
        assert_eq!(lens, [3, 1, 0]);
    }
}
