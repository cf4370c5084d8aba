# Power cuts while a node repairs its log on a raw device. Within and after each write of the repair, the log must have
# no more damage than before. A node that starts after one of these cuts must end whole.
# bound_s: 300
# shellcheck shell=sh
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
run-tests /tests/cluster --ignored --exact power_cut::repair::power_cut_during_a_repair_loses_nothing \
    --nocapture >output 2>&1 || { cat output; exit 1; }
grep 'cuts' output
