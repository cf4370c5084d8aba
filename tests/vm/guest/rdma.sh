# RDMA over Soft-RoCE: the carrier between two ends on one device and between two processes, a device that disappears, a
# port that goes down, and limits on locked memory.
set -e
. /guest/rxe
export PLIMSOLL_RDMA=required
run-tests /tests/lib link::rdma

# Each ignored test needs a script that names it. Only echoes_in_a_process_of_its_own is the child of another test.
for name in $(/tests/lib --list --format terse --ignored link::rdma | sed 's/.*::\(.*\): test$/\1/'); do
    grep -qw "$name" /guest/rdma*.sh || { echo "no guest runs the ignored test $name"; exit 1; }
done

faults=link::rdma::tests::faults
run-tests /tests/lib --ignored --exact $faults::a_device_that_disappears_is_found_again
run-tests /tests/lib --ignored --exact $faults::a_port_that_goes_down_is_told_and_comes_back
run-tests /tests/lib --ignored --exact $faults::after_another_address_a_path_comes_back

# The limit applies only to unprivileged users.
unprivileged() {
    setpriv --reuid 65534 --clear-groups run-tests /tests/lib --ignored --exact "$1"
}
chmod 666 /dev/infiniband/*
ulimit -l 4096
unprivileged $faults::a_pool_that_may_not_be_locked_is_copied_from
ulimit -l 256
unprivileged $faults::memory_that_may_not_be_locked_at_all_is_told_with_advice
