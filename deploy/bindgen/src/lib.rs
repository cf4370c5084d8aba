//! Stands in for bindgen 0.59 in the build script of `rdma-sys`, and forwards to a current bindgen.
//!
//! bindgen 0.59 panics with clang 16 and later, which give names to anonymous unions. The `[patch]` in the workspace's
//! manifest selects this crate instead.

/// The only item that the build script names.
pub struct Builder;

impl Builder {
    /// Returns the builder of the current bindgen.
    #[allow(clippy::should_implement_trait, reason = "the build script calls it by this name")]
    pub fn default() -> current::Builder {
        // rdma-sys has the edition 2021. It also replaces some types by its own, which the layout tests would reject.
        current::Builder::default().rust_edition(current::RustEdition::Edition2021).layout_tests(false)
    }
}
