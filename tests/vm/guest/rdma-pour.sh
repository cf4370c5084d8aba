# Whole clusters over RDMA, three nodes on one device: the tests of tests/cluster that write many MiB.
# bound_s: 300
set -e
. /guest/rxe
export PLIMSOLL_LINK=rdma
# The emulated cores carry less than 10 MB/s of records, and clients have 7 MB in flight. With a factor of five a leader
# could lose its leadership meanwhile, and records in flight ended as unknown, which is allowed but fails these tests.
# These tests do not measure elections.
export PLIMSOLL_EMULATED_SLOWNESS=20
run-tests /tests/cluster far_behind readers_that_never_read records::
