# Runs every test of the disk backends on a raw NVMe device, on loop devices, and on files.
# bound_s: 420
# shellcheck shell=sh
set -e

PLIMSOLL_TEST_DEVICE=/dev/nvme0n1 run-tests /tests/lib disk:: >output 2>&1 || { cat output; exit 1; }
grep '^test result' output
