# A log on a raw NVMe device: tests the disk backends, then three nodes, first with one on the device, then with a part
# of the device each. The nodes are killed, and their logs are recovered and verified.
# bound_s: 420
set -e
device=/dev/nvme0n1

# Runs every test of the disk on the device, on loop devices, and on files.
PLIMSOLL_TEST_DEVICE=$device run-tests /tests/lib disk:: >output 2>&1 || { cat output; exit 1; }
grep '^test result' output

blank() {
    dd if=/dev/zero of="$1" bs=1M count=1 conv=notrunc 2>/dev/null
    dd if=/dev/zero of="$1" bs=1M count=1 seek=$(($(blockdev --getsize64 "$1") / 1048576 - 1)) conv=notrunc 2>/dev/null
}

cluster() {
    run-tests /tests/cluster --exact devices::three_nodes_on_devices_survive_kills --nocapture >output 2>&1 ||
        { cat output; exit 1; }
}
blank $device
PLIMSOLL_DEVICES=$device cluster
plimsoll log verify $device
blank $device
size=$(($(blockdev --getsz $device) / 3 / 2048 * 2048))
for part in 0 1 2; do
    dmsetup create "part$part" --table "0 $size linear $device $((part * size))"
    until [ -b "/dev/mapper/part$part" ]; do dmsetup mknodes; done
    blank "/dev/mapper/part$part"
done
PLIMSOLL_DEVICES="/dev/mapper/part0 /dev/mapper/part1 /dev/mapper/part2" cluster
for part in 0 1 2; do plimsoll log verify "/dev/mapper/part$part"; done
plimsoll doctor | grep -q nvme0n1
