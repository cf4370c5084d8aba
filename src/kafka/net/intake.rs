//! Leaves long requests in their sockets while many batches wait for their commit. A rejection instead would make a
//! producer that is not idempotent reorder or lose records.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::kafka::store::QueueBudget;

/// Queued and announced bytes at which requests wait. The queues have room for twice as much.
const PRESSURE_BYTES: usize = 32 << 20;

/// Shorter requests never wait, so that heartbeats pass.
const SHORT_BYTES: usize = 8 << 10;

/// The most that an announced length counts, and for how long. A stalled client must not hold up the others.
const ANNOUNCED_BYTES_MAX: usize = 8 << 20;
const ANNOUNCEMENT_LIFETIME: Duration = Duration::from_millis(200);

/// The longest wait. Without commits, a request gets its error before its client gives up.
const WAIT_MAX: Duration = Duration::from_secs(20);

const POLL_PERIOD: Duration = Duration::from_millis(1);

/// A request that is being read, and is in no queue yet.
pub(super) struct Announcement {
    len_bytes: usize,
    at: Instant,
}

#[derive(Default)]
pub(super) struct RequestIntake {
    budget: QueueBudget,
    /// Lets requests wait in the order of their arrival.
    turn: Mutex<()>,
    announced: RefCell<Vec<Weak<Announcement>>>,
}

impl RequestIntake {
    pub(super) fn new(budget: QueueBudget) -> RequestIntake {
        RequestIntake { budget, ..RequestIntake::default() }
    }

    /// Waits until a request may be read. The caller keeps the result until the request's batches are queued.
    pub(super) async fn admit(&self, len_bytes: usize) -> Option<Rc<Announcement>> {
        if len_bytes <= SHORT_BYTES {
            return None;
        }
        let room = async {
            let _turn = self.turn.lock().await;
            while self.budget.used_bytes() + self.announced_bytes() >= PRESSURE_BYTES {
                sleep(POLL_PERIOD).await;
            }
        };
        let _ = timeout(WAIT_MAX, room).await;
        let announcement = Rc::new(Announcement { len_bytes: len_bytes.min(ANNOUNCED_BYTES_MAX), at: Instant::now() });
        self.announced.borrow_mut().push(Rc::downgrade(&announcement));
        Some(announcement)
    }

    fn announced_bytes(&self) -> usize {
        let mut announced = self.announced.borrow_mut();
        announced.retain(|known| known.upgrade().is_some_and(|it| it.at.elapsed() < ANNOUNCEMENT_LIFETIME));
        announced.iter().filter_map(Weak::upgrade).map(|it| it.len_bytes).sum()
    }
}
