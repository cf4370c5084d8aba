//! The pages of the manual with Rust examples. `cargo test --doc` compiles the examples, and `tests/tidy/guides.rs`
//! checks that no page is missing.

#[doc = include_str!("../../README.md")]
mod readme {}

#[doc = include_str!("../../docs/clients.md")]
mod clients {}

#[doc = include_str!("../../docs/engines.md")]
mod engines {}

#[doc = include_str!("../../docs/state-machines.md")]
mod state_machines {}

#[doc = include_str!("../../docs/tutorial.md")]
mod tutorial {}
