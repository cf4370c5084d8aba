//! Threads that stay, and work on borrowed data. A program that has a scoped pool, such as rayon, uses that instead.
//!
//! Uses `unsafe` because the standard library lends data only to threads that start and end within the loan.
#![allow(unsafe_code)]

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};

type PoolTask<'a> = Box<dyn FnOnce() + Send + 'a>;

/// The threads end when the pool is dropped.
#[derive(Debug)]
pub(crate) struct ScopedPool(Vec<PoolThread>);

#[derive(Debug)]
struct PoolThread {
    tasks: Sender<PoolTask<'static>>,
    /// Gets a message after each task. Closes after a panic.
    ends: Receiver<()>,
}

impl ScopedPool {
    pub(crate) fn start(threads: usize) -> io::Result<ScopedPool> {
        (0..threads).map(PoolThread::start).collect::<io::Result<_>>().map(ScopedPool)
    }

    /// Calls `work` for all items at the same time: for one item on each thread of the pool, and for the other items on
    /// the calling thread. Returns when all calls have ended, and panics if one has panicked.
    pub(crate) fn for_each<T: Send>(&mut self, items: &mut [T], work: impl Fn(&mut T) + Sync) {
        let (lent, own) = items.split_at_mut(self.0.len().min(items.len()));
        let threads = &self.0[..lent.len()];
        let work = &work;
        for (thread, item) in threads.iter().zip(lent) {
            let task: PoolTask<'_> = Box::new(move || work(item));
            // SAFETY: This function neither returns nor unwinds before each thread has ended its task, or has dropped
            // it in a panic. So no task is used after its borrows have ended.
            let task = unsafe { std::mem::transmute::<PoolTask<'_>, PoolTask<'static>>(task) };
            // A thread that has panicked takes no task. The wait below reports that.
            let _ = thread.tasks.send(task);
        }
        let own_result = catch_unwind(AssertUnwindSafe(|| own.iter_mut().for_each(work)));
        let panics = threads.iter().filter(|thread| thread.ends.recv().is_err()).count();
        if let Err(panic) = own_result {
            resume_unwind(panic);
        }
        assert_eq!(panics, 0, "a thread of the pool has panicked");
    }
}

impl PoolThread {
    fn start(number: usize) -> io::Result<PoolThread> {
        let (tasks, queue) = channel::<PoolTask<'static>>();
        let (report, ends) = channel();
        std::thread::Builder::new().name(format!("apply-{number}")).spawn(move || {
            for task in queue {
                task();
                let _ = report.send(());
            }
        })?;
        Ok(PoolThread { tasks, ends })
    }
}
