//! An in-memory bucket with fault injection, for simulations and tests.
//!
//! Futures are always ready, so a simulation may poll them once. No clock or system randomness is
//! used: the same requests hit the same faults.
//!
//! Requests through a [`MemoryBucket`] take effect immediately and in order unless an [`InjectedFault`] applies.
//! [`MemoryBucket::new_shared_client`] creates another client of the same objects, with its own faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use super::{Bucket, BucketError, BucketFuture, Counters, Health, Object, Operation, Page, is_key};
use crate::lock::Mutex;
use crate::split_mix::SplitMix64;

/// A client of an in-memory bucket.
#[derive(Debug)]
pub struct MemoryBucket {
    server: Arc<Mutex<Server>>,
    client: Mutex<Client>,
}

/// A fault injected into a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request is lost and never applied. A read fails as unreachable, a write as unclear.
    RequestLost,
    /// The request is applied, but the response is lost.
    AnswerLost,
    /// The response is lost, and the request is applied after a delay.
    Late {
        /// The delay, in requests from any client.
        requests: u32,
    },
    /// The request succeeds and is applied again after a delay.
    Repeated {
        /// The delay, in requests from any client.
        requests: u32,
    },
    /// The server is busy.
    Busy,
}

/// The probability of each fault, in thousandths. The remaining requests have no fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Chances {
    /// Probability of [`InjectedFault::RequestLost`].
    pub request_lost: u32,
    /// Probability of [`InjectedFault::ResponseLost`].
    pub answer_lost: u32,
    /// Probability of [`InjectedFault::Late`].
    pub late: u32,
    /// Probability of [`InjectedFault::Repeated`].
    pub repeated: u32,
    /// Probability of [`InjectedFault::Busy`].
    pub busy: u32,
    /// Maximum delay of a late or repeated request, in requests.
    pub delay_max: u32,
}

/// State shared by all clients.
#[derive(Debug)]
struct Server {
    objects: BTreeMap<String, Stored>,
    /// Writes and deletions that are yet to be applied, each after this many more requests.
    pending: Vec<(u32, Effect)>,
    /// The previous value of each changed key, oldest first.
    history: VecDeque<(String, Option<Stored>)>,
    /// How many changes listings are behind.
    list_lag: usize,
    page_len: usize,
    now: SystemTime,
    /// Keys of objects in cold storage.
    archived: BTreeSet<String>,
}

#[derive(Clone, Debug)]
struct Stored {
    body: Bytes,
    modified: SystemTime,
}

#[derive(Clone, Debug)]
enum Effect {
    Put(String, Bytes),
    Delete(String),
}

#[derive(Debug, Default)]
struct Client {
    script: VecDeque<(Option<Operation>, Option<Fault>)>,
    random: SplitMix64,
    chances: Chances,
    is_down: bool,
    counters: Counters,
    health: Health,
}

impl Default for MemoryBucket {
    fn default() -> MemoryBucket {
        MemoryBucket::new()
    }
}

impl MemoryBucket {
    /// An empty, fault-free bucket whose clock is set to the Unix epoch.
    pub fn new() -> MemoryBucket {
        let server = Server {
            objects: BTreeMap::new(),
            pending: Vec::new(),
            history: VecDeque::new(),
            list_lag: 0,
            page_len: PAGE_LEN,
            now: SystemTime::UNIX_EPOCH,
            archived: BTreeSet::new(),
        };
        MemoryBucket::client_of(Arc::new(Mutex::new(server)))
    }

    /// Another client of the same objects, without faults of its own.
    pub fn beside(&self) -> MemoryBucket {
        MemoryBucket::client_of(Arc::clone(&self.server))
    }

    fn client_of(server: Arc<Mutex<Server>>) -> MemoryBucket {
        let client = Mutex::<Client>::default();
        // Uploads complete instantly.
        client.lock().health.upload_bytes_per_second = Some(u64::MAX);
        MemoryBucket { server, client }
    }

    /// Injects `faults` into this client's next requests, in order, before any random faults.
    pub fn script(&self, faults: impl IntoIterator<Item = Option<Fault>>) {
        let faults = faults.into_iter().map(|fault| (None, fault));
        self.client.lock().script.extend(faults);
    }

    /// Injects `fault` into the next `operation` not matched by an earlier script entry.
    pub fn script_next(&self, operation: Operation, fault: Fault) {
        let line = (Some(operation), Some(fault));
        self.client.lock().script.push_back(line);
    }

    /// Injects random faults, determined by `seed`, into this client's later requests.
    pub fn chances(&self, seed: u64, chances: Chances) {
        let mut client = self.client.lock();
        client.random = SplitMix64::new(seed);
        client.chances = chances;
    }

    /// Sets whether the server is unreachable from this client.
    pub fn down(&self, is_down: bool) {
        self.client.lock().is_down = is_down;
    }

    /// Sets this client's reported upload speed; `None` means unknown.
    pub fn uplink(&self, bytes_per_second: Option<u64>) {
        self.client.lock().health.upload_bytes_per_second = bytes_per_second;
    }

    /// Makes listings lag by this many changes, at most 64.
    pub fn lists_lag(&self, changes: usize) {
        self.server.lock().list_lag = changes.min(HISTORY_MAX);
    }

    /// Sets the maximum number of objects per page, at least one.
    pub fn page_len(&self, len: usize) {
        self.server.lock().page_len = len.max(1);
    }

    /// Sets the server's clock.
    pub fn clock(&self, now: SystemTime) {
        self.server.lock().now = now;
    }

    /// Applies all delayed writes and deletions now and returns their count.
    pub fn settle(&self) -> usize {
        let mut server = self.server.lock();
        let pending = std::mem::take(&mut server.pending);
        let count = pending.len();
        for (_, effect) in pending {
            server.apply(effect);
        }
        count
    }

    /// Keys and bodies of all objects, bypassing faults.
    pub fn objects(&self) -> BTreeMap<String, Bytes> {
        let server = self.server.lock();
        let objects = server.objects.iter();
        objects
            .map(|(key, stored)| (key.clone(), stored.body.clone()))
            .collect()
    }

    /// Writes an object, bypassing faults, to simulate another writer or corruption.
    pub fn set(&self, key: &str, body: Bytes) {
        self.server.lock().apply(Effect::Put(key.to_owned(), body));
    }

    /// Moves an object to cold storage: it is listed and has a length, and cannot be read.
    pub fn archive(&self, key: &str) {
        self.server.lock().archived.insert(key.to_owned());
    }

    /// Deletes an object, bypassing faults.
    pub fn unset(&self, key: &str) {
        self.server.lock().apply(Effect::Delete(key.to_owned()));
    }

    /// Counts a request, applies its `effect` and runs `read`, as far as its fault allows.
    fn request<T>(
        &self,
        operation: Operation,
        key: &str,
        effect: Option<Effect>,
        read: impl FnOnce(&Server) -> Result<T, BucketError>,
    ) -> Result<T, BucketError> {
        operation.check_key(key)?;
        let mut client = self.client.lock();
        let mut server = self.server.lock();
        let fault = client.fault(operation);
        let received = if client.is_down {
            Err(unreachable("it is down"))
        } else {
            server.receive(operation, key, effect, fault)
        };
        let outcome = received.and_then(|()| read(&server));
        let error = outcome.as_ref().err();
        if !error.is_some_and(BucketError::is_transient) {
            client.health.clock_ahead_seconds = Some(0);
        }
        let has_failed = client.health.record(operation, error, server.now);
        let counters = client.counters.of_mut(operation);
        counters.requests += 1;
        counters.failures += u64::from(has_failed);
        counters.throttled += u64::from(matches!(error, Some(BucketError::Busy { .. })));
        outcome
    }

    /// Reads the `part` of an object and counts its bytes.
    fn read(
        &self,
        key: &str,
        part: impl FnOnce(&Bytes) -> Result<Bytes, BucketError>,
    ) -> BucketFuture<'_, Bytes> {
        let read = |server: &Server| part(server.stored(key)?);
        let outcome = self.request(Operation::Get, key, None, read);
        self.client.lock().counters.get.bytes += outcome.as_ref().map_or(0, Bytes::len) as u64;
        Box::pin(ready(outcome))
    }
}

impl Bucket for MemoryBucket {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()> {
        let len = body.len() as u64;
        let effect = Effect::Put(key.to_owned(), body);
        let outcome = self.request(Operation::Put, key, Some(effect), |_| Ok(()));
        self.client.lock().counters.put.bytes += outcome.as_ref().map_or(0, |()| len);
        Box::pin(ready(outcome))
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BucketFuture<'a, Bytes> {
        if range.is_empty() && is_key(key) {
            return Box::pin(ready(Ok(Bytes::new())));
        }
        self.read(key, |body| {
            let key = key.to_owned();
            let len = body.len() as u64;
            let wanted = range.end;
            if wanted <= len {
                Ok(body.slice(range.start as usize..wanted as usize))
            } else {
                Err(BucketError::Truncated { key, len, wanted })
            }
        })
    }

    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> BucketFuture<'a, Bytes> {
        self.read(key, |body| {
            let key = key.to_owned();
            let len = body.len() as u64;
            if len <= len_max {
                Ok(body.clone())
            } else {
                Err(BucketError::TooLong { key, len, len_max })
            }
        })
    }

    fn head<'a>(&'a self, key: &'a str) -> BucketFuture<'a, Option<u64>> {
        let len = |stored: &Stored| stored.body.len() as u64;
        let read = |server: &Server| Ok(server.objects.get(key).map(len));
        Box::pin(ready(self.request(Operation::Head, key, None, read)))
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, Page> {
        let page = |server: &Server| Ok(server.page(prefix, after));
        Box::pin(ready(self.request(Operation::List, prefix, None, page)))
    }

    fn delete<'a>(&'a self, key: &'a str) -> BucketFuture<'a, ()> {
        let effect = Effect::Delete(key.to_owned());
        let outcome = self.request(Operation::Delete, key, Some(effect), |_| Ok(()));
        Box::pin(ready(outcome))
    }

    fn counters(&self) -> Counters {
        self.client.lock().counters.clone()
    }

    fn health(&self) -> Health {
        self.client.lock().health.clone()
    }
}

impl Server {
    /// Applies the delayed effects that are now due, then this request's. Fails if the client gets
    /// no response.
    fn receive(
        &mut self,
        operation: Operation,
        key: &str,
        effect: Option<Effect>,
        fault: Option<Fault>,
    ) -> Result<(), BucketError> {
        for (delay, effect) in std::mem::take(&mut self.pending) {
            match delay {
                0 => self.apply(effect),
                _ => self.pending.push((delay - 1, effect)),
            }
        }
        if let Some(effect) = effect {
            if let Some(Fault::Late { requests } | Fault::Repeated { requests }) = fault {
                self.pending.push((requests, effect.clone()));
            }
            if let None | Some(Fault::AnswerLost | Fault::Repeated { .. }) = fault {
                self.apply(effect);
            }
        }
        let bucket = NAME.to_owned();
        let reason = match fault {
            None | Some(Fault::Repeated { .. }) => return Ok(()),
            Some(Fault::Busy) => return Err(BucketError::Busy { bucket }),
            Some(Fault::RequestLost) => "the request got lost",
            Some(Fault::AnswerLost) => "the answer got lost",
            Some(Fault::Late { .. }) => "the request is late",
        };
        if !operation.writes() {
            return Err(unreachable(reason));
        }
        Err(BucketError::Unclear {
            operation,
            key: key.to_owned(),
            reason: reason.to_owned(),
        })
    }

    fn apply(&mut self, effect: Effect) {
        let (before, key) = match effect {
            Effect::Put(key, body) => {
                self.archived.remove(&key);
                let modified = self.now;
                let stored = Stored { body, modified };
                (self.objects.insert(key.clone(), stored), key)
            }
            Effect::Delete(key) => (self.objects.remove(&key), key),
        };
        self.history.push_back((key, before));
        if self.history.len() > HISTORY_MAX {
            self.history.pop_front();
        }
    }

    fn stored(&self, key: &str) -> Result<&Bytes, BucketError> {
        if self.archived.contains(key) {
            let key = key.to_owned();
            return Err(BucketError::Archived { key });
        }
        let stored = self.objects.get(key).map(|stored| &stored.body);
        stored.ok_or_else(|| BucketError::NotFound { key: key.into() })
    }

    fn page(&self, prefix: &str, after: Option<&str>) -> Page {
        let mut seen: BTreeMap<&String, &Stored> = self.objects.iter().collect();
        for (key, before) in self.history.iter().rev().take(self.list_lag) {
            match before {
                Some(stored) => seen.insert(key, stored),
                None => seen.remove(key),
            };
        }
        let mut objects = seen
            .into_iter()
            .filter(|(key, _)| key.starts_with(prefix) && Some(key.as_str()) > after)
            .map(|(key, stored)| Object {
                key: key.to_owned(),
                len: stored.body.len() as u64,
                modified: stored.modified,
            });
        Page {
            objects: objects.by_ref().take(self.page_len).collect(),
            is_last: objects.next().is_none(),
        }
    }
}

impl Client {
    /// The fault for the next request.
    fn fault(&mut self, operation: Operation) -> Option<Fault> {
        let mut lines = self.script.iter();
        let line = lines.position(|(only, _)| only.is_none_or(|only| only == operation));
        match line.and_then(|line| self.script.remove(line)) {
            Some((_, fault)) => fault,
            None => self.fault_by_chance(),
        }
    }

    fn fault_by_chance(&mut self) -> Option<Fault> {
        let chances = self.chances;
        let mut point = self.below(1000);
        let mut is_met = |chance: u32| {
            let is_met = point < chance;
            point = point.saturating_sub(chance);
            is_met
        };
        if is_met(chances.request_lost) {
            Some(Fault::RequestLost)
        } else if is_met(chances.answer_lost) {
            Some(Fault::AnswerLost)
        } else if is_met(chances.busy) {
            Some(Fault::Busy)
        } else if is_met(chances.late) {
            let requests = self.below(chances.delay_max.saturating_add(1));
            Some(Fault::Late { requests })
        } else if is_met(chances.repeated) {
            let requests = self.below(chances.delay_max.saturating_add(1));
            Some(Fault::Repeated { requests })
        } else {
            None
        }
    }

    fn below(&mut self, end: u32) -> u32 {
        (self.random.bits() % u64::from(end.max(1))) as u32
    }
}

fn unreachable(reason: &str) -> BucketError {
    BucketError::Unreachable {
        bucket: NAME.to_owned(),
        reason: reason.to_owned(),
    }
}

/// The bucket's name in error messages.
const NAME: &str = "memory";

/// Same as S3.
const PAGE_LEN: usize = 1000;

/// Maximum listing lag, in changes.
const HISTORY_MAX: usize = 64;
