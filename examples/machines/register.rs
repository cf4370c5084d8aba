//! One value, which each command replaces.

use plimsoll::{Index, StateMachine};

/// Its commands are the new values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Register(pub(crate) Vec<u8>);

impl StateMachine for Register {
    /// The value before the command.
    type Answer = Vec<u8>;

    fn apply(&mut self, _: Index, command: &[u8]) -> Vec<u8> {
        std::mem::replace(&mut self.0, command.to_vec())
    }

    fn save(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn restore(saved: &[u8]) -> Option<Register> {
        Some(Register(saved.to_vec()))
    }
}

#[test]
fn register_holds_the_last_of_random_values() {
    let (mut register, mut last) = (Register::default(), Vec::new());
    let mut random = plimsoll::types::random::Random::new(7);
    for index in (1..=1000).map(Index) {
        let value: Vec<u8> = (0..random.below(12)).map(|_| random.draw() as u8).collect();
        assert_eq!(register.apply(index, &value), last);
        last = value;
        register = Register::restore(&register.save()).expect("a saved register is valid");
    }
}
