# RDMA over Soft-RoCE: the carrier between two ends on one device and between two processes, a device that disappears, a
# port that goes down, and limits on locked memory.
set -e
. /guest/rxe
export PLIMSOLL_RDMA=required
/tests/lib --test-threads 1 link::rdma >output 2>&1 || { cat output; exit 1; }
grep '^test result' output
# Ignored: the five tests that run below, one that needs two devices (rdma-loss.sh), and a test's child process.
[ "$(sed -n 's/^test result: ok. \([0-9]*\) passed; 0 failed; 7 ignored.*/\1/p' output)" -ge 32 ]

alone() {
    "$@" >output 2>&1 && grep -q '^test result: ok. 1 passed' output || { cat output; exit 1; }
}
faults=link::rdma::tests::faults
alone /tests/lib --ignored --exact $faults::a_device_that_disappears_is_found_again
alone /tests/lib --ignored --exact $faults::a_port_that_goes_down_is_told_and_comes_back
alone /tests/lib --ignored --exact $faults::after_another_address_a_path_comes_back
# The limit applies only to unprivileged users.
chmod 666 /dev/infiniband/*
ulimit -l 4096
alone setpriv --reuid 65534 --clear-groups /tests/lib --ignored --exact $faults::a_pool_that_may_not_be_locked_is_copied_from
ulimit -l 256
alone setpriv --reuid 65534 --clear-groups /tests/lib --ignored --exact $faults::memory_that_may_not_be_locked_at_all_is_told_with_advice
