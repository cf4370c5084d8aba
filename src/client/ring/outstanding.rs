//! Tracks requests without an outcome. Ids ascend, and requests end nearly in that order.

use std::collections::{BTreeSet, VecDeque};

use crate::wire::client::{Outcome, Reply};

/// The number of ended requests after which an open request before them is a straggler.
const ENDED_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct OutstandingRequests {
    /// Id of the first request in `ended`.
    oldest: u64,
    /// Whether each request from `oldest` on has ended.
    ended: VecDeque<bool>,
    /// Open requests before `oldest`, such as reads of idle shards.
    stragglers: BTreeSet<u64>,
    open: usize,
    /// Requests that ended here because the node is gone, and were not reported yet.
    failed: VecDeque<(u64, Outcome)>,
}

impl OutstandingRequests {
    #[inline]
    pub(super) fn next_id(&self) -> u64 {
        self.oldest + self.ended.len() as u64
    }

    #[inline]
    pub(super) fn push(&mut self) -> u64 {
        let request = self.next_id();
        self.ended.push_back(false);
        self.open += 1;
        request
    }

    pub(super) fn reserve(&mut self, count: usize) {
        self.ended.reserve(count);
    }

    /// Marks a request as ended. Returns false if it was not outstanding.
    pub(super) fn complete(&mut self, request: u64) -> bool {
        let at = request.checked_sub(self.oldest).and_then(|at| usize::try_from(at).ok());
        let was_open = match at.and_then(|at| self.ended.get_mut(at)) {
            Some(ended) => !std::mem::replace(ended, true),
            None => self.stragglers.remove(&request),
        };
        if !was_open {
            return false;
        }
        self.open -= 1;
        while self.ended.front() == Some(&true) || self.ended.len() > self.open + ENDED_MAX {
            if self.ended.pop_front() == Some(false) {
                self.stragglers.insert(self.oldest);
            }
            self.oldest += 1;
        }
        true
    }

    /// Ends a request without reporting its outcome.
    pub(super) fn forget(&mut self, request: u64) {
        self.complete(request);
        self.failed.retain(|&(failed, _)| failed != request);
    }

    /// Ends all open requests with `outcome`, because no reply can arrive any more.
    pub(super) fn fail_all(&mut self, outcome: Outcome) {
        let first = self.oldest;
        self.oldest = self.next_id();
        self.open = 0;
        self.failed.extend(std::mem::take(&mut self.stragglers).into_iter().map(|request| (request, outcome)));
        let open = (first..).zip(self.ended.drain(..)).filter(|&(_, ended)| !ended);
        self.failed.extend(open.map(|(request, _)| (request, outcome)));
    }

    pub(super) fn is_open(&self, request: u64) -> bool {
        let at = request.checked_sub(self.oldest).and_then(|at| usize::try_from(at).ok());
        at.and_then(|at| self.ended.get(at)) == Some(&false) || self.stragglers.contains(&request)
    }

    pub(super) fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    #[inline]
    pub(super) fn report_failed(&mut self, each: &mut impl FnMut(Reply<'_>)) -> usize {
        let count = self.failed.len();
        while let Some((request, outcome)) = self.failed.pop_front() {
            each(Reply::Outcome { request, outcome });
        }
        count
    }

    /// The number of requests whose outcome was not reported.
    pub(super) fn len(&self) -> usize {
        self.open + self.failed.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_stay_open_hold_no_memory_of_later_requests() {
        let mut outstanding = OutstandingRequests::default();
        let [first, second] = [outstanding.push(), outstanding.push()];
        for _ in 0..3 * ENDED_MAX {
            let request = outstanding.push();
            assert!(outstanding.complete(request));
        }
        assert!(outstanding.ended.is_empty() && outstanding.is_open(first));
        assert!(outstanding.complete(first) && !outstanding.complete(first));
        outstanding.fail_all(Outcome::Unknown);
        assert_eq!(outstanding.failed, [(second, Outcome::Unknown)]);
    }

    #[test]
    fn requests_end_once_in_any_order() {
        let mut outstanding = OutstandingRequests::default();
        let requests: Vec<u64> = (0..6).map(|_| outstanding.push()).collect();
        for at in [3, 0, 1] {
            assert!(outstanding.complete(requests[at]) && !outstanding.complete(requests[at]));
        }
        assert!(!outstanding.complete(99));
        assert_eq!((outstanding.len(), outstanding.next_id()), (3, 6));
        outstanding.fail_all(Outcome::Unknown);
        assert!(!outstanding.complete(requests[2]) && outstanding.has_failed());
        outstanding.forget(requests[4]);
        assert_eq!(outstanding.push(), 6);
        let mut reported = Vec::new();
        outstanding.report_failed(&mut |reply| {
            if let Reply::Outcome { request, outcome: Outcome::Unknown } = reply {
                reported.push(request);
            }
        });
        assert_eq!((reported, outstanding.len()), (vec![2, 5], 1));
    }
}
