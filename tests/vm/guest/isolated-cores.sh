# The service starts on a core of isolcpus=, and no other thread of the node runs there. The log is on tmpfs, where
# io_uring hands every write to a worker.
# init: systemd
# kernel: isolcpus=managed_irq,domain,1
# shellcheck shell=sh source=tests/vm/service
. /guest/service

# Prints the threads that ran on core 1 last, or may run there.
on_isolated_core() {
    for task in /proc/"$(systemctl show --value --property MainPID plimsoll)"/task/*; do
        last=$(sed 's/.*) //' "$task/stat" | cut -d ' ' -f 37)
        if [ "$last" = 1 ] || grep -q 'Cpus_allowed_list:.*1' "$task/status"; then cat "$task/comm"; fi
    done
}

has_only_lane() {
    append && [ "$(on_isolated_core)" = lane-0 ]
}

# check THREAD SETTING..: runs the service with these settings. It must have a thread of this name.
check() {
    thread=$1
    shift
    echo "== $*"
    printf '%s\n' '[Service]' "$@" >/etc/systemd/system/plimsoll.service.d/check.conf
    systemctl daemon-reload
    start || fail "the service does not start"
    await "only the lane on core 1" has_only_lane
    grep -q "^$thread" /proc/"$(systemctl show --value --property MainPID plimsoll)"/task/*/comm || fail "no thread $thread"
    systemctl stop plimsoll
}

configure 1 'cpu = { cores = [1], busy_poll = true }' 'log = { segment_mib = 8, capacity_mib = 16 }' \
    'admin = { listen = "127.0.0.1:7300" }' 'engine = { socket = "/run/plimsoll/engine.socket" }'
check iou-wrk
check iou-wrk CPUAffinity=1
check plimsoll-write 'CPUAffinity=0 1' Environment=PLIMSOLL_DISK=blocking
plimsoll doctor --config "$CONFIG" >findings || fail "$(cat findings)"
