//! Errors that name the file or directory of a checkpoint.

use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}: {error}")]
struct PathError {
    action: &'static str,
    path: PathBuf,
    error: io::Error,
}

/// Adds a path to the error of a file operation.
pub(crate) trait AtPath<T> {
    /// Changes the error to `cannot ACTION PATH: ERROR`, and keeps its kind.
    fn at(self, action: &'static str, path: &Path) -> io::Result<T>;
}

impl<T, E: Into<io::Error>> AtPath<T> for Result<T, E> {
    fn at(self, action: &'static str, path: &Path) -> io::Result<T> {
        self.map_err(|error| {
            let error = error.into();
            io::Error::new(error.kind(), PathError { action, path: path.to_owned(), error })
        })
    }
}

/// Returns whether an error is from [`AtPath::at`], and so concerns a local file.
pub(crate) fn is_path_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<PathError>())
}

/// Returns the system's error within an error from [`AtPath::at`]. Returns any other error unchanged.
pub(super) fn cause_of(error: &io::Error) -> &io::Error {
    error.get_ref().and_then(|inner| inner.downcast_ref::<PathError>()).map_or(error, |inner| &inner.error)
}
