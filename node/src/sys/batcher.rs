//! Joins the work of concurrent tasks into batches, so that they share a cost such as a sync.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

/// Runs one batch at a time for each key. Items that arrive during a batch form the next one, and a lone item does not
/// wait. The callers must limit their own number, which is the only bound on a batch.
pub(crate) struct Batcher<Key, Item, Outcome> {
    queues: Mutex<BTreeMap<Key, Arc<BatchQueue<Item, Outcome>>>>,
}

struct BatchQueue<Item, Outcome> {
    waiting: Mutex<Vec<(Item, oneshot::Sender<Outcome>)>>,
    /// The caller that holds this lock gathers and runs a batch.
    turn: tokio::sync::Mutex<()>,
    filled: Notify,
}

impl<Key: Ord, Item, Outcome: Clone> Batcher<Key, Item, Outcome> {
    pub(crate) fn new() -> Self {
        Self {
            queues: Mutex::new(BTreeMap::new()),
        }
    }

    /// Returns the outcome of the batch that has `item`. Any caller's `work` may run it, so all of one key must do the
    /// same. Returns `None` if that caller was dropped or has panicked during its work.
    pub(crate) async fn run<Work: Future<Output = Outcome>>(
        &self,
        key: Key,
        item: Item,
        work: impl FnOnce(Vec<Item>) -> Work,
    ) -> Option<Outcome> {
        let queue = self.queue(key);
        let is_busy = queue.turn.try_lock().is_err();
        let (done, mut outcome) = oneshot::channel();
        queue.waiting.lock().push((item, done));
        if queue.is_filled() {
            queue.filled.notify_waiters();
        }
        let _turn = queue.turn.lock().await;
        match outcome.try_recv() {
            Ok(outcome) => return Some(outcome),
            Err(TryRecvError::Closed) => return None,
            Err(TryRecvError::Empty) => {}
        }
        // On a fast disk, few items arrive during one batch. More are likely to follow, so they get a moment.
        let filled = queue.filled.notified();
        if is_busy && !queue.is_filled() {
            let _ = timeout(GATHER_MAX, filled).await;
        }
        let (items, callers) = queue.take();
        let outcome = work(items).await;
        for caller in callers {
            // The caller may be gone.
            let _ = caller.send(outcome.clone());
        }
        Some(outcome)
    }

    /// Returns the queue of a key, and forgets those that no caller uses.
    fn queue(&self, key: Key) -> Arc<BatchQueue<Item, Outcome>> {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        let queue = queues.entry(key).or_insert_with(|| {
            Arc::new(BatchQueue {
                waiting: Mutex::new(Vec::new()),
                turn: tokio::sync::Mutex::new(()),
                filled: Notify::new(),
            })
        });
        Arc::clone(queue)
    }
}

impl<Item, Outcome> BatchQueue<Item, Outcome> {
    fn is_filled(&self) -> bool {
        self.waiting.lock().len() >= FILLED_LEN
    }

    fn take(&self) -> (Vec<Item>, Vec<oneshot::Sender<Outcome>>) {
        self.waiting.lock().drain(..).unzip()
    }
}

/// A batch of this length starts at once. It is half of the downloads that may publish, so the others keep arriving.
const FILLED_LEN: usize = 16;
const GATHER_MAX: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn items_that_arrive_during_a_batch_share_the_next_one_of_their_key() {
        let batcher = Batcher::new();
        let count = |items: Vec<()>| async move {
            yield_now().await;
            items.len()
        };
        let calls = ['a', 'a', 'b', 'a', 'a'].map(|key| batcher.run(key, (), count));
        assert_eq!(join_all(calls).await, [1, 3, 1, 3, 3].map(Some));
    }
}
