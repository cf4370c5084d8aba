# Whole clusters over RDMA, three nodes on one device: tests/cluster, except for the tests in rdma-kills.sh and
# rdma-pour.sh.
# bound_s: 400
set -e
. /guest/rxe
export PLIMSOLL_LINK=rdma
# Three nodes share two emulated cores, where a lane may be delayed for longer than the election timeout of 150 ms. This
# multiplies the clusters' timeouts, and the failover times that tests allow, by five. Only the scripts rdma-* set it.
export PLIMSOLL_EMULATED_SLOWNESS=5
# The nodes share one device. So the test that cuts off a node only stops RDMA's connection setup.
run-tests /tests/cluster --skip far_behind --skip readers_that_never_read elections:: hostile:: system_calls::
