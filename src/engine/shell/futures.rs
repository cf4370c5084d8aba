//! Futures for fates, confirmed reads, the lead and the end of a takeover. The takeover's threads wake them, so they
//! need no particular runtime.

use core::pin::Pin;
use core::sync::atomic::{AtomicBool, Ordering, fence};
use core::task::{Context, Poll, Waker};
use std::sync::Mutex;

use super::{ConfirmError, ENDED, ReadTicket, Takeover, TakeoverError, TakeoverErrorKind};
use crate::engine::SubmitFate;
use crate::engine::locks::lock;
use crate::engine::news::LedgerNews;
use crate::types::{Epoch, Stamp};

/// The news that may complete a future.
#[derive(Clone, Copy, Debug)]
enum AwaitedNews {
    Fate(Stamp),
    Read,
    Lead,
}

/// The wakers of the pending futures of a takeover.
#[derive(Default)]
pub(super) struct PendingTasks {
    is_in_use: AtomicBool,
    places: Mutex<TaskPlaces>,
}

#[derive(Default)]
struct TaskPlaces {
    /// A future keeps its place until it is dropped. The place is empty from a wake-up until the next poll.
    tasks: Vec<Option<(AwaitedNews, Waker)>>,
    free: Vec<usize>,
}

/// A future that is ready when `look` returns a value.
struct NewsFuture<F> {
    takeover: Takeover,
    awaited: AwaitedNews,
    place: Option<usize>,
    look: F,
}

impl Takeover {
    /// Returns a future for the [fate](Takeover::fate) of a record. Its output is never [`SubmitFate::Pending`].
    ///
    /// The futures of a takeover work with any runtime, and dropping them has no effect on the record or the read.
    pub fn when_decided(&self, stamp: Stamp) -> impl Future<Output = SubmitFate> + Send + Unpin + use<> {
        super::MAY_READ_CLOCK.set(true);
        self.send_submitted();
        self.when(AwaitedNews::Fate(stamp), move |takeover| {
            Some(takeover.fate(stamp)).filter(|fate| *fate != SubmitFate::Pending)
        })
    }

    /// Returns a future for the result of [`Takeover::poll_read`]. It has no timeout of its own.
    pub fn when_confirmed(
        &self,
        ticket: ReadTicket,
    ) -> impl Future<Output = Result<Stamp, ConfirmError>> + Send + Unpin + use<> {
        self.when(AwaitedNews::Read, move |takeover| takeover.poll_read(ticket))
    }

    /// Returns a future for the next value of [`Takeover::leading`] that differs from `known`. With `None`, it waits
    /// until the engine leads. The output is an error if the takeover has failed or ended, and the value stays as it
    /// is.
    pub fn when_lead_differs(
        &self,
        known: Option<Epoch>,
    ) -> impl Future<Output = Result<Option<Epoch>, TakeoverError>> + Send + Unpin + use<> {
        self.when(AwaitedNews::Lead, move |takeover| {
            let end = takeover.end().map(|end| end.err().unwrap_or_else(|| TakeoverErrorKind::Ended.error(ENDED)));
            let leading = takeover.leading().filter(|_| end.is_none());
            if leading == known { end.map(Err) } else { Some(Ok(leading)) }
        })
    }

    /// Returns a future that is ready when the takeover has failed, with the [reason](Takeover::failure), or when
    /// [`Takeover::stop`] has ended it.
    pub fn when_ended(&self) -> impl Future<Output = Result<(), TakeoverError>> + Send + Unpin + use<> {
        self.when(AwaitedNews::Lead, Takeover::end)
    }

    /// Returns how the takeover has ended, if it has.
    pub(crate) fn end(&self) -> Option<Result<(), TakeoverError>> {
        let has_ended = self.0.state.board.has_ended();
        self.failure().map(Err).or(has_ended.then_some(Ok(())))
    }

    fn when<T, F: Fn(&Takeover) -> Option<T>>(&self, awaited: AwaitedNews, look: F) -> NewsFuture<F> {
        NewsFuture { takeover: self.clone(), awaited, place: None, look }
    }
}

impl<T, F: Fn(&Takeover) -> Option<T> + Unpin> Future for NewsFuture<F> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let NewsFuture { takeover, awaited, place, look } = &mut *self;
        if let Some(output) = look(takeover) {
            return Poll::Ready(output);
        }
        takeover.0.signals.tasks.register(place, *awaited, context.waker().clone());
        look(takeover).map_or(Poll::Pending, Poll::Ready)
    }
}

impl<F> Drop for NewsFuture<F> {
    fn drop(&mut self) {
        if let Some(place) = self.place {
            self.takeover.0.signals.tasks.release(place);
        }
    }
}

// A waker is woken and dropped without the lock, because both may poll or drop a future.
impl PendingTasks {
    fn register(&self, place: &mut Option<usize>, awaited: AwaitedNews, waker: Waker) {
        let mut places = lock(&self.places);
        let at = *place.get_or_insert_with(|| places.free.pop().unwrap_or(places.tasks.len()));
        if at == places.tasks.len() {
            places.tasks.push(None);
        }
        let replaced = places.tasks[at].replace((awaited, waker));
        self.is_in_use.store(true, Ordering::Relaxed);
        drop(places);
        drop(replaced);
        // Pairs with the fence before `PendingTasks::wake`: either the next look sees a change, or the task is woken.
        fence(Ordering::SeqCst);
    }

    fn release(&self, place: usize) {
        let mut places = lock(&self.places);
        // The stand-in of a forked child has no places.
        let Some(task) = places.tasks.get_mut(place).map(Option::take) else { return };
        places.free.push(place);
        if places.free.len() == places.tasks.len() {
            places.free.clear();
            places.tasks.clear();
            self.is_in_use.store(false, Ordering::Relaxed);
        }
        drop(places);
        drop(task);
    }

    /// Wakes the tasks that the news concerns. `due` is empty memory of the calling thread.
    pub(super) fn wake(&self, news: &LedgerNews, due: &mut Vec<Waker>) {
        if !self.is_in_use.load(Ordering::Relaxed) {
            return;
        }
        for place in &mut lock(&self.places).tasks {
            let task = place.take_if(|(awaited, _)| match *awaited {
                AwaitedNews::Fate(stamp) => news.fates.contains(stamp),
                AwaitedNews::Read => news.has_read,
                AwaitedNews::Lead => news.has_lead,
            });
            due.extend(task.map(|(_, waker)| waker));
        }
        for waker in due.drain(..) {
            waker.wake();
        }
    }
}
