//! The `plimsoll` command, whose processes the benchmarks measure.

use std::process::Command;

/// Rebuilds the command if the bench runs under cargo, so that no stale build is measured. An installed bench uses the
/// `plimsoll` beside it.
pub(crate) fn build() -> Result<(), String> {
    let own = std::env::current_exe().map_err(|error| format!("finding this program: {error}"))?;
    if let Some(cargo) = std::env::var_os("CARGO") {
        let mut build = Command::new(cargo);
        build.args(["build", "--quiet", "--package", "plimsoll", "--bin", "plimsoll"]);
        if own.parent().is_some_and(|parent| parent.ends_with("release")) {
            build.arg("--release");
        }
        // The build script of `ring` watches the variables that describe a package. With those of this one, cargo would
        // rebuild the whole library, and again in the next build without them.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
                build.env_remove(name);
            }
        }
        let status = build.current_dir(env!("CARGO_MANIFEST_DIR")).status();
        if !status.is_ok_and(|status| status.success()) {
            return Err("cargo could not build plimsoll; build it with: cargo build --release".to_owned());
        }
    }
    let program = own.with_file_name("plimsoll");
    if program.is_file() {
        Ok(())
    } else {
        Err(format!("{} does not exist; build it with: cargo build --release", program.display()))
    }
}
