//! A bounded pool of threads for hashing and compressing chunks.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use crate::frame::{FrameDecoder, FrameEncoder};
use crate::lock::Mutex;

/// A thread's zstd compressor and decompressor, which are reused across tasks.
#[derive(Default)]
pub(crate) struct WorkerCodecs {
    pub(crate) encoder: FrameEncoder,
    pub(crate) decoder: FrameDecoder,
}

type PoolTask = Box<dyn FnOnce(&mut WorkerCodecs) + Send>;

/// Threads that run tasks in no particular order.
///
/// The queue has space for one task per thread, and [`submit`](Self::submit) blocks when it is full. So the pool itself
/// keeps at most two tasks per thread in memory.
pub(crate) struct ThreadPool {
    tasks: Option<SyncSender<PoolTask>>,
    threads: Vec<JoinHandle<()>>,
}

impl ThreadPool {
    /// Starts `threads` threads, at least one.
    pub(crate) fn new(threads: usize) -> Self {
        let threads = threads.max(1);
        let (tasks, queue) = sync_channel::<PoolTask>(threads);
        let queue = Arc::new(Mutex::new(queue));
        let threads = (0..threads)
            .map(|_| {
                let queue = Arc::clone(&queue);
                thread::spawn(move || run(&queue))
            })
            .collect();
        Self {
            tasks: Some(tasks),
            threads,
        }
    }

    /// Queues a task; its result arrives at the receiver. Blocks while the queue is full.
    ///
    /// A task that panics closes its receiver without a result.
    pub(crate) fn submit<T: Send + 'static>(
        &self,
        task: impl FnOnce(&mut WorkerCodecs) -> T + Send + 'static,
    ) -> Receiver<T> {
        let (done, result) = sync_channel(1);
        let task: PoolTask = Box::new(move |codecs| {
            // The caller may have dropped the receiver.
            let _ = done.send(task(codecs));
        });
        let sent = self.tasks.as_ref().and_then(|tasks| tasks.send(task).ok());
        sent.expect("queue and threads live until the pool is dropped");
        result
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        // Dropping the sender closes the queue, which ends the threads.
        self.tasks = None;
        for thread in self.threads.drain(..) {
            // A task may drop the last handle to the pool's owner, so this may be a pool thread.
            if thread.thread().id() != thread::current().id() {
                // Tasks' panics are caught, so joining cannot fail.
                let _ = thread.join();
            }
        }
    }
}

fn run(queue: &Mutex<Receiver<PoolTask>>) {
    let mut codecs = WorkerCodecs::default();
    loop {
        let task = queue.lock().recv();
        let Ok(task) = task else { return };
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| task(&mut codecs)));
        if outcome.is_err() {
            tracing::error!("a chunk job panicked; its upload fails");
            codecs = WorkerCodecs::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_arrive_and_a_panic_harms_only_its_own_task() {
        let pool = ThreadPool::new(2);
        let bad = pool.submit(|_| -> u32 { panic!("on purpose") });
        let good: Vec<_> = (0..20u32).map(|n| pool.submit(move |_| n * 2)).collect();
        assert!(bad.recv().is_err());
        let results: Vec<u32> = good.iter().map(|r| r.recv().expect("a result")).collect();
        assert_eq!(results, (0..20).map(|n| n * 2).collect::<Vec<_>>());
    }
}
