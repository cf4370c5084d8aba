# Power cuts while a node commits on a raw device. dm-log-writes records the order in which writes became durable. At
# many points of the recording, also within a write, the log must open with every record acknowledged until then.
# bound_s: 420
set -e
device=/dev/nvme0n1
sectors=$((48 * 2048))
part() {
    dmsetup create "$1" --table "0 $3 linear $device $2"
}
part base 0 $sectors
part replay $sectors $sectors
part recording $((2 * sectors)) $(($(blockdev --getsz $device) - 2 * sectors))
dmsetup mknodes
dmsetup create cut --table "0 $sectors log-writes /dev/mapper/base /dev/mapper/recording"
dmsetup mknodes
export PLIMSOLL_CUT_DEVICE=/dev/mapper/cut PLIMSOLL_CUT_LOG=/dev/mapper/recording PLIMSOLL_CUT_REPLAY=/dev/mapper/replay
run-tests /tests/cluster --ignored --exact power_cut::acknowledged_records_survive_a_power_cut \
    --nocapture >output 2>&1 || { cat output; exit 1; }
grep 'acknowledged' output
