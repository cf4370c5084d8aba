//! The counterpart of `load.rs` for a program that is linked with libdpdk.

/// Does nothing: the program was linked with libdpdk, and would not have started without it.
///
/// # Errors
/// Only with the feature `optional`.
pub fn load() -> Result<(), &'static str> {
    Ok(())
}

macro_rules! functions {
    ($($declarations:tt)*) => {
        unsafe extern "C" { $($declarations)* }
    };
}

pub(crate) use functions;
