# shellcheck shell=bash
# Functions that .ci/run and .ci/long share. The caller runs in the repository's root, with `set -euo pipefail`.

# Each configuration is built once, so the compiler's cache for later builds would only cost time.
export CARGO_INCREMENTAL=0
# A test that cannot run on this machine fails instead of being skipped.
export PLIMSOLL_NO_SKIPS=1

scratch=$(mktemp -d)
# Commands that undo a step's changes when the script ends, in any way.
cleanups=()

finish() {
    local cleanup
    for cleanup in "${cleanups[@]}"; do "$cleanup"; done
    rm -rf "$scratch"
}
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# step NAME COMMAND..: runs the command, and records its time for `print_times`.
step() {
    local name=$1 began=$SECONDS
    shift
    printf '\n== %s\n' "$name"
    "$@"
    printf '== %s: %d s\n' "$name" $((SECONDS - began))
    printf '%5d s  %s\n' $((SECONDS - began)) "$name" >>"$scratch/times"
}

print_times() {
    printf '\n'
    cat "$scratch/times"
    printf 'all checks passed after %d s\n' "$SECONDS"
}

# need ENTRY..: installs the Debian packages that are missing. An entry is COMMAND:PACKAGE, or /FILE:PACKAGE.
need() {
    local entry wanted missing=()
    for entry in "$@"; do
        wanted=${entry%%:*}
        if ! command -v "$wanted" >/dev/null && ! compgen -G "$wanted" >/dev/null; then missing+=("${entry#*:}"); fi
    done
    install_packages "${missing[@]}"
}

# need_for SCRIPT..: installs the Debian packages that the scripts name with `--missing`.
need_for() {
    local script listed missing=()
    for script in "$@"; do
        listed=$("$script" --missing | paste -sd ' ')
        read -ra missing <<<"$listed"
        install_packages "${missing[@]}"
    done
}

install_packages() {
    (($# > 0)) || return 0
    command -v apt-get >/dev/null || { echo "install these Debian packages, or their equivalents: $*" >&2; return 1; }
    local root=(env DEBIAN_FRONTEND=noninteractive)
    ((EUID == 0)) || root=(sudo "${root[@]}")
    if [[ ! -e $scratch/updated ]]; then "${root[@]}" apt-get update -qq; fi
    touch "$scratch/updated"
    "${root[@]}" apt-get install -y -qq --no-install-recommends "$@"
}

# Installs the programs that `cargo test` uses. Without them, some tests are skipped.
need_for_tests() {
    need cc:gcc /usr/include/stdio.h:libc6-dev curl:curl ip:iproute2 python3:python3 systemd-analyze:systemd \
        openssl:openssl promtool:prometheus strace:strace haproxy:haproxy faketime:faketime
}

need_for_dpdk() {
    need pkg-config:pkg-config /usr/include/dpdk/rte_eal.h:libdpdk-dev
}

# test_only CARGO_ARGUMENT.. -- FILTER..: runs the tests that the filters select. Fails if a filter selects none.
test_only() {
    local cargo=(cargo test --locked) filter listed
    while [[ $1 != -- ]]; do
        cargo+=("$1")
        shift
    done
    shift
    listed=$("${cargo[@]}" --quiet -- --list --format terse)
    for filter in "$@"; do
        if [[ $filter == --skip=* ]]; then continue; fi
        grep -qF -- "$filter" <<<"$listed" || { echo "${cargo[*]}: no test matches $filter" >&2; return 1; }
    done
    "${cargo[@]}" -- "$@"
}

# check_engine ARGUMENT..: runs the example engine with its speculative transactions, and kills its leading process twice.
check_engine() {
    cargo run --locked --quiet --example engine -- --kills 2 --rate 6000 --json "$@" >"$scratch/engine.json"
    .ci/reports engine "$scratch/engine.json"
}

# check_bank PROGRAM ARGUMENT..: runs the demo of the bank, and checks its report.
check_bank() {
    "$1" demo --engine --json "${@:2}" >"$scratch/bank.json"
    .ci/reports bank "$scratch/bank.json"
}

# check_demo PROGRAM ARGUMENT..: runs the demo, and checks its report.
check_demo() {
    "$1" demo --json "${@:2}" >"$scratch/demo.json"
    .ci/reports demo "$scratch/demo.json"
}
