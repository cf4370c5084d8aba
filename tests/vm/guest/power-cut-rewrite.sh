# Power cuts while a node rewrites the entries of a quiet shard on a raw device, and then reuses their segment. Within and
# after each of these writes, the log must have every entry that is not released.
# bound_s: 300
# shellcheck shell=sh
set -e
device=/dev/nvme0n1
sectors=$((36 * 2048))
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
run-tests /tests/cluster --ignored --exact power_cut::rewrite::power_cut_during_a_rewrite_loses_nothing \
    --nocapture >output 2>&1 || { cat output; exit 1; }
grep 'cuts' output
