# A raw device refuses reads of some blocks, while its node runs on io_uring and at its start. The node must repair its
# log from its peers. Writes succeed, as on a real disk, but here they do not make a block readable again.
# bound_s: 300
# shellcheck shell=sh
set -e
export SECTORS=$((64 * 2048))
dmsetup create reads --table "0 $SECTORS linear /dev/nvme0n1 0"
dmsetup mknodes
# dm-delay sends reads and writes to different devices.
dmsetup create decaying --table "0 $SECTORS delay /dev/mapper/reads 0 0 /dev/nvme0n1 0 0"
dmsetup mknodes

cat >refuse <<'END'
#!/bin/sh
set -e
echo $(($1 / 512)) >>/scratch/refused
next=0
{
    for sector in $(sort -n /scratch/refused); do
        if [ "$sector" -gt "$next" ]; then echo "$next $((sector - next)) linear /dev/nvme0n1 $next"; fi
        echo "$sector 8 error"
        next=$((sector + 8))
    done
    echo "$next $((SECTORS - next)) linear /dev/nvme0n1 $next"
} | dmsetup load reads
dmsetup resume reads
END
chmod +x refuse

export PLIMSOLL_DECAYING_DEVICE=/dev/mapper/decaying PLIMSOLL_REFUSE_BLOCK="$PWD/refuse" PLIMSOLL_DISK=uring
run-tests /tests/cluster --ignored --exact sectors::read_errors_of_a_device_are_repaired \
    --nocapture >output 2>&1 || { cat output; exit 1; }
grep 'repaired' output
