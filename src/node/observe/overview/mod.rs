//! Takes overviews of the whole cluster, for the page that the HTTP server shows.

mod view;

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use self::view::PageView;
use crate::client::diagnosis::Diagnosis;
use crate::client::overview::Overview;
use crate::client::{Client, ClientError};
use crate::config::Config;
use crate::node::roster::Roster;
use crate::os::affinity::use_all_cores;

/// Interval between two overviews while somebody looks at the page.
const WATCHED_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest interval at other times. These overviews fill the charts, and date the problems.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Idle time for each shard, so that the lanes of a large cluster answer few requests.
const IDLE_TIME_PER_SHARD: Duration = Duration::from_millis(10);

/// Time after the last request from which on nobody looks at the page.
const WATCHED_FOR: Duration = Duration::from_secs(10);

/// Overviews between which the cause of slow commits is sought. One interval may have too few samples.
const DIAGNOSED_MAX: usize = 10;

/// Limit for one answer.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The newest view of the cluster. Its thread ends after it is dropped.
#[derive(Debug)]
pub(crate) struct OverviewFeed {
    newest: Arc<Mutex<String>>,
    requests: SyncSender<()>,
}

struct FeedThread {
    roster: Arc<Roster>,
    newest: Arc<Mutex<String>>,
    view: PageView,
    /// The client, and the configuration with which it has connected.
    client: Option<(Client, Arc<Config>)>,
    earlier: VecDeque<Overview>,
}

impl OverviewFeed {
    pub(crate) fn start(roster: Arc<Roster>) -> io::Result<OverviewFeed> {
        let newest = Arc::new(Mutex::new("null".to_owned()));
        let (requests, requested) = sync_channel(1);
        let shared = Arc::clone(&newest);
        crate::os::thread::spawn("overview", move || {
            use_all_cores();
            let view = PageView::new(&roster.config());
            FeedThread { roster, newest: shared, view, client: None, earlier: VecDeque::new() }.run(&requested);
        })?;
        Ok(OverviewFeed { newest, requests })
    }

    /// Returns the newest overview as JSON, or `null` if there is none yet.
    pub(crate) fn newest(&self) -> String {
        // A full channel holds an earlier request.
        let _ = self.requests.try_send(());
        self.newest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl FeedThread {
    fn run(mut self, requested: &Receiver<()>) {
        let idle_interval = IDLE_INTERVAL.max(IDLE_TIME_PER_SHARD * self.roster.config().shards);
        let mut taken_at = Instant::now();
        let mut requested_at: Option<Instant> = None;
        loop {
            let is_watched = requested_at.is_some_and(|at| at.elapsed() < WATCHED_FOR);
            let interval = if is_watched { WATCHED_INTERVAL } else { idle_interval };
            match requested.recv_timeout(interval.saturating_sub(taken_at.elapsed())) {
                Ok(()) => requested_at = Some(Instant::now()),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if taken_at.elapsed() >= interval {
                self.take_next(is_watched);
                taken_at = Instant::now();
            }
        }
    }

    fn take_next(&mut self, is_watched: bool) {
        let view = match self.collect() {
            Ok((after, addresses)) => {
                let diagnosis = self.earlier.iter().rev().find_map(|before| Diagnosis::between(before, &after));
                let view = self.earlier.back().map(|before| self.view.encode(before, &after, &addresses, diagnosis));
                self.earlier.push_back(after);
                let kept = if is_watched { DIAGNOSED_MAX } else { 1 };
                self.earlier.drain(..self.earlier.len().saturating_sub(kept));
                view
            }
            Err(error) => Some(self.view.encode_error(&error)),
        };
        if let Some(view) = view {
            *self.newest.lock().unwrap_or_else(PoisonError::into_inner) = view.to_string();
        }
    }

    /// Returns an overview, and the members' addresses. Connects anew after a reload, which may name other files.
    fn collect(&mut self) -> Result<(Overview, view::MemberAddressList), ClientError> {
        let config = self.roster.config();
        let mut client = match self.client.take() {
            Some((client, known)) if Arc::ptr_eq(&known, &config) => client,
            _ => Client::connect(self.roster.client_options(REQUEST_TIMEOUT))?,
        };
        let shards = 0..client.shards();
        let overview = Overview::collect(&mut client, shards, REQUEST_TIMEOUT);
        let addresses = client.known_members().to_vec();
        self.client = Some((client, config));
        Ok((overview, addresses))
    }
}
