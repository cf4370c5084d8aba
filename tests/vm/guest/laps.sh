# Three nodes, each with a third of a raw NVMe device, fill their logs four times. A node is away for two laps, and a
# leader is killed.
# bound_s: 900
set -e
device=/dev/nvme0n1
size=$(($(blockdev --getsz $device) / 3 / 2048 * 2048))
for part in 0 1 2; do
    dmsetup create "part$part" --table "0 $size linear $device $((part * size))"
    until [ -b "/dev/mapper/part$part" ]; do dmsetup mknodes; done
done
export PLIMSOLL_DEVICES="/dev/mapper/part0 /dev/mapper/part1 /dev/mapper/part2"
# Multiplies the tests' timeouts: see rdma-cluster.sh.
export PLIMSOLL_EMULATED_SLOWNESS=5
run-tests /tests/cluster takeover::laps_on_devices
for part in 0 1 2; do plimsoll log verify "/dev/mapper/part$part"; done
