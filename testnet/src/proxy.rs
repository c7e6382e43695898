//! A proxy that injects faults and logs traffic.
//!
//! It forwards HTTP requests one by one, streaming both bodies. A function of the request head
//! picks each fault; [`FaultProxy::seeded`] fails a random share of requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{HOST, RANGE};
use hyper::service::service_fn;
use hyper::{Request, Response, client, server};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use crate::program::until;
use crate::seed::TestRng;

/// The request data available for choosing a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHead {
    /// Position among all requests of this proxy, from 0.
    pub number: usize,
    /// `GET`, `PUT` …
    pub method: String,
    /// Path and query.
    pub target: String,
    /// The `Range` header.
    pub range: Option<String>,
}

/// The fault to inject into a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyFault {
    /// Nothing.
    None,
    /// Answer with this status without asking the node.
    Status(u16),
    /// Take the request, and answer with this status after [`FaultProxy::release`], without asking
    /// the node.
    LateStatus(u16),
    /// Take the request, and answer 200 with this body without asking the node.
    Swallow(&'static str),
    /// Close the connection without asking the node.
    Close,
    /// Let the node do what is asked, then close the connection instead of answering.
    LoseAnswer,
    /// Close the connection after this many bytes of the answer's body.
    CutAnswer(u64),
    /// Close both connections after this many bytes of the request's body.
    CutRequest(u64),
    /// Wait until [`FaultProxy::release`], then pass it on.
    Hold,
    /// Limit the response body to this many bytes per second until [`FaultProxy::release`].
    Slow(u64),
}

impl ProxyFault {
    /// This fault if `condition` holds, else none.
    pub fn when(self, condition: bool) -> ProxyFault {
        if condition { self } else { ProxyFault::None }
    }
}

/// A request and its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedExchange {
    /// The request.
    pub head: RequestHead,
    /// The injected fault.
    pub fault: ProxyFault,
    /// Status the client saw, if it saw one.
    pub status: Option<u16>,
    /// Bytes of its body that passed.
    pub request_bytes: u64,
    /// Bytes of the answer's body that passed.
    pub response_bytes: u64,
}

/// A proxy on a port of its own, gone when dropped.
pub struct FaultProxy {
    address: SocketAddr,
    shared: Arc<ProxyState>,
    /// Holds every task of the proxy; ends them when dropped.
    _runtime: Runtime,
}

struct ProxyState {
    upstream: Mutex<SocketAddr>,
    decide: FaultChooser,
    limit: Option<RequestLimit>,
    requests: Mutex<Vec<SharedExchange>>,
    /// True once held requests may go on.
    released: watch::Sender<bool>,
}

/// A limit on all requests.
enum RequestLimit {
    BodyLen(u64),
    /// Each request waits this long before it is passed on.
    Delay(Duration),
    /// All request bodies queue for one link.
    Uplink {
        per_second: u64,
        free_at: Mutex<Instant>,
    },
}

type FaultChooser = Box<dyn Fn(&RequestHead) -> ProxyFault + Send + Sync>;
type AnyError = Box<dyn std::error::Error + Send + Sync>;
/// An exchange under way.
type SharedExchange = Arc<Mutex<LoggedExchange>>;

impl FaultProxy {
    /// A proxy that breaks nothing.
    pub fn clean(upstream: SocketAddr) -> FaultProxy {
        FaultProxy::new(upstream, |_| ProxyFault::None)
    }

    /// A proxy that fails this share of all requests, in every way a network has: an error status,
    /// a closed connection, a request cut short, an answer lost after the work was done.
    pub fn seeded(upstream: SocketAddr, seed: TestRng, share: f64) -> FaultProxy {
        let seed = Mutex::new(seed);
        FaultProxy::new(upstream, move |_| {
            let mut seed = lock(&seed);
            if !seed.chance(share) {
                return ProxyFault::None;
            }
            match seed.below(5) {
                0 => ProxyFault::Status(502),
                1 => ProxyFault::Status(503),
                2 => ProxyFault::Close,
                3 => ProxyFault::LoseAnswer,
                _ => ProxyFault::CutRequest(seed.below(1 << 20)),
            }
        })
    }

    /// A proxy that injects the faults chosen by `decide`.
    pub fn new(
        upstream: SocketAddr,
        decide: impl Fn(&RequestHead) -> ProxyFault + Send + Sync + 'static,
    ) -> FaultProxy {
        FaultProxy::build(upstream, Box::new(decide), None)
    }

    /// A proxy that answers 413 to every request body longer than `body_len_max`, as the proxies
    /// of hosting services do.
    pub fn limiting(upstream: SocketAddr, body_len_max: u64) -> FaultProxy {
        FaultProxy::limited(upstream, RequestLimit::BodyLen(body_len_max))
    }

    /// A proxy that delays every request.
    pub fn delaying(upstream: SocketAddr, delay: Duration) -> FaultProxy {
        FaultProxy::limited(upstream, RequestLimit::Delay(delay))
    }

    /// A proxy that limits all request bodies together to `per_second` bytes per second.
    pub fn uplink(upstream: SocketAddr, per_second: u64) -> FaultProxy {
        let free_at = Mutex::new(Instant::now());
        FaultProxy::limited(
            upstream,
            RequestLimit::Uplink {
                per_second,
                free_at,
            },
        )
    }

    fn limited(upstream: SocketAddr, limit: RequestLimit) -> FaultProxy {
        FaultProxy::build(upstream, Box::new(|_| ProxyFault::None), Some(limit))
    }

    fn build(
        upstream: SocketAddr,
        decide: FaultChooser,
        limit: Option<RequestLimit>,
    ) -> FaultProxy {
        let shared = Arc::new(ProxyState {
            upstream: Mutex::new(upstream),
            decide,
            limit,
            requests: Mutex::default(),
            released: watch::Sender::new(false),
        });
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime = runtime.expect("start a runtime");
        let bind = TcpListener::bind("127.0.0.1:0");
        let listener = runtime.block_on(bind).expect("bind");
        let address = listener.local_addr().expect("an address");
        runtime.spawn(accept(listener, Arc::clone(&shared)));
        FaultProxy {
            address,
            shared,
            _runtime: runtime,
        }
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// URL of a cache behind it.
    pub fn url(&self, cache: &str) -> String {
        format!("http://{}/{cache}", self.address)
    }

    /// From now on forwards to `upstream`: the node was restarted on another port.
    pub fn set_upstream(&self, upstream: SocketAddr) {
        *lock(&self.shared.upstream) = upstream;
    }

    /// Stops holding and slowing current and future requests.
    pub fn release(&self) {
        self.shared.released.send_replace(true);
    }

    /// All requests so far, in the order in which they came.
    pub fn log(&self) -> Vec<LoggedExchange> {
        let requests = lock(&self.shared.requests);
        requests.iter().map(|record| lock(record).clone()).collect()
    }

    /// The requests so far whose target contains `text`.
    pub fn requests(&self, text: &str) -> Vec<LoggedExchange> {
        let mut log = self.log();
        log.retain(|exchange| exchange.head.target.contains(text));
        log
    }

    /// Forgets the requests so far.
    pub fn clear_log(&self) {
        lock(&self.shared.requests).clear();
    }

    /// Bytes of request bodies that passed so far.
    pub fn request_bytes(&self) -> u64 {
        self.log().iter().map(|sent| sent.request_bytes).sum()
    }

    /// The number of requests so far that met `fault`.
    pub fn count(&self, fault: ProxyFault) -> usize {
        self.log().iter().filter(|sent| sent.fault == fault).count()
    }

    /// Waits until a request is held.
    #[track_caller]
    pub fn wait_for_held_request(&self) {
        until("a request to be held", || self.count(ProxyFault::Hold) > 0);
    }

    /// How many requests there were of each method and route, for messages.
    pub fn summary(&self) -> BTreeMap<String, usize> {
        let mut summary = BTreeMap::new();
        for LoggedExchange { head, .. } in self.log() {
            let kind = format!("{} {}", head.method, route(&head.target));
            *summary.entry(kind).or_default() += 1;
        }
        summary
    }
}

async fn accept(listener: TcpListener, shared: Arc<ProxyState>) {
    while let Ok((stream, _)) = listener.accept().await {
        let shared = Arc::clone(&shared);
        let _ = stream.set_nodelay(true);
        let serve = service_fn(move |request| handle(request, Arc::clone(&shared)));
        let connection = server::conn::http1::Builder::new()
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(stream), serve);
        // Injected faults make the connection fail, as intended.
        tokio::spawn(async move { drop(connection.await) });
    }
}

/// Answers one request. An error closes the client's connection.
async fn handle(
    request: Request<Incoming>,
    shared: Arc<ProxyState>,
) -> Result<Response<BoxBody<Bytes, AnyError>>, AnyError> {
    let record = shared.record(&request);
    let fault = lock(&record).fault;
    let declared = request.body().size_hint().exact().unwrap_or(0);
    match shared.limit {
        Some(RequestLimit::BodyLen(max)) if declared > max => return Ok(plain(&record, 413)),
        Some(RequestLimit::Delay(delay)) => sleep(delay).await,
        _ => {}
    }
    let mut released = shared.released.subscribe();
    match fault {
        ProxyFault::Status(status) => return Ok(plain(&record, status)),
        ProxyFault::LateStatus(status) => {
            request.into_body().collect().await?;
            drop(released.wait_for(|released| *released).await?);
            return Ok(plain(&record, status));
        }
        ProxyFault::Swallow(text) => {
            request.into_body().collect().await?;
            return Ok(injected_response(&record, 200, text));
        }
        ProxyFault::Close => return Err("closed on purpose".into()),
        ProxyFault::Hold => drop(released.wait_for(|released| *released).await?),
        _ => {}
    }
    let metered = |direction, inner| MeteredBody {
        inner,
        direction,
        record: Arc::clone(&record),
        shared: Arc::clone(&shared),
        is_cut: false,
        pause: None,
        rest: Bytes::new(),
        unsent: watch::Sender::new(()),
    };
    let upstream = *lock(&shared.upstream);
    let request = request.map(|body| metered(BodyDirection::Request, body));
    let (head, body) = forward(request, upstream).await?.into_parts();
    if fault == ProxyFault::LoseAnswer {
        // The node has done its work once its whole answer is here.
        body.collect().await?;
        return Err("answer lost on purpose".into());
    }
    lock(&record).status = Some(head.status.as_u16());
    let body = metered(BodyDirection::Response, body);
    Ok(Response::from_parts(head, body.boxed()))
}

/// Sends the request to the node over a connection of its own.
async fn forward(
    mut request: Request<MeteredBody>,
    upstream: SocketAddr,
) -> Result<Response<Incoming>, AnyError> {
    let stream = TcpStream::connect(upstream).await?;
    stream.set_nodelay(true)?;
    let (mut sender, connection) = client::conn::http1::Builder::new()
        .preserve_header_case(true)
        .handshake(TokioIo::new(stream))
        .await?;
    tokio::spawn(async move { drop(connection.await) });
    let host = upstream.to_string().parse()?;
    request.headers_mut().entry(HOST).or_insert(host);
    Ok(sender.send_request(request).await?)
}

impl ProxyState {
    fn record(&self, request: &Request<Incoming>) -> SharedExchange {
        let target = request.uri().path_and_query();
        let range = request.headers().get(RANGE);
        let mut requests = lock(&self.requests);
        let head = RequestHead {
            number: requests.len(),
            method: request.method().to_string(),
            target: target.map(ToString::to_string).unwrap_or_default(),
            range: range.and_then(|range| Some(range.to_str().ok()?.to_owned())),
        };
        let record = Arc::new(Mutex::new(LoggedExchange {
            fault: (self.decide)(&head),
            head,
            status: None,
            request_bytes: 0,
            response_bytes: 0,
        }));
        requests.push(Arc::clone(&record));
        record
    }
}

/// A body that counts its bytes and fails at the cut point.
struct MeteredBody {
    inner: Incoming,
    direction: BodyDirection,
    record: SharedExchange,
    shared: Arc<ProxyState>,
    is_cut: bool,
    /// Throttles, or delays the error after a cut: hyper discards its buffer on an error.
    pause: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    /// Received but not yet forwarded.
    rest: Bytes,
    /// Closed while hyper holds no [`ForwardedBytes`] of this body.
    unsent: watch::Sender<()>,
}

/// Forwarded bytes. Hyper drops them once they are written to the socket.
struct ForwardedBytes {
    bytes: Bytes,
    _unsent: watch::Receiver<()>,
}

impl AsRef<[u8]> for ForwardedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Clone, Copy)]
enum BodyDirection {
    Request,
    Response,
}

impl MeteredBody {
    /// Takes the part of `rest` that may pass now.
    fn meter(&mut self) -> Result<Bytes, AnyError> {
        let exchange = &mut *lock(&self.record);
        let (passed, limit) = match self.direction {
            BodyDirection::Request => (&mut exchange.request_bytes, self.shared.limit.as_ref()),
            BodyDirection::Response => (&mut exchange.response_bytes, None),
        };
        let cost = |len: u64, rate: u64| Duration::from_secs_f64(len as f64 / rate as f64);
        let mut len = self.rest.len() as u64;
        match (self.direction, exchange.fault) {
            (BodyDirection::Request, ProxyFault::CutRequest(at))
            | (BodyDirection::Response, ProxyFault::CutAnswer(at))
                if *passed + len > at =>
            {
                len = at - *passed;
                self.is_cut = true;
                let unsent = self.unsent.clone();
                self.pause = Some(Box::pin(async move {
                    // Lets hyper write the head, even if no byte of the body follows.
                    yield_now().await;
                    unsent.closed().await;
                }));
            }
            (BodyDirection::Response, ProxyFault::Slow(per_second))
                if !*self.shared.released.borrow() =>
            {
                // Ten pieces per second.
                len = len.min(per_second / 10);
                self.pause = Some(Box::pin(sleep(cost(len, per_second))));
            }
            _ => {}
        }
        *passed += len;
        match limit {
            Some(RequestLimit::BodyLen(max)) if *passed > *max => {
                return Err("body too long".into());
            }
            Some(RequestLimit::Uplink {
                per_second,
                free_at,
            }) => {
                let mut free_at = lock(free_at);
                *free_at = (*free_at).max(Instant::now()) + cost(len, *per_second);
                self.pause = Some(Box::pin(sleep_until(*free_at)));
            }
            _ => {}
        }
        Ok(Bytes::from_owner(ForwardedBytes {
            bytes: self.rest.split_to(len as usize),
            _unsent: self.unsent.subscribe(),
        }))
    }
}

impl Body for MeteredBody {
    type Data = Bytes;
    type Error = AnyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, AnyError>>> {
        if let Some(pause) = self.pause.as_mut() {
            ready!(pause.as_mut().poll(context));
            self.pause = None;
        }
        if self.is_cut {
            return Poll::Ready(Some(Err("cut on purpose".into())));
        }
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.inner).poll_frame(context)?) else {
                return Poll::Ready(None);
            };
            match frame.into_data() {
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        Poll::Ready(Some(self.meter().map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        !self.is_cut && self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

fn plain(record: &SharedExchange, status: u16) -> Response<BoxBody<Bytes, AnyError>> {
    injected_response(record, status, "injected by the test\n")
}

fn injected_response(
    record: &SharedExchange,
    status: u16,
    text: &'static str,
) -> Response<BoxBody<Bytes, AnyError>> {
    lock(record).status = Some(status);
    let body = Full::from(text).map_err(|never| match never {});
    let mut response = Response::new(body.boxed());
    *response.status_mut() = status.try_into().expect("a status code");
    response
}

/// A target without path hashes and session ids.
fn route(target: &str) -> String {
    let particular = |part: &&str| !(part.len() >= 32 && part.is_ascii());
    target
        .split('/')
        .filter(particular)
        .collect::<Vec<_>>()
        .join("/")
}

/// Ignores poisoning, so the log stays readable after a test panics.
fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
