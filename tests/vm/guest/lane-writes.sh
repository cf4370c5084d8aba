# A lane starts its writes itself: on ext4, and on a raw NVMe device that takes at most 128 KiB at once. It polls that
# device. Tracepoints of the kernel show both.
# bound_s: 400
# kernel: nvme.poll_queues=1
# qemu: -global nvme.mdts=5
# shellcheck shell=sh
device=/dev/nvme0n1
tracing=/sys/kernel/tracing
mount -t tracefs none $tracing

fail() {
    echo "FAILED: $*"
    tail -n 20 node.log
    exit 1
}

# configure KEYS: writes the configuration, with further keys of [log].
configure() {
    cat >node.toml <<TOML
cluster = "writes"
node = 1
data_dir = "$PWD/data"
memory = { buffer_mib = 16 }
log = { segment_mib = 8, capacity_mib = 32, $1 }
member = [{ id = 1, peer = "127.0.0.1:7100", client = "127.0.0.1:7200" }]
TOML
}

append() {
    head -c "$1" /dev/urandom | plimsoll append --config node.toml --record-bytes "$1" --timeout 20 >>node.log 2>&1
}

# trace RECORDS: starts the node, traces six appends, and kills it. The log must then have this many records.
trace() {
    : >node.log
    if [ ! -e data ]; then plimsoll create --config node.toml >/dev/null; fi
    plimsoll node --config node.toml 2>>node.log &
    node=$!
    for _ in $(seq 60); do
        if plimsoll status --config node.toml >/dev/null 2>&1; then break; fi
        sleep 1
    done
    : >$tracing/trace
    for event in io_uring block/block_rq_issue nvme/nvme_complete_rq; do echo 1 >$tracing/events/$event/enable; done
    for bytes in 64 64 64 64 290000 290000; do append "$bytes" || fail "an append of $bytes bytes"; done
    echo 0 >$tracing/events/enable
    writes=$(grep -c 'io_uring_submit_.*WRITE' $tracing/trace)
    hand_offs=$(grep -c 'io_uring_queue_async_work.*WRITE' $tracing/trace)
    # The third queue is the last of two cores and the poll queue. Nothing else submits to it.
    polled=$(grep -c 'lane-0.*nvme_complete_rq: nvme0:.*qid=3' $tracing/trace)
    echo "$writes writes, $hand_offs handed to a worker, $polled polled"
    [ "$writes" -ge 6 ] || fail "the trace lacks writes"
    records=$(plimsoll read --config node.toml --json | wc -l)
    [ "$records" = "$1" ] || fail "the log has $records records"
    kill -9 "$node"
    wait
}

doctor_says() {
    plimsoll doctor --config node.toml >findings
    for line; do grep "$line" findings || fail "doctor does not say '$line': $(cat findings)"; done
}

echo "== ext4 with blocks of 512 bytes"
configure 'block_bytes = 512'
trace 6
if [ "$hand_offs" -ge 4 ]; then doctor_says '^could be better *hand-off'; else doctor_says '^ok *hand-off'; fi

echo "== the same log with the default block"
configure 'preallocate = true'
trace 12
[ "$hand_offs" -le 1 ] || fail "writes go to a worker"
doctor_says '^ok *hand-off'

echo "== a raw device"
rm -r data
configure "device = \"$device\""
trace 6
grep 'writes are polled (IOPOLL)' node.log || fail "the node does not poll"
[ "$hand_offs" = 0 ] || fail "writes go to a worker"
[ "$polled" -ge 10 ] || fail "the lane has not polled every piece"
plimsoll log verify $device || fail "the log is damaged"
doctor_says '^ok *disk polling' '^ok *hand-off' 'durable write .*, polled'

echo "== the tests of the disk, polled"
PLIMSOLL_TEST_DEVICE=$device run-tests /tests/lib disk::tests::w disk::tests::no_write >output 2>&1 ||
    fail "$(cat output)"
grep '^test result' output
