//! Checks the files of a configuration with the rights of the user that will run the node. Root can read every file.

use std::ffi::CString;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User, getgrouplist};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::process::{Gid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::machine::Machine;
use super::{Report, unit};
use crate::config::Config;
use crate::os::shell::shell_word;

/// The user of the packaged units.
const SERVICE_USER: &str = "plimsoll";

impl Report {
    /// Adds the files that the node's user cannot use. `file` is the configuration's path. Without a `user`, that is
    /// the service's user for a file below `/etc/plimsoll`, or else the owner of the data directory. Only root can
    /// check for another user.
    pub fn check_rights(&mut self, config: &Config, file: &Path, user: Option<&str>) {
        let found = match user {
            Some(name) => User::from_name(name).ok().flatten(),
            None => default_user(config, file),
        };
        let Some(found) = found else {
            return self
                .unmet
                .extend(user.map(|name| format!("there is no user {name:?}; create it, or correct --user")));
        };
        let name = &found.name;
        if found.uid.as_raw() == geteuid().as_raw() || user.is_none() && !geteuid().is_root() {
            return;
        }
        // The rights of one thread change, and end with it.
        let checked = std::thread::scope(|scope| scope.spawn(|| check_as(&found, config, file)).join());
        match checked.unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Ok(faults) if faults.is_empty() => self.ok("user", format!("{name} can use the node's files")),
            Ok(faults) => self.unmet.extend(faults),
            Err(error) if user.is_some() => {
                self.unmet.push(format!("cannot check the files as the user {name}: {error}; run this as root"));
            }
            Err(error) => self.missing("user", format!("cannot check as {name}: {error}"), "run this as that user"),
        }
    }
}

fn default_user(config: &Config, file: &Path) -> Option<User> {
    let is_of_service = std::path::absolute(file).is_ok_and(|file| file.starts_with("/etc/plimsoll"))
        || config.data_dir.to_string_lossy().starts_with("/var/lib/plimsoll");
    if is_of_service {
        let name = unit::user_of(&Machine::this(), config).unwrap_or_else(|| SERVICE_USER.to_owned());
        return User::from_name(&name).ok().flatten();
    }
    User::from_uid(Uid::from_raw(fs::metadata(&config.data_dir).ok()?.uid())).ok().flatten()
}

/// Makes the calling thread this user for good. Returns a line for each file that it cannot use.
fn check_as(user: &User, config: &Config, file: &Path) -> io::Result<Vec<String>> {
    let groups = getgrouplist(&CString::new(user.name.as_str())?, user.gid)?;
    set_thread_groups(&groups.iter().map(|group| Gid::from_raw(group.as_raw())).collect::<Vec<_>>())?;
    set_thread_gid(Gid::from_raw(user.gid.as_raw()))?;
    set_thread_uid(rustix::process::Uid::from_raw(user.uid.as_raw()))?;

    let security = &config.security;
    let secrets = security.ca.iter().chain([&security.certificate, &security.key]).chain(config.kafka.users.values());
    let read = [file].into_iter().chain(secrets.map(AsRef::as_ref)).filter(|path| is_denied(path, Access::READ_OK));
    let name = &user.name;
    let describe = |verb: &str, path: &Path| {
        let command = format!("chown -R {} {}", shell_word(name), shell_word(path));
        format!("the user {name} cannot {verb} {}; run `{command}`, and check the directories above it", path.display())
    };
    let mut faults: Vec<String> = read.map(|path| describe("read", path)).collect();
    // systemd gives the state directory to the user at each start.
    let is_state = config.data_dir.to_string_lossy().starts_with("/var/lib/plimsoll");
    match find_closed_directory(&config.data_dir) {
        Some(_) if is_state => {}
        Some(closed) if closed == config.data_dir => faults.push(describe("write", closed)),
        Some(_) => faults.push(describe_creation(name, &config.data_dir)),
        None if has_denied_file(&config.data_dir, &config.checkpoints()) => {
            faults.push(describe("write all files in", &config.data_dir));
        }
        None => {}
    }
    // systemd creates the runtime directory, too.
    let socket = config.engine.socket.iter().filter(|path| !path.to_string_lossy().starts_with("/run/plimsoll"));
    let mut outside = socket.filter(|path| !path.starts_with(&config.data_dir));
    let closed = outside.find(|path| path.parent().and_then(find_closed_directory).is_some());
    faults.extend(closed.map(|path| describe_creation(name, path)));
    Ok(faults)
}

fn describe_creation(user: &str, path: &Path) -> String {
    format!("the user {user} cannot create {}; use a directory that belongs to this user", path.display())
}

fn is_denied(path: &Path, access: Access) -> bool {
    accessat(CWD, path, access, AtFlags::empty()).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Returns this directory, or the nearest one above it that exists, if the thread cannot create files there.
fn find_closed_directory(directory: &Path) -> Option<&Path> {
    let nearest = directory.ancestors().find(|path| !matches!(path.try_exists(), Ok(false)))?;
    is_denied(nearest, Access::WRITE_OK | Access::EXEC_OK).then_some(nearest)
}

/// Returns whether the thread cannot write a file below a directory. Checkpoints may belong to an engine's user.
fn has_denied_file(directory: &Path, checkpoints: &Path) -> bool {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_own = |path: &PathBuf| path != checkpoints && !path.ends_with("lost+found") && !path.is_symlink();
    entries.filter(is_own).any(|path| is_denied(&path, Access::WRITE_OK) || has_denied_file(&path, checkpoints))
}
