# A raw device refuses reads of some sectors, while its node runs on io_uring and at its start. Like a real disk,
# dm-dust refuses a sector until it is written again. The node must repair its log from its peers.
# bound_s: 300
# shellcheck shell=sh
set -e
dmsetup create dusty --table "0 $((64 * 2048)) dust /dev/nvme0n1 0 4096"
dmsetup mknodes
dmsetup message dusty 0 enable
export PLIMSOLL_DUST_DEVICE=/dev/mapper/dusty PLIMSOLL_DISK=uring
run-tests /tests/cluster --ignored --exact sectors::read_errors_of_a_device_are_repaired \
    --nocapture >output 2>&1 || { cat output; exit 1; }
grep 'repaired' output
