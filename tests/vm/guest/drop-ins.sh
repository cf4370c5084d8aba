# The unit forbids a raw device, busy polling and RDMA. Each works with its drop-in alone.
# init: systemd
# bound_s: 300
# shellcheck shell=sh source=tests/vm/service
. /guest/service
small='log = { segment_mib = 8, capacity_mib = 16 }'
patient='raft = { election_timeout_ms = 2000, heartbeat_ms = 400 }'

echo "== raw-device"
# As udev does.
chown root:disk /dev/nvme0n1
chmod 660 /dev/nvme0n1
configure 1 'log = { segment_mib = 8, capacity_mib = 16, device = "/dev/nvme0n1" }'
if start; then fail "the unit alone allows the device"; fi
logged 'drop-ins/raw-device.conf'
plimsoll doctor --config "$CONFIG" | grep 'lacks the drop-in raw-device.conf' || fail "doctor does not name the drop-in"
use_drop_ins raw-device
start || fail "the service does not start"
await "a commit" append
logged 'writes wait for an interrupt: the device has no poll queues'
systemctl stop plimsoll

echo "== busy-poll"
configure 2 'link = ["tcp", "udp"]' 'cpu = { busy_poll = true }' "$small" "$patient"
start || fail "the service does not start"
logged 'tcp: busy polling of the card is not fully available.*busy-poll.conf'
logged 'lane 0: udp: busy polling'
systemctl stop plimsoll
use_drop_ins busy-poll
start || fail "the service does not start"
start_peer '/^cpu =/d'
await "a commit" append
if grep 'busy polling\|buffer is too small' /run/node.log; then fail "the drop-in does not suffice"; fi
kill_nodes

echo "== rdma"
# shellcheck source=/dev/null
. /guest/rxe
chmod 666 /dev/infiniband/*
configure 2 'link = ["rdma"]' "$small" "$patient"
if start; then fail "the unit alone allows RDMA"; fi
use_drop_ins rdma
start || fail "the service does not start"
start_peer ''
await "a commit" append
kill_nodes
