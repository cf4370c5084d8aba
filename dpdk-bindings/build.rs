//! Finds libdpdk with pkg-config, and compiles and links the shim. With the feature `optional`, the shim becomes a
//! shared library that the crate embeds. Does nothing without the feature `link`.

fn main() {
    println!("cargo::rerun-if-changed=shim.c");
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=PKG_CONFIG");
    println!("cargo::rerun-if-env-changed=PKG_CONFIG_PATH");
    #[cfg(feature = "link")]
    if let Err(why) = link::build() {
        println!("cargo::error={why}");
        println!(
            "cargo::error=the feature `dpdk` needs pkg-config and libdpdk with its headers: on Debian `apt-get install \
             libdpdk-dev pkg-config`; or build without the feature and use another link"
        );
    }
}

#[cfg(feature = "link")]
mod link {
    use std::path::Path;
    use std::process::Command;

    /// Libraries that the shim may call. Versions before 23.11 have the log in the EAL. The drivers are plugins, which
    /// libdpdk loads at its start.
    const LIBRARIES: [&str; 7] = ["rte_ethdev", "rte_net", "rte_mbuf", "rte_mempool", "rte_ring", "rte_eal", "rte_log"];

    pub(super) fn build() -> Result<(), String> {
        let version = pkg_config("--modversion")?;
        let version = version.trim();
        let year = version.split('.').next().and_then(|year| year.parse::<u32>().ok());
        if year.is_none_or(|year| year < 21) {
            return Err(format!("libdpdk {version} is too old: 21.11 or later is needed"));
        }
        let mut shim = cc::Build::new();
        // C23, under the name that the GCC of the container image knows, too.
        shim.flag("-std=gnu2x").flag("-Wall").flag("-Wextra");
        // As system headers, so that the compiler does not warn about them.
        let flags = pkg_config("--cflags")?;
        let mut flags = flags.split_whitespace();
        while let Some(flag) = flags.next() {
            if let Some(folder) = flag.strip_prefix("-I") {
                shim.flag("-isystem").flag(folder);
            } else if flag == "-include" {
                shim.flag(flag).flag(flags.next().unwrap_or_default());
            } else {
                shim.flag(flag);
            }
        }
        let flags = pkg_config("--libs")?;
        let values_of = |option| flags.split_whitespace().filter_map(move |flag| flag.strip_prefix(option));
        let folders: Vec<&str> = values_of("-L").collect();
        let libraries: Vec<&str> = values_of("-l").filter(|name| LIBRARIES.contains(name)).collect();
        if cfg!(feature = "optional") {
            println!("cargo::rustc-env=DPDK_VERSION={version}");
            return build_shared(shim, &folders, &libraries);
        }
        shim.file("shim.c");
        shim.try_compile("plimsoll_dpdk_shim").map_err(|error| format!("shim.c does not compile: {error}"))?;
        for folder in folders {
            println!("cargo::rustc-link-search=native={folder}");
        }
        for library in libraries {
            println!("cargo::rustc-link-lib={library}");
        }
        Ok(())
    }

    /// Builds `shim.so` in cargo's output directory.
    fn build_shared(mut shim: cc::Build, folders: &[&str], libraries: &[&str]) -> Result<(), String> {
        // A lane reads a thread-local number of libdpdk for each buffer. Descriptors make that cheap in a loaded library.
        shim.pic(true).debug(false).flag_if_supported("-mtls-dialect=gnu2");
        let compiler = shim.try_get_compiler().map_err(|error| format!("no C compiler: {error}"))?;
        let out = std::env::var_os("OUT_DIR").ok_or("cargo has not set OUT_DIR")?;
        let mut command = compiler.to_command();
        // With `-z defs`, a function that no library has fails the build, and not the start of a node.
        command.args(["-shared", "-Wl,-z,defs", "shim.c", "-o"]).arg(Path::new(&out).join("shim.so"));
        command.args(folders.iter().map(|folder| format!("-L{folder}")));
        command.args(libraries.iter().map(|library| format!("-l{library}")));
        let built = command.output().map_err(|error| format!("cannot run {}: {error}", compiler.path().display()))?;
        for line in String::from_utf8_lossy(&built.stderr).lines() {
            println!("cargo::warning={line}");
        }
        if built.status.success() { Ok(()) } else { Err(format!("shim.c does not compile: {}", built.status)) }
    }

    fn pkg_config(question: &str) -> Result<String, String> {
        let program = std::env::var("PKG_CONFIG").unwrap_or_else(|_| "pkg-config".to_owned());
        let answer = Command::new(&program)
            .args([question, "libdpdk"])
            .output()
            .map_err(|error| format!("cannot run {program}: {error}"))?;
        if !answer.status.success() {
            let why = String::from_utf8_lossy(&answer.stderr).replace('\n', " ");
            return Err(format!("{program} does not find libdpdk: {}", why.trim()));
        }
        String::from_utf8(answer.stdout).map_err(|_| format!("the output of {program} is not UTF-8"))
    }
}
