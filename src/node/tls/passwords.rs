//! The passwords of Kafka clients.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ring::digest::{SHA256, digest};

use crate::os::text_file::read_text;
use crate::security::SecurityError;

/// Hashes of the users' passwords. The time to compare hashes reveals nothing of a password.
#[derive(Default)]
pub(crate) struct Passwords(pub(crate) BTreeMap<String, [ring::digest::Digest; 2]>);

impl Passwords {
    /// Reads the first line of each user's file. It counts with and without the spaces around it.
    pub(crate) fn load(files: &BTreeMap<String, PathBuf>) -> Result<Passwords, SecurityError> {
        let load = |(user, path): (&String, &PathBuf)| {
            let failed = |why| SecurityError(format!("{}: {why}; write the password of {user} there", path.display()));
            let text = read_text(path).map_err(|what| SecurityError(format!("{}: {what}", path.display())))?;
            let password = text.lines().next().filter(|line| !line.trim().is_empty());
            let password = password.ok_or_else(|| failed("the first line is empty".to_owned()))?;
            Ok((user.clone(), [password, password.trim()].map(|form| digest(&SHA256, form.as_bytes()))))
        };
        files.iter().map(load).collect::<Result<_, _>>().map(Passwords)
    }
}

impl std::fmt::Debug for Passwords {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
