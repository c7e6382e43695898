//! An in-memory bucket with fault injection, for simulations and tests.
//!
//! Futures are always ready, so a simulation may poll them once. No clock or system randomness is
//! used: the same requests hit the same faults.
//!
//! Requests through a [`MemoryBucket`] take effect immediately and in order unless an [`InjectedFault`] applies.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use super::{
    Bucket, BucketCounters, BucketError, BucketFuture, BucketHealth, BucketOp, ListPage,
    ListedObject, is_key,
};
use crate::lock::Mutex;
use crate::split_mix::SplitMix64;

/// A client of an in-memory bucket.
#[derive(Debug)]
pub struct MemoryBucket {
    server: Arc<Mutex<MemoryServerState>>,
    client: Mutex<MemoryClientState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFault {
    /// The request is lost and never applied. A read fails as unreachable, a write as unclear.
    RequestLost,
    /// The request is applied, but the response is lost.
    ResponseLost,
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
    Busy,
}

/// The probability of each fault, in thousandths. The remaining requests have no fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultChances {
    pub request_lost: u32,
    pub response_lost: u32,
    pub late: u32,
    pub repeated: u32,
    pub busy: u32,
    /// Maximum delay of a late or repeated request, in requests.
    pub delay_max: u32,
}

#[derive(Debug)]
struct MemoryServerState {
    objects: BTreeMap<String, StoredObject>,
    /// Writes and deletions that are yet to be applied, each after this many more requests.
    pending: Vec<(u32, ObjectEffect)>,
    /// The previous value of each changed key, oldest first.
    history: VecDeque<(String, Option<StoredObject>)>,
    /// How many changes listings are behind.
    list_lag: usize,
    page_len: usize,
    now: SystemTime,
    /// Keys of objects in cold storage.
    archived: BTreeSet<String>,
}

#[derive(Clone, Debug)]
struct StoredObject {
    body: Bytes,
    modified: SystemTime,
}

#[derive(Clone, Debug)]
enum ObjectEffect {
    Put(String, Bytes),
    Delete(String),
}

#[derive(Debug, Default)]
struct MemoryClientState {
    /// The faults for the next requests, each with the only operation that it applies to, if any.
    script: VecDeque<(Option<BucketOp>, Option<InjectedFault>)>,
    random: SplitMix64,
    chances: FaultChances,
    is_down: bool,
    counters: BucketCounters,
    health: BucketHealth,
}

impl Default for MemoryBucket {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryBucket {
    /// An empty, fault-free bucket whose clock is set to the Unix epoch.
    pub fn new() -> Self {
        let server = MemoryServerState {
            objects: BTreeMap::new(),
            pending: Vec::new(),
            history: VecDeque::new(),
            list_lag: 0,
            page_len: PAGE_LEN,
            now: SystemTime::UNIX_EPOCH,
            archived: BTreeSet::new(),
        };
        Self::client_of(Arc::new(Mutex::new(server)))
    }

    /// Another client of the same objects, without faults of its own.
    pub fn new_shared_client(&self) -> Self {
        Self::client_of(Arc::clone(&self.server))
    }

    fn client_of(server: Arc<Mutex<MemoryServerState>>) -> Self {
        let client = Mutex::<MemoryClientState>::default();
        // Uploads complete instantly.
        client.lock().health.upload_bytes_per_second = Some(u64::MAX);
        Self { server, client }
    }

    /// Injects `faults` into this client's next requests, in order, before any random faults.
    pub fn inject_faults(&self, faults: impl IntoIterator<Item = Option<InjectedFault>>) {
        let faults = faults.into_iter().map(|fault| (None, fault));
        self.client.lock().script.extend(faults);
    }

    /// Injects `fault` into the next `operation` not matched by an earlier script entry.
    pub fn inject_next_fault(&self, operation: BucketOp, fault: InjectedFault) {
        let line = (Some(operation), Some(fault));
        self.client.lock().script.push_back(line);
    }

    /// Injects random faults, determined by `seed`, into this client's later requests.
    pub fn set_random_faults(&self, seed: u64, chances: FaultChances) {
        let mut client = self.client.lock();
        client.random = SplitMix64::new(seed);
        client.chances = chances;
    }

    pub fn set_down(&self, is_down: bool) {
        self.client.lock().is_down = is_down;
    }

    /// Sets this client's reported upload speed; `None` means unknown.
    pub fn set_upload_speed(&self, bytes_per_second: Option<u64>) {
        self.client.lock().health.upload_bytes_per_second = bytes_per_second;
    }

    /// Makes listings lag by this many changes, at most 64.
    pub fn set_list_lag(&self, changes: usize) {
        self.server.lock().list_lag = changes.min(HISTORY_MAX);
    }

    /// Sets the maximum number of objects per page, at least one.
    pub fn set_page_len(&self, len: usize) {
        self.server.lock().page_len = len.max(1);
    }

    pub fn set_clock(&self, now: SystemTime) {
        self.server.lock().now = now;
    }

    /// Applies all delayed writes and deletions now and returns their count.
    pub fn apply_delayed(&self) -> usize {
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
        let to_pair = |(key, stored): (&String, &StoredObject)| (key.clone(), stored.body.clone());
        server.objects.iter().map(to_pair).collect()
    }

    /// Writes an object, bypassing faults, to simulate another writer or corruption.
    pub fn insert_object(&self, key: &str, body: Bytes) {
        let effect = ObjectEffect::Put(key.to_owned(), body);
        self.server.lock().apply(effect);
    }

    /// Moves an object to cold storage: it is listed and has a length, and cannot be read.
    pub fn archive(&self, key: &str) {
        self.server.lock().archived.insert(key.to_owned());
    }

    pub fn remove_object(&self, key: &str) {
        let effect = ObjectEffect::Delete(key.to_owned());
        self.server.lock().apply(effect);
    }

    /// Counts a request, applies its `effect` and runs `read`, as far as its fault allows.
    fn request<T>(
        &self,
        operation: BucketOp,
        key: &str,
        effect: Option<ObjectEffect>,
        read: impl FnOnce(&MemoryServerState) -> Result<T, BucketError>,
    ) -> Result<T, BucketError> {
        operation.check_key(key)?;
        let mut client = self.client.lock();
        let mut server = self.server.lock();
        let fault = client.next_fault(operation);
        let received = if client.is_down {
            Err(unreachable("it is down"))
        } else {
            server.receive(operation, key, effect, fault)
        };
        let outcome = received.and_then(|()| read(&server));
        let error = outcome.as_ref().err();
        // A real client learns the server's clock from any response.
        if !error.is_some_and(BucketError::is_transient) {
            client.health.clock_ahead_seconds = Some(0);
        }
        let has_failed = client.health.record(operation, error, server.now);
        let counters = client.counters.for_operation_mut(operation);
        counters.requests += 1;
        counters.failures += u64::from(has_failed);
        counters.throttled += u64::from(matches!(error, Some(BucketError::Busy { .. })));
        outcome
    }

    fn read(
        &self,
        key: &str,
        part: impl FnOnce(&Bytes) -> Result<Bytes, BucketError>,
    ) -> BucketFuture<'_, Bytes> {
        let read = |server: &MemoryServerState| part(server.stored(key)?);
        let outcome = self.request(BucketOp::Get, key, None, read);
        self.client.lock().counters.get.bytes += outcome.as_ref().map_or(0, Bytes::len) as u64;
        Box::pin(ready(outcome))
    }
}

impl Bucket for MemoryBucket {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()> {
        let len = body.len() as u64;
        let effect = ObjectEffect::Put(key.to_owned(), body);
        let outcome = self.request(BucketOp::Put, key, Some(effect), |_| Ok(()));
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
        let len = |stored: &StoredObject| stored.body.len() as u64;
        let read = |server: &MemoryServerState| Ok(server.objects.get(key).map(len));
        Box::pin(ready(self.request(BucketOp::Head, key, None, read)))
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, ListPage> {
        let page = |server: &MemoryServerState| Ok(server.page(prefix, after));
        Box::pin(ready(self.request(BucketOp::List, prefix, None, page)))
    }

    fn delete<'a>(&'a self, key: &'a str) -> BucketFuture<'a, ()> {
        let effect = ObjectEffect::Delete(key.to_owned());
        let outcome = self.request(BucketOp::Delete, key, Some(effect), |_| Ok(()));
        Box::pin(ready(outcome))
    }

    fn counters(&self) -> BucketCounters {
        self.client.lock().counters.clone()
    }

    fn health(&self) -> BucketHealth {
        self.client.lock().health.clone()
    }
}

impl MemoryServerState {
    /// Applies the delayed effects that are now due, then this request's. Fails if the client gets no response.
    fn receive(
        &mut self,
        operation: BucketOp,
        key: &str,
        effect: Option<ObjectEffect>,
        fault: Option<InjectedFault>,
    ) -> Result<(), BucketError> {
        for (delay, effect) in std::mem::take(&mut self.pending) {
            match delay {
                0 => self.apply(effect),
                _ => self.pending.push((delay - 1, effect)),
            }
        }
        if let Some(effect) = effect {
            if let Some(InjectedFault::Late { requests } | InjectedFault::Repeated { requests }) =
                fault
            {
                self.pending.push((requests, effect.clone()));
            }
            if let None | Some(InjectedFault::ResponseLost | InjectedFault::Repeated { .. }) = fault
            {
                self.apply(effect);
            }
        }
        let bucket = NAME.to_owned();
        let reason = match fault {
            None | Some(InjectedFault::Repeated { .. }) => return Ok(()),
            Some(InjectedFault::Busy) => return Err(BucketError::Busy { bucket }),
            Some(InjectedFault::RequestLost) => "the request got lost",
            Some(InjectedFault::ResponseLost) => "the answer got lost",
            Some(InjectedFault::Late { .. }) => "the request is late",
        };
        if !operation.is_write() {
            return Err(unreachable(reason));
        }
        Err(BucketError::Unclear {
            operation,
            key: key.to_owned(),
            status: None,
            reason: reason.to_owned(),
        })
    }

    fn apply(&mut self, effect: ObjectEffect) {
        let (before, key) = match effect {
            ObjectEffect::Put(key, body) => {
                self.archived.remove(&key);
                let modified = self.now;
                let stored = StoredObject { body, modified };
                (self.objects.insert(key.clone(), stored), key)
            }
            ObjectEffect::Delete(key) => (self.objects.remove(&key), key),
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

    fn page(&self, prefix: &str, after: Option<&str>) -> ListPage {
        let mut seen: BTreeMap<&String, &StoredObject> = self.objects.iter().collect();
        // A lagging listing is simulated by undoing the latest changes.
        for (key, before) in self.history.iter().rev().take(self.list_lag) {
            match before {
                Some(stored) => seen.insert(key, stored),
                None => seen.remove(key),
            };
        }
        let mut objects = seen
            .into_iter()
            .filter(|(key, _)| key.starts_with(prefix) && Some(key.as_str()) > after)
            .map(|(key, stored)| ListedObject {
                key: key.to_owned(),
                len: stored.body.len() as u64,
                modified: stored.modified,
            });
        ListPage {
            objects: objects.by_ref().take(self.page_len).collect(),
            is_last: objects.next().is_none(),
        }
    }
}

impl MemoryClientState {
    fn next_fault(&mut self, operation: BucketOp) -> Option<InjectedFault> {
        let mut lines = self.script.iter();
        let line = lines.position(|(only, _)| only.is_none_or(|only| only == operation));
        match line.and_then(|line| self.script.remove(line)) {
            Some((_, fault)) => fault,
            None => self.random_fault(),
        }
    }

    fn random_fault(&mut self) -> Option<InjectedFault> {
        let chances = self.chances;
        // The faults take consecutive ranges of 0..1000, and the one that contains `point` is chosen.
        let mut point = self.random_below(1000);
        let mut is_met = |chance: u32| {
            let is_met = point < chance;
            point = point.saturating_sub(chance);
            is_met
        };
        if is_met(chances.request_lost) {
            Some(InjectedFault::RequestLost)
        } else if is_met(chances.response_lost) {
            Some(InjectedFault::ResponseLost)
        } else if is_met(chances.busy) {
            Some(InjectedFault::Busy)
        } else if is_met(chances.late) {
            let requests = self.random_below(chances.delay_max.saturating_add(1));
            Some(InjectedFault::Late { requests })
        } else if is_met(chances.repeated) {
            let requests = self.random_below(chances.delay_max.saturating_add(1));
            Some(InjectedFault::Repeated { requests })
        } else {
            None
        }
    }

    fn random_below(&mut self, end: u32) -> u32 {
        (self.random.bits() % u64::from(end.max(1))) as u32
    }
}

fn unreachable(reason: &str) -> BucketError {
    BucketError::Unreachable {
        bucket: NAME.to_owned(),
        reason: reason.to_owned(),
    }
}

const NAME: &str = "memory";

/// The default number of objects on a page of a listing, as in S3.
const PAGE_LEN: usize = 1000;

/// Maximum listing lag, in changes.
const HISTORY_MAX: usize = 64;
