//! Sum of all numbers that were added.

use plimsoll::{Index, StateMachine};

/// Its commands are an `i64` each, little-endian.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counter(pub(crate) i64);

impl StateMachine for Counter {
    /// The sum after the command.
    type Answer = i64;

    fn apply(&mut self, _: Index, command: &[u8]) -> i64 {
        // Overflow wraps in every process alike. An invalid command adds nothing.
        self.0 = self.0.wrapping_add(command.try_into().map_or(0, i64::from_le_bytes));
        self.0
    }

    // Storing the state releases no record that fails this check.
    fn is_command(record: &[u8]) -> bool {
        record.len() == 8
    }

    fn save(&self) -> Vec<u8> {
        self.0.to_le_bytes().to_vec()
    }

    fn restore(saved: &[u8]) -> Option<Counter> {
        saved.try_into().ok().map(|bytes| Counter(i64::from_le_bytes(bytes)))
    }
}

#[test]
fn counter_holds_the_sum_of_random_numbers() {
    let (mut counter, mut sum, mut overflows) = (Counter::default(), 0_i128, 0);
    let mut random = plimsoll::types::random::Random::new(7);
    for index in (1..=1000).map(Index) {
        let command: Vec<u8> = (0..random.below(12)).map(|_| random.draw() as u8).collect();
        if let Ok(number) = command[..].try_into() {
            sum += i128::from(i64::from_le_bytes(number));
            overflows += u32::from(i64::try_from(sum).is_err());
        }
        assert_eq!(counter.apply(index, &command), sum as i64);
        counter = Counter::restore(&counter.save()).expect("a saved counter is valid");
    }
    assert!(overflows > 0, "the sum never left the range of the counter");
}
