//! The answers of a run, and the figures that the demo prints.

use std::ops::Range;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::NodeId;
use plimsoll::local::program::{histogram, print_line, quantiles_json};
use serde_json::json;

use super::audit::Audit;
use super::books::IdList;

/// The answers that the clients have got.
pub(super) struct Answers {
    pub(super) ids: IdList,
    latencies: Histogram<u64>,
    /// From the first submit that was answered to the last answer. The first election ends before it.
    pub(super) span: Option<Range<Instant>>,
    pub(super) newest: Option<FirstAnswer>,
}

/// The first answer of an epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstAnswer {
    pub(super) node: NodeId,
    pub(super) epoch: u32,
    pub(super) at: Instant,
}

pub(super) struct BankReport {
    pub(super) answers: Answers,
    pub(super) outstanding: u32,
    /// Time from each kill to the first answer of the next engine.
    pub(super) failovers_ms: Vec<f64>,
    pub(super) audit: Audit,
}

impl Answers {
    pub(super) fn new() -> Answers {
        Answers { ids: IdList::default(), latencies: histogram(), span: None, newest: None }
    }

    pub(super) fn add(&mut self, node: NodeId, epoch: u32, at: Instant, ids: Range<u64>, latency: Duration) {
        self.latencies.saturating_record_n((latency.as_nanos() as u64).max(1), ids.end - ids.start);
        self.ids.push(ids);
        let span = self.span.get_or_insert(at - latency..at);
        span.end = span.end.max(at);
        if self.newest.is_none_or(|newest| newest.epoch < epoch) {
            self.newest = Some(FirstAnswer { node, epoch, at });
        }
    }

    /// Answers in a second. The failovers count as time.
    fn rate(&self) -> u64 {
        self.span.as_ref().map_or(0, |span| (self.ids.count() as f64 / (span.end - span.start).as_secs_f64()) as u64)
    }

    fn latency_ms(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1e6
    }
}

impl BankReport {
    pub(super) fn print_json(&self) {
        let BankReport { answers, outstanding, failovers_ms, audit } = self;
        let report = json!({
            "answered": answers.ids.count(),
            "outstanding": outstanding,
            "per_second": answers.rate(),
            "commit_us": quantiles_json(&answers.latencies),
            "kills": failovers_ms.len(),
            "failover_ms": failovers_ms,
            "missing": audit.missing,
            "doubled": audit.doubled,
            "wrong_balances": audit.wrong_balances,
            "tables_identical": audit.are_tables_identical,
        });
        print_line(&report.to_string());
    }

    pub(super) fn print(&self) {
        let BankReport { answers, outstanding, failovers_ms, audit } = self;
        let Audit { missing, doubled, wrong_balances, are_tables_identical } = audit;
        let [median, tail] = [0.5, 0.999].map(|quantile| answers.latency_ms(quantile));
        print_line(&format!("\nrate      {} transfers a second, with {outstanding} in flight", answers.rate()));
        print_line(&format!("latency   p50 {median:.2} ms, p99.9 {tail:.2} ms"));
        for failover_ms in failovers_ms {
            print_line(&format!("failover  {failover_ms:.1} ms from the kill to the next answer"));
        }
        let tables = if *are_tables_identical { "identical" } else { "DIFFERENT" };
        print_line(&format!("audit     {} answered, {missing} missing, {doubled} doubled", answers.ids.count()));
        print_line(&format!("tables    {tables} on all engines, {wrong_balances} wrong balances"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_begin_with_the_first_submit_and_count_each_transfer() {
        let mut answers = Answers::new();
        let elected = Instant::now() + Duration::from_secs(5);
        let millis = Duration::from_millis;
        answers.add(NodeId(1), 1, elected + millis(2), 0..999, millis(2));
        answers.add(NodeId(2), 2, elected + millis(500), 5000..5001, millis(90));
        // The killed engine's last answer may be read after the next engine's first.
        answers.add(NodeId(1), 1, elected + millis(4), 999..1999, millis(2));
        assert_eq!(answers.rate(), 4000);
        assert_eq!(answers.latency_ms(0.999).round(), 2.0);
        assert_eq!(answers.latency_ms(1.0).round(), 90.0);
        assert_eq!(answers.newest.map(|newest| newest.node), Some(NodeId(2)));
    }
}
