//! Compares the tables of all engines with each other, and with the answers that the clients have got.

use plimsoll::local::program::CommandResult;

use super::books::{Books, IdList, Transfer};

/// The findings. Each count comes from the worst engine.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Audit {
    /// Answered transfers that the journal lacks.
    pub(super) missing: u64,
    /// Repetitions of transfers in the journal.
    pub(super) doubled: u64,
    /// Balances that differ when the journal's transfers are executed again.
    pub(super) wrong_balances: u64,
    pub(super) are_tables_identical: bool,
}

impl Audit {
    pub(super) fn of(answered: &IdList, tables: &[Books]) -> Audit {
        let mut distinct: Vec<&Books> = tables.iter().collect();
        distinct.dedup();
        let mut audit = Audit { missing: 0, doubled: 0, wrong_balances: 0, are_tables_identical: distinct.len() == 1 };
        for books in distinct {
            let booked = count_distinct(&[&books.journal]);
            audit.missing = audit.missing.max(count_distinct(&[&books.journal, answered]) - booked);
            audit.doubled = audit.doubled.max(books.journal.count() - booked);
            audit.wrong_balances = audit.wrong_balances.max(count_wrong_balances(books));
        }
        audit
    }

    pub(super) fn result(&self) -> CommandResult {
        let is_clean = self.missing == 0 && self.doubled == 0 && self.wrong_balances == 0 && self.are_tables_identical;
        if is_clean { CommandResult::Passed } else { CommandResult::Failed }
    }
}

/// Counts the ids that are in any of the lists.
fn count_distinct(lists: &[&IdList]) -> u64 {
    let mut ranges: Vec<_> = lists.iter().flat_map(|list| &list.0).collect();
    ranges.sort_by_key(|ids| ids.start);
    let mut count = 0;
    let mut end = 0;
    for ids in ranges {
        count += ids.end.saturating_sub(ids.start.max(end));
        end = ids.end.max(end);
    }
    count
}

fn count_wrong_balances(books: &Books) -> u64 {
    let mut expected = Books::new();
    for id in books.journal.0.iter().cloned().flatten() {
        expected.apply(Transfer::with_id(id));
    }
    let accounts = expected.balances.iter().enumerate();
    accounts.filter(|(account, balance)| books.balances.get(*account) != Some(balance)).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: Audit = Audit { missing: 0, doubled: 0, wrong_balances: 0, are_tables_identical: true };

    fn books_with(ids: &[u64]) -> Books {
        let mut books = Books::new();
        for id in ids {
            books.apply(Transfer::with_id(*id));
        }
        books
    }

    /// Audits these tables after the transfers 0, 1, 2 and 7 were answered.
    fn audit(tables: &[Books]) -> Audit {
        Audit::of(&IdList(vec![0..3, 7..8]), tables)
    }

    fn assert_fails(tables: &[Books], expected: &Audit) {
        assert_eq!(audit(tables), *expected);
        assert_eq!(audit(tables).result(), CommandResult::Failed);
    }

    #[test]
    fn unanswered_transfer_may_be_in_the_tables() {
        let audit = audit(&vec![books_with(&[0, 1, 2, 3, 7]); 3]);
        assert_eq!(audit, CLEAN);
        assert_eq!(audit.result(), CommandResult::Passed);
    }

    #[test]
    fn transfer_that_all_engines_have_lost_fails_the_audit() {
        for ids in [[1, 2, 3, 7], [0, 2, 3, 7], [0, 1, 3, 7], [0, 1, 2, 3]] {
            assert_fails(&vec![books_with(&ids); 3], &Audit { missing: 1, ..CLEAN });
        }
    }

    #[test]
    fn doubled_transfer_fails_the_audit() {
        assert_fails(&vec![books_with(&[0, 1, 2, 1, 7, 7]); 3], &Audit { doubled: 2, ..CLEAN });
    }

    #[test]
    fn one_different_engine_fails_the_audit() {
        let right = books_with(&[0, 1, 2, 7]);
        let different = Audit { are_tables_identical: false, ..CLEAN };
        assert_fails(&[right.clone(), books_with(&[0, 2, 1, 7]), right.clone()], &different);
        assert_fails(&[right.clone(), right, books_with(&[0, 1])], &Audit { missing: 2, ..different });
    }

    #[test]
    fn wrong_balance_fails_the_audit() {
        let mut books = books_with(&[0, 1, 2, 7]);
        books.balances[5] += 1;
        assert_fails(&vec![books; 3], &Audit { wrong_balances: 1, ..CLEAN });
    }
}
