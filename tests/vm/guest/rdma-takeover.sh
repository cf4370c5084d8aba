# The takeover of engines, with logs that wrap around, over RDMA. Three nodes share one device.
# shellcheck shell=sh
# bound_s: 400
set -e
# shellcheck source=/dev/null
. /guest/rxe
export PLIMSOLL_LINK=rdma
# See rdma-cluster.sh.
export PLIMSOLL_EMULATED_SLOWNESS=5
run-tests /tests/cluster takeover::
