//! Passes the news of the ledger to all that wait for it: threads, event loops and futures.

use core::sync::atomic::{Ordering, fence};
use core::task::Waker;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Condvar, MutexGuard};

use super::futures::PendingTasks;
use super::waiters::FateWaiters;
use super::watch::Watches;
use crate::engine::ledger::Ledger;
use crate::engine::news::DecidedRecords;

/// The ways in which a program waits for its takeover.
pub(super) struct TakeoverSignals {
    /// Signals that the lead has changed, or that the takeover has ended.
    pub(super) lead: Condvar,
    /// Signals that a round of reads is confirmed, or that the takeover has ended.
    pub(super) reads: Condvar,
    pub(super) fates: FateWaiters,
    pub(super) log_fates: FateWaiters,
    pub(super) watches: Watches,
    pub(super) tasks: PendingTasks,
}

impl TakeoverSignals {
    pub(super) fn new() -> TakeoverSignals {
        TakeoverSignals {
            lead: Condvar::new(),
            reads: Condvar::new(),
            fates: FateWaiters::new(),
            log_fates: FateWaiters::new(),
            watches: Watches::default(),
            tasks: PendingTasks::default(),
        }
    }

    /// Unlocks the ledger, and wakes all that wait for its news. `due` is empty memory of the calling thread.
    pub(super) fn publish(&self, ledger: MutexGuard<'_, Ledger>, due: &mut Vec<Waker>) {
        self.publish_except(None, ledger, due);
    }

    /// Like [`TakeoverSignals::publish`], but spares the watch with this eventfd, whose loop is about to look.
    pub(super) fn publish_except(
        &self,
        except: Option<&Arc<OwnedFd>>,
        mut ledger: MutexGuard<'_, Ledger>,
        due: &mut Vec<Waker>,
    ) {
        let Some(news) = ledger.take_news() else { return };
        let has_log_fates = ledger.wants_log_fates && news.log_fates != DecidedRecords::None;
        drop(ledger);
        fence(Ordering::SeqCst);
        self.fates.wake(news.fates);
        self.log_fates.wake(news.log_fates);
        let has_news = news.fates != DecidedRecords::None || news.has_read || news.has_lead;
        if has_news || has_log_fates {
            self.watches.signal(except);
        }
        if has_news {
            self.tasks.wake(&news, due);
        }
        if news.has_read {
            self.reads.notify_all();
        }
        if news.has_lead {
            self.lead.notify_all();
        }
    }
}
